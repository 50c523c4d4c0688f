"""Determine how a job ended: its exit code, and the message that explains a failure.

Most failures are reported by a rank. For the rest, the cause is parsed from mpirun's output.
"""

import os
import re
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from hpc_dl.core.text import list_ranks
from hpc_dl.launch.protocol import ExitReport
from hpc_dl.launch.restarts.diagnosis import Failure
from hpc_dl.launch.restarts.ending import (
    ERROR,
    FAILED,
    FINISHED,
    SIGNAL,
    STOPPED,
    TIME_LIMIT,
    Ending,
)

#: The exit code of a job that reached its time limit, as in timeout(1).
TIMED_OUT = 124
#: The maximum number of distinct errors to list after the first.
_MAX_FAILURES = 8
#: Signals that the launcher sends. If mpirun reports one of these, the launcher may be the cause.
_LAUNCHER_SIGNALS = (signal.SIGTERM, signal.SIGKILL)
_SIGNAL_REMEDIES = {
    signal.SIGKILL: (
        "The kernel or the scheduler sends this when memory runs out; use a smaller batch or "
        "fewer ranks per node, or request more memory"
    ),
    signal.SIGSEGV: (
        "This is a crash in compiled code; the lines above show the Python stack, and `hpc-dl "
        "doctor` checks that the libraries are compatible"
    ),
    signal.SIGBUS: "This often means that /dev/shm is full; give the container more shared memory",
    signal.SIGILL: (
        "A library was compiled for a different CPU; run `hpc-dl horovod build --force` on this "
        "machine"
    ),
}


@dataclass(frozen=True)
class JobObservations:
    """Everything that the launcher observed about a job.

    Args:
        size: The requested number of ranks.
        exit_reports: The ranks' reports, in order of arrival.
        connected: The ranks that connected to the launcher.
        mpirun_code: mpirun's exit code; negative for a signal, as in `subprocess`.
        mpirun_output: The output of mpirun and the MPI library.
        lost: Ranks that disconnected without a report, in order.
        forced: Whether the launcher had to abort the job after a rank failed, because mpirun did
            not.
        stop_signal: The signal that the user sent to the launcher, if any.
        timeout: The time limit in seconds, if the job reached it.
        may_lose_ranks: Whether the program that started the ranks decides if lost ranks are fatal.
        is_elastic: Whether it also decides if failed ranks are. The last line of its output then
            explains any failure that no rank reported.
        launcher: The name of the program that started the ranks.
        crash: The first rank to fail and its exit status, if only its keeper has reported that.
    """

    size: int
    exit_reports: Mapping[int, ExitReport]
    connected: frozenset[int]
    mpirun_code: int
    mpirun_output: str = ""
    lost: Sequence[int] = ()
    forced: bool = False
    stop_signal: int | None = None
    timeout: float | None = None
    may_lose_ranks: bool = False
    is_elastic: bool = False
    launcher: str = "mpirun"
    crash: tuple[int, int] | None = None


@dataclass(frozen=True)
class JobResult:
    """The exit code of a job, and the explanation of its failure.

    Args:
        code: The failed rank's exit code, 128 + signal, or 75 if the job saved and can be resumed.
        message: A paragraph that describes the failure; empty on success.
        failed_rank: The rank that caused the failure, if it is known.
        traceback: That rank's traceback.
        mpirun_output: The output of mpirun and MPI, if it may explain the failure.
        interrupted: Whether a signal or the time limit ended the job.
        lacks_ranks: Whether too few ranks were left. The job can resume once more are available.
        needs_another_pid: Whether mpirun started no rank, but may succeed under a different PID.
        failure: The hang, device error or out-of-memory kill that ended the job, if any.
        error: The best description of the first failure that a rank reported, if any did.
        is_final: Whether a restart would destroy work, as when the script has run to its end.
        is_rank_0_done: Whether rank 0 has run the script to its end.
        failed_node: The node that the failed rank has reported, if it is a remote one.
    """

    code: int
    message: str = ""
    failed_rank: int | None = None
    traceback: str = ""
    mpirun_output: str = ""
    interrupted: bool = False
    lacks_ranks: bool = False
    needs_another_pid: bool = False
    failure: Failure | None = None
    error: str = ""
    is_final: bool = False
    is_rank_0_done: bool = False
    failed_node: str = ""

    def ending(self) -> Ending:
        """Return the record that ``hpc-dl status`` reads, as it does for a Slurm job."""
        message, failure = self.message.partition("\n")[0], self.failure
        if self.code == 0:
            return Ending(FINISHED, 0, message, is_final=True)
        if self.interrupted or self.code == os.EX_TEMPFAIL:
            return Ending(
                STOPPED, self.code, message, TIME_LIMIT if self.code == TIMED_OUT else SIGNAL
            )
        cause, node = (ERROR, "") if failure is None else (failure.cause, failure.node)
        return Ending(FAILED, self.code, message, cause, self.failed_rank, node, self.is_final)


def determine_result(job: JobObservations) -> JobResult:
    """Return a job's result from its root cause. mpirun's exit code alone is not trusted."""
    reports = job.exit_reports
    ended = {rank for rank, report in reports.items() if not (report.code or report.resumable)}
    # The ranks of an elastic job also end when they are retired.
    ran_to_end = len(ended) == job.size and not job.is_elastic
    is_rank_0_done = 0 in ended and not job.is_elastic
    return replace(_root_cause(job), is_final=ran_to_end, is_rank_0_done=is_rank_0_done)


def _root_cause(job: JobObservations) -> JobResult:
    failed = {rank: report for rank, report in job.exit_reports.items() if report.code != 0}
    if job.is_elastic and job.mpirun_code in (0, os.EX_TEMPFAIL):
        failed = {}
    enough = job.may_lose_ranks and job.mpirun_code == 0
    done = (enough or len(job.exit_reports) == job.size) and not failed
    resumable = [report for report in job.exit_reports.values() if report.resumable]
    if done and resumable:  # Even if ranks were killed after they had saved.
        return JobResult(os.EX_TEMPFAIL, resumable[0].summary, interrupted=True)
    if job.crash is not None and job.crash[1] == os.EX_TEMPFAIL:  # It has abandoned an epoch.
        message = resumable[0].summary if resumable else "run the same command again to resume"
        return JobResult(os.EX_TEMPFAIL, message, interrupted=True)
    if job.timeout is not None:
        message = (
            f"the job was still running after {job.timeout:g} s and was terminated; the lines "
            "above show each rank's stack. If it just needs more time, raise --timeout"
        )
        return _interrupted_result(TIMED_OUT, message, failed)
    if job.stop_signal is not None:
        name = signal.Signals(job.stop_signal).name
        if done and job.mpirun_code == 0:  # Many scripts answer the signal with exit code 0.
            message = f"the script exited after {name}, so it may not have finished"
            return JobResult(os.EX_TEMPFAIL, message, interrupted=True)
        message = f"interrupted by {name}; all {job.size} ranks were terminated"
        return _interrupted_result(128 + job.stop_signal, message, failed)
    if job.crash is not None:
        return replace(
            _crash_result(job, *job.crash), mpirun_output=relevant_output(job.mpirun_output)
        )
    if failed:
        return _failed_ranks_result(job, failed)
    if job.is_elastic and job.mpirun_code != 0:
        *rest, reason = job.mpirun_output.strip().splitlines() or ["the job has failed"]
        lacks_ranks = job.mpirun_code == os.EX_TEMPFAIL
        if lacks_ranks:
            reason += f"; {resumable[0].summary if resumable else 'run the same command again'}"
        code = job.mpirun_code if job.mpirun_code > 0 else 128 - job.mpirun_code
        return JobResult(code, reason, mpirun_output="\n".join(rest), lacks_ranks=lacks_ranks)
    result = _result_without_reports(job, done)
    if result.code == 0:
        return result
    return replace(result, mpirun_output=relevant_output(job.mpirun_output))


def _interrupted_result(code: int, message: str, failed: Mapping[int, ExitReport]) -> JobResult:
    """Report an interruption, along with any rank that failed during shutdown, as in a save."""
    for rank, report in failed.items():
        if report.traceback:
            message += f"\nrank {rank} failed during shutdown: {report.summary}"
            return JobResult(code, message, rank, report.traceback, interrupted=True)
    return JobResult(code, message, interrupted=True)


def _failed_ranks_result(job: JobObservations, failed: Mapping[int, ExitReport]) -> JobResult:
    first, *others = failed
    report = failed[first]
    cause = f": {report.summary}" if report.summary else ""
    message = f"rank {first} failed with exit code {report.code}{cause}"
    if job.size > 1:
        message += f"; all {job.size} ranks were terminated"
    by_summary: dict[str, list[int]] = {}
    for rank in others:
        by_summary.setdefault(failed[rank].summary, []).append(rank)
    if same := by_summary.pop(report.summary, None):
        message += f"\n{list_ranks(same, _LISTED)} failed in the same way"
    groups = list(by_summary.items())
    for summary, ranks in groups[:_MAX_FAILURES]:
        message += f"\n{list_ranks(ranks, _LISTED)} failed too: {summary}"
    if rest := [rank for _, ranks in groups[_MAX_FAILURES:] for rank in ranks]:
        message += f"\n{list_ranks(rest, _LISTED)} failed with other errors"
    if job.size > 1 and _SPAWN.search(report.traceback):
        message += (
            f"\nthe script starts its own ranks with torch.multiprocessing, and each of the "
            f"{job.size} ranks did so; launch it with -n 1, or remove the call to spawn"
        )
    if report.remedy:
        message += f"\n{report.remedy}"
    error = report.traceback or report.summary or f"exit code {report.code}"
    return JobResult(
        report.code, message, first, report.traceback, error=error, failed_node=report.node
    )


def _crash_result(job: JobObservations, rank: int, status: int) -> JobResult:
    if status < 0:
        return _signal_result(job, -status, rank)
    how = "without an exception (os._exit, MPI_Abort)"
    if rank in job.exit_reports:
        how = "during Python's shutdown"
    return JobResult(status, f"rank {rank} ended the job with exit code {status}, {how}", rank)


def _result_without_reports(job: JobObservations, done: bool) -> JobResult:
    """Return the result of a job in which no rank reported a failure."""
    killed = _find_signal(job)
    by_launcher = job.forced and (killed is None or killed[0] in _LAUNCHER_SIGNALS)
    # An mpirun that was merely slow still reports what happened to the first lost rank.
    explains = job.mpirun_code > 0 or _SIGNAL.search(job.mpirun_output)
    blamed = _blamed_rank(job.mpirun_output) if explains else None
    if by_launcher and job.lost and blamed != job.lost[0]:
        return JobResult(
            1,
            f"rank {job.lost[0]} exited without finishing the script, and its exit code is "
            f"unknown (os._exit); all {job.size} ranks were terminated",
        )
    if killed is not None:
        return _signal_result(job, *killed)
    if job.mpirun_code != 0:
        return _mpirun_result(job)
    if done:
        return JobResult(0)
    absent = sorted(set(range(job.size)) - job.connected)
    if absent:
        return JobResult(
            1,
            f"{job.launcher} reports success, but {list_ranks(absent, _LISTED)} of {job.size} "
            "never started; `hpc-dl doctor` checks the MPI installation",
        )
    unfinished = sorted(set(range(job.size)) - job.exit_reports.keys())
    return JobResult(
        1,
        f"{job.launcher} reports success, but {list_ranks(unfinished, _LISTED)} exited without "
        "finishing the script (os._exit, or a node failure); end a script by returning or by "
        "calling sys.exit",
    )


def _signal_result(job: JobObservations, number: int, rank: int | None) -> JobResult:
    who = "a rank" if rank is None else f"rank {rank}"
    try:
        sign = signal.Signals(number)
    except ValueError:
        return JobResult(128 + number, f"{who} was killed by signal {number}")
    remedy = _SIGNAL_REMEDIES.get(sign)
    message = f"{who} was killed by signal {number} ({sign.name})"
    if job.size > 1:
        message += f"; all {job.size} ranks were terminated"
    return JobResult(128 + number, message + (f". {remedy}" if remedy else ""), rank)


def _mpirun_result(job: JobObservations) -> JobResult:
    code = job.mpirun_code
    if not job.connected:
        hint = (
            "; the allocation has fewer slots than ranks: lower -n, or request more tasks"
            if _NO_SLOTS.search(job.mpirun_output)
            else "; see its output above. `hpc-dl doctor` checks the MPI installation"
        )
        message = f"{job.launcher} started no rank and ended with exit code {code}{hint}"
        return JobResult(code, message, needs_another_pid=_NO_LISTENER in job.mpirun_output)
    aborting = _ABORTING_RANK.search(job.mpirun_output)
    if aborting is not None:
        message = f"rank {aborting[1]} ended the job with exit code {code}"
        return JobResult(code, f"{message}, without an exception (os._exit, MPI_Abort)")
    unfinished = sorted(job.connected - job.exit_reports.keys())
    who = list_ranks(unfinished, _LISTED) if unfinished else "a rank"
    return JobResult(
        code, f"the job ended with exit code {code}; {who} exited without finishing the script"
    )


#: The number of ranks that a message lists.
_LISTED = 8


_SPAWN = re.compile(r'torch/multiprocessing/spawn\.py", line \d+, in spawn\b')
_SIGNAL = re.compile(r"(?:on\s+signal|\(signal)\s+(\d+)")
_SIGNALLED_RANK = re.compile(r"process rank (\d+)")
_ABORTING_RANK = re.compile(
    r"(?:MPI_ABORT was invoked on rank |Process name: \[[^\]]*,"
    r"|process rank (?=\d+ .* (?:calling|exiting)))"
    r"(\d+)"
)
#: Open MPI 5 prints this if files with its PID in their names already exist in TMPDIR.
_NO_LISTENER = "listener thread failed to start"
_NO_SLOTS = re.compile(r"not enough slots|no allocated resources", re.IGNORECASE)


def _blamed_rank(mpirun_output: str) -> int | None:
    """Return the rank that mpirun names as the cause of the job's end."""
    found = _SIGNALLED_RANK.search(mpirun_output) or _ABORTING_RANK.search(mpirun_output)
    return int(found[1]) if found else None


def _find_signal(job: JobObservations) -> tuple[int, int | None] | None:
    """Return the signal that ended a rank, and that rank if mpirun names it."""
    found = _SIGNAL.search(job.mpirun_output)
    if found is not None:
        rank = _SIGNALLED_RANK.search(job.mpirun_output)
        return int(found[1]), int(rank[1]) if rank else None
    if job.mpirun_code < 0:
        return -job.mpirun_code, None
    return None


_RULER = re.compile(r"^\s*[-=]{20,}\s*$")
#: The start of the paragraphs in which Open MPI and Hydra report a failed rank. The launcher's own
#: message says the same in one line.
_REDUNDANT_PARAGRAPH = re.compile(
    r"(prterun|mpirun|mpiexec|orterun)\s+(detected\s+that|noticed\s+that|has\s+exited\s+due\s+to)"
    r"|MPI_ABORT was invoked"
    r"|Primary job\s+terminated normally"
    r"|=+\s*BAD TERMINATION OF ONE OF YOUR APPLICATION PROCESSES"
)
#: Redundant single lines, such as those of daemons that lose their connections during shutdown.
_REDUNDANT_LINE = re.compile(
    r"\[[^\]]*\] PMIX ERROR: |\[warn\] Epoll "
    r"|YOUR APPLICATION TERMINATED WITH THE EXIT (STRING|CODE)"
    r"|This typically refers to a problem with your application"
    r"|Please see the FAQ page for debugging suggestions"
)


def relevant_output(mpirun_output: str) -> str:
    """Return mpirun's output without the boilerplate that follows every failure.

    >>> relevant_output("-" * 74 + "\\nprterun has exited due to process rank 0\\n" + "-" * 74)
    ''
    """
    paragraphs: list[list[str]] = [[]]
    for line in mpirun_output.splitlines():
        if _RULER.match(line):
            paragraphs.append([])
        else:
            paragraphs[-1].append(line)
    kept: list[str] = []
    for paragraph in paragraphs:
        if not _REDUNDANT_PARAGRAPH.match("\n".join(paragraph).lstrip()):
            kept += [line for line in paragraph if not _REDUNDANT_LINE.search(line)]
    return "\n".join(kept).strip("\n")
