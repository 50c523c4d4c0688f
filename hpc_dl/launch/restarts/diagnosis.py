"""Find out why a job has ended, and which nodes are at fault."""

import os
import re
import signal
import time
from contextlib import suppress
from typing import Any, Dict, Mapping, NamedTuple, Optional, Sequence

from hpc_dl.core.run_files import HANGS, OOM_KILL, PREDICTED, RESTARTS, SAVES
from hpc_dl.launch.restarts.ending import (
    DEVICE_ERROR,
    ERROR,
    FAILED,
    FINISHED,
    HANG,
    HUNG,
    LAUNCH_FAILURE,
    NODE_FAILURE,
    OUT_OF_MEMORY,
    RAN_TO_END,
    SIGNAL,
    STOPPED,
    TIME_LIMIT,
    Ending,
)
from hpc_dl.launch.restarts.files import file_size, modified, read_lines

#: Seconds for the health check of a job's nodes.
CHECK_TIMEOUT = 180.0
#: Seconds before the end of a job within which an out-of-memory kill may be its cause.
OOM_SECONDS = 300.0
#: Seconds for which `has_saved` searches, and the message if they do not suffice.
SEARCH_SECONDS = 5.0
SEARCH_INCOMPLETE = (
    "found no new checkpoint, but there are too many files to check them all; if the script does "
    "save, make it save in the run directory ($HPC_DL_RUN_DIR), which is searched first"
)
REPEATED = "the last two failures began there"
#: New files that do not count as a save: logs, figures, and files that a `Checkpointer` writes
#: before the manifest. No run resumes from a named checkpoint either.
_NO_SAVE = re.compile(
    r".*/_named/[^/]+/step-\d[^/]*/[^/]*|"
    r"(?!.*/manifest\.json$).*/((step-|lock\.)\d[^/]*/.*|room|log|events\.out\.[^/]*"
    r"|[^/]*\.(csv|err|jsonl?|log|out|pdf|png|pyc?|sbatch|toml|txt|ya?ml))"
)
#: Errors of the drivers and collective libraries of NVIDIA, AMD and Intel.
_DEVICE_ERROR = re.compile(
    r"(CUDA|HIP)( driver| runtime)? (error|failure)|CUDA_ERROR_|\bECC\b"
    r"|(CUBLAS|CUDNN|HIPBLAS)_STATUS_(EXECUTION_FAILED|INTERNAL_ERROR)|miopenStatusInternalError"
    r"|[NR]CCL (error|communicator was aborted)|nccl[A-Z]\w+Error|DistBackendError.*[NRX]CCL"
    r"|[Ww]atchdog thread terminated"
    r"|(Memory access fault|HW Exception) by GPU|(ZE|UR|PI)_(RESULT_)?ERROR_DEVICE_|oneCCL: "
    # Horovod and XLA name the call that has failed.
    r"|\b(nccl|cuda|hip)[A-Z]\w+ failed: |NCCL async error: |[NR]CCL operation .* failed: "
    r"|\bGPU Error:"
)
#: Timeouts of a collective, of NCCL's watchdog itself, and of the wait for a new communicator.
_TIMEOUT = re.compile(
    r"Watchdog caught collective|watchdog got stuck|WorkNCCL\(.* before timing out|NCCL timeout"
    r"|due to a collective timeout|setting up NCCL communicator.*([Tt]imeout|timed out)"
)
#: Errors of the same libraries that every restart would repeat.
_SCRIPT_ERROR = re.compile(
    r"out of memory|OutOfMemory|OUT_OF_\w*MEMORY|ALLOC_FAILED|device-side assert triggered"
    r"|invalid (device|configuration|argument|usage)|ncclInvalid|no kernel image|is insufficient"
    r"|initialization error|when stream is capturing|during capture|busy or unavailable"
)
#: What a kernel prints when its assertion fails, as for an index that is out of range. The error
#: that follows can be that of any later call.
_ASSERTION = re.compile(
    r"thread: \[[\d,]+\] Assertion|Device-side assertion `|HSA_STATUS_ERROR_EXC"
)
#: The last words of a process that is aborted outside Python, as by NCCL's watchdog.
_ABORT = re.compile(
    r"(?:what\(\): +|(?=(?:Memory access fault|HW Exception) by GPU"
    r"|ProcessGroupNCCL's watchdog got stuck))(.*)"
)
#: What faulthandler prints on SIGABRT. A launcher or a shell may hide the signal.
_ABORTED = "Fatal Python error: Aborted"
#: Errors of a process whose peer, rank or loader worker has died. They do not say why it has.
_FOLLOW_ON = re.compile(
    r"Connection (closed|reset) by|Broken ?[Pp]ipe|ncclRemoteError|remote process exited"
    r"|PeerFailedError|Dist(Network|Store)Error|DataLoader worker \(pid|BrokenProcessPool"
    r"|ProcessExitedException|ChildFailedError"
)
#: Slurm's reports of a kill, with memory cgroups and with OverMemoryKill.
_SLURM_OOM = re.compile(
    r"error: (Detected \d+ oom.kill event.*|\S+ tasks? [\d,-]+: Out Of Memory"
    r"|.*exceeded memory limit.*)"
)
#: srun's report on a node that could not start its tasks.
_NOT_LAUNCHED = re.compile(r"srun: error: ((?:task \d+ launch|Task launch for .*) failed.*)")
#: The reports of srun and mpirun on a rank that has exited abnormally.
_SRUN_EXIT = re.compile(r"srun: error: (?P<node>\S+): tasks? (?P<rank>\d+)[\d,-]*: (?P<how>.+)")
_MPIRUN_EXIT = re.compile(
    r"process rank (?P<rank>\d+) with PID \d+ on node (?P<node>\S+)\s+exited\s+on\s+signal\s+"
    r"(?P<number>\d+)"
)
#: Open MPI aborts a rank whose peer on another node has died, and mpirun may hear of that first.
SOCKET_CLOSED = "An error occurred in Socket closed"
_MPIRUN_ABORT = re.compile(
    r'process rank (\d+) with PID\s+\d+\s+on\s+node\s+\S+\s+calling\s+"abort"'
)
#: How srun, which uses strsignal(3), names the signals with which a process crashes or is killed.
_FATAL_SIGNALS = {
    "Aborted": signal.SIGABRT,
    "Bus error": signal.SIGBUS,
    "Floating point exception": signal.SIGFPE,
    "Illegal instruction": signal.SIGILL,
    "Killed": signal.SIGKILL,
    "Segmentation fault": signal.SIGSEGV,
}
#: Errors about a child process that has died of the stop signal, which Slurm sends to all of them.
_STOPPED_CHILD = re.compile(r"SIGUSR1|User defined signal 1")


class Failure(NamedTuple):
    """A hang, device error or out-of-memory kill that has ended a job.

    Args:
        cause: `HANG`, `DEVICE_ERROR`, `LAUNCH_FAILURE` or `OUT_OF_MEMORY`.
        message: One line that describes it.
        node: The node on which it began, if that is known.
        rank: The rank with which it began, if that is known.
        since: The Unix time of the last progress before a hang.
        faulty: The nodes that the monitor found unreachable or blocked in I/O.
    """

    cause: str
    message: str
    node: str = ""
    rank: Optional[int] = None
    since: Optional[float] = None
    faulty: Sequence[str] = ()


def hang_failure(hang: Mapping[str, Any]) -> Failure:
    """Convert a record of the monitor, as in `hpc_dl.health.records.Hang`, to a `Failure`."""
    hosts, ranks = list(set(hang["hosts"])), hang["members"] or hang["ranks"]
    node, rank = hosts[0] if len(hosts) == 1 else "", ranks[0] if ranks else None
    message = "the job hung: {}".format(hang["message"])
    return Failure(HANG, message, node, rank, hang["began"], hang["faulty_hosts"])


class Crash(NamedTuple):
    """The rank that failed first, its exit code, and its error or the signal that killed it."""

    code: int
    rank: Optional[int] = None
    node: str = ""
    reason: str = ""
    is_indirect: bool = False
    """Whether a stop request could explain it, as when a peer or a child process has died."""

    def describe(self) -> str:
        """Return one line, such as ``rank 3 on n2 failed with exit code 1: KeyError: 'loss'``."""
        who = "" if self.rank is None else f"rank {self.rank} "
        if who and self.node:
            who += f"on {self.node} "
        reason = f": {self.reason}" if self.reason else ""
        return f"{who}failed with exit code {self.code}{reason}"


def find_crash(code: int, first: Mapping[str, Any], log: str) -> Optional[Crash]:
    """Return the first failure of a rank, or None if no rank has failed by itself.

    srun's own exit code does not tell: it is the highest of all, which is usually the 143 of the
    ranks that srun has terminated.

    Args:
        code: The exit code that the first failing rank has recorded, or 0.
        first: Its ``rank``, ``node``, ``error`` (the traceback) and ``summary``, and whether its
            script had been ``stopped`` by a signal, as srun does after another rank's failure.
        log: The end of the job's output, which alone tells of ranks that could record nothing.
    """
    recorded = None
    if code:
        error = first.get("error", "")
        is_follow_on = _FOLLOW_ON.search(error) or _STOPPED_CHILD.search(error)
        is_indirect = bool(is_follow_on or first.get("stopped"))
        where = first.get("rank"), first.get("node", "")
        recorded = Crash(code, where[0], where[1], first.get("summary", ""), is_indirect)
        if not is_indirect:
            return recorded
    for found in _MPIRUN_EXIT.finditer(log):
        for name, number in _FATAL_SIGNALS.items():
            if number == int(found["number"]):
                return Crash(128 + number, int(found["rank"]), found["node"], name)
    for found in _SRUN_EXIT.finditer(log):
        rank, node, how = int(found["rank"]), found["node"], found["how"].strip()
        fatal = _FATAL_SIGNALS.get(how.replace(" (core dumped)", ""))
        exited = re.fullmatch(r"Exited with exit code (\d+)", how)
        if fatal:
            return Crash(128 + fatal, rank, node, how)
        if not exited or int(exited[1]) in (os.EX_TEMPFAIL, 128 + signal.SIGTERM):
            break  # The ranks were terminated, and any later kill is that of a slow one.
        if recorded is None:
            return Crash(int(exited[1]), rank, node, is_indirect=True)
    aborted = _MPIRUN_ABORT.search(log)
    if recorded is None and aborted and SOCKET_CLOSED in log:
        reason = (
            f"a rank was killed or has crashed. mpirun names rank {aborted[1]}, which has only "
            "lost its connection to it; srun would name the right one"
        )
        return Crash(1, reason=reason, is_indirect=True)
    return recorded


def explain_failure(
    error: str, log: str, oom_kill: str, node: str = "", rank: Optional[int] = None
) -> Optional[Failure]:
    """Return why a job has failed, or None if the script is at fault or the cause is unknown.

    The first error decides, so that a bug on one rank is not taken for the NCCL errors that it
    causes on the others.

    Args:
        error: The traceback of the first rank that raised an exception, if any did.
        log: The end of the job's output.
        oom_kill: A description of a recent out-of-memory kill, if there was one.
        node: The node of that rank.
        rank: Its number.
    """
    # Indented lines are source code.
    lines = [line for line in error.splitlines() if line[:1].strip()]
    text = "\n".join(lines)
    is_indirect = not lines or _FOLLOW_ON.search(text) is not None
    if is_indirect:
        if oom_kill:
            return Failure(OUT_OF_MEMORY, oom_kill)
        node = ""
        rank = None
        lines = _ABORT.findall(log) or lines
    found = [line for line in lines if _DEVICE_ERROR.search(line) or _TIMEOUT.search(line)]
    if not found or _SCRIPT_ERROR.search("\n".join(lines)) or _ASSERTION.search(log):
        return None
    # After a timeout, the watchdog aborts the communicator, which fails the script's next call.
    was_aborted = "communicator was aborted" in found[0]
    if _TIMEOUT.search(found[0]) or (was_aborted and _TIMEOUT.search(log)):
        # The rank that times out is one that waits, so it is not to blame.
        return Failure(
            HANG,
            "a collective timed out in NCCL; if a rank was only busy, raise the timeout of "
            "init_process_group(), or leave it out and use --hang-timeout",
        )
    where = ("" if rank is None else f" on rank {rank}") + (f" ({node})" if node else "")
    return Failure(DEVICE_ERROR, f"device error{where}: {found[0].strip()[:300]}", node, rank)


def explain_abort(crash: Crash, error: str, log: str) -> Optional[Failure]:
    """Return a failure if native code has aborted a rank, unless the script is at fault.

    The runtimes of GPUs do that after a fault, each in its own words. So does a bug, which is why
    only a job that has saved should be restarted for it.

    Args:
        crash: The first failure of a rank.
        error: The traceback of the first rank that raised an exception, if any did.
        log: The end of the job's output.
    """
    is_aborted = crash.code == 128 + signal.SIGABRT or _ABORTED in log
    if not is_aborted or (error and not _FOLLOW_ON.search(error)):
        return None
    if _ASSERTION.search(log) or _SCRIPT_ERROR.search("\n".join(_ABORT.findall(log))):
        return None
    if crash.code != 128 + signal.SIGABRT or crash.rank is None:
        return Failure(DEVICE_ERROR, "native code aborted a rank (SIGABRT)")
    who = f"rank {crash.rank}" + (f" on {crash.node}" if crash.node else "")
    return Failure(DEVICE_ERROR, f"native code aborted {who} (SIGABRT)", crash.node, crash.rank)


def explain_failed_launch(log: str) -> Optional[Failure]:
    """Return a failure if Slurm could not launch the tasks of a step, as on a rebooted node."""
    found = _NOT_LAUNCHED.search(log)
    if found is None:
        return None
    return Failure(LAUNCH_FAILURE, f"Slurm could not launch the ranks: {found[1][:300]}")


def slurm_oom_kill(log: str) -> str:
    """Return Slurm's last report of an out-of-memory kill in a log, or an empty string."""
    return "".join(f"out of memory: {line}" for line in _SLURM_OOM.findall(log)[-1:])


def find_faulty_nodes(
    failure: Failure, problems: Mapping[str, str], nodes: Sequence[str], run: str
) -> Dict[str, str]:
    """Return the nodes that are at fault for a failure, each with the reason.

    Args:
        failure: A hang or a device error.
        problems: The nodes that have failed the health check since, each with its problem.
        nodes: All nodes of the job.
        run: The run directory, with the record of earlier failures.
    """
    faulty = dict.fromkeys(failure.faulty, "it is unreachable or blocked in I/O")
    faulty.update(problems)
    # A problem of most nodes is one of the network, the file system or the software. A device error
    # and a failed check on the only node do confirm each other.
    if 2 * len(faulty) > len(nodes) and (len(nodes) > 1 or failure.cause == HANG):
        return {}
    if not faulty and failure.node and len(nodes) > 1:
        earlier = read_lines(os.path.join(run, RESTARTS))
        began = [
            entry.get("node") for entry in earlier if entry.get("cause") in (HANG, DEVICE_ERROR)
        ]
        # A bug that stops one rank looks the same, so this may cost a run only one node.
        tried = any(REPEATED in entry.get("excluded", {}).values() for entry in earlier)
        if began[-1:] == [failure.node] and not tried:
            faulty[failure.node] = REPEATED
    names = {name.partition(".")[0]: name for name in nodes}
    short = {name.partition(".")[0]: why for name, why in faulty.items() if name not in nodes}
    known = {name: why for name, why in faulty.items() if name in nodes}
    return dict(known, **{names[name]: why for name, why in short.items() if name in names})


def describe_exclusions(faulty: Mapping[str, str]) -> str:
    """Return a clause for each node that is excluded, to append to a message."""
    return "".join(f"; excluding {node} ({why})" for node, why in sorted(faulty.items()))


class Evidence:
    """The records that the monitor and rank 0 add to a run directory during one start."""

    def __init__(self, run: str) -> None:
        self._hangs, self._oom_kill = os.path.join(run, HANGS), os.path.join(run, OOM_KILL)
        self._offset, self._earlier_kill = file_size(self._hangs), modified(self._oom_kill)
        self._saves = os.path.join(run, SAVES)
        self._saves_offset = file_size(self._saves)

    def saves(self, event: str) -> str:
        """Return the text of the resume guard's last event of a kind, or an empty string."""
        records = read_lines(self._saves, self._saves_offset)
        texts = [str(one.get("text")) for one in records if one.get("event") == event]
        return texts[-1] if texts else ""

    def has_progress(self, since: int) -> Optional[bool]:
        """Return whether the job has saved, and has not started from scratch to do so.

        The result is None if `has_saved` cannot tell.

        Args:
            since: The start of the job, as a modification time in nanoseconds.
        """
        if self.saves("from scratch"):
            return False
        if self.saves("saved") or self.saves(PREDICTED):
            return True
        return has_saved(os.path.dirname(self._saves), since)

    def hang(self, after: float = 0.0, sent: Optional[Dict[str, Any]] = None) -> Optional[Failure]:
        """Return the hang for which the monitor has ended the job, if it has.

        Args:
            after: The Unix time before which hangs do not count.
            sent: The record that the monitor has sent to the launcher, if any.
        """
        for record in [sent or {}, *read_lines(self._hangs, self._offset)]:
            with suppress(KeyError, TypeError):
                if record["state"] == "ended" and record.get("time", after) >= after:
                    return hang_failure(record)
        return None

    def oom_kill(self) -> str:
        """Return the description of a recent out-of-memory kill, or an empty string."""
        at = modified(self._oom_kill)
        if at == self._earlier_kill or at / 1e9 < time.time() - OOM_SECONDS:
            return ""
        return "".join(str(record.get("message", "")) for record in read_lines(self._oom_kill))


def may_be_save(path: str) -> bool:
    """Return whether a file may hold training state, unlike a log or a figure."""
    return not _NO_SAVE.fullmatch(path)


def has_saved(run: str, since: int) -> Optional[bool]:
    """Return whether a job has saved, through a `Checkpointer` or the script's own code.

    Calls such as ``torch.save`` are detected by new files in the run or working directory. The
    result is None if the search runs out of time, as it may beside a large dataset.

    Args:
        run: The run directory.
        since: The start of the job, as a modification time in nanoseconds.
    """
    end = time.monotonic() + SEARCH_SECONDS
    output = {os.path.realpath(f"/proc/self/fd/{number}") for number in (1, 2)}
    for top in (run, os.getcwd()):
        for folder, folders, files in os.walk(top):
            if "submit.json" in files and folder != run:  # another run
                folders.clear()
                continue
            folders[:] = [x for x in folders if x[0] != "." and x not in ("slurm", "health")]
            for name in files:
                path = os.path.join(folder, name)
                if may_be_save(path) and path not in output and modified(path) > since:
                    return True
                if time.monotonic() > end:
                    break
            if time.monotonic() > end:
                return None
            # Newest first, so that the job's outputs come before its dataset. Sorting a great many
            # directories would itself exceed the time.
            if len(folders) <= 1000:
                times = {name: modified(os.path.join(folder, name)) for name in folders}
                folders.sort(key=times.__getitem__, reverse=True)
    return False


class Facts(NamedTuple):
    """The facts about a start whose job script has exited.

    Args:
        exit_code: The job script's exit code, or None if it was still running at the time limit.
            mpirun may return 0 even after a node failure.
        outcome: An `hpc_dl.launch.rank.outcome.Outcome` written by the ranks, ``end REASON`` or
            ``requeue REASON`` as written by the job script, or empty.
        ran_to_end: Whether every rank has run the script to its end.
        request: `TIME_LIMIT`, `PREEMPTION`, `CANCEL` or `SIGNAL` if the job was asked to stop.
        crash: The first failure of a rank.
        failure: The hang, device error or out-of-memory kill, if there was one.
        lost_nodes: The nodes that do not respond.
        from_scratch: The remedy, if the script trained without loading its earlier checkpoints.
    """

    exit_code: Optional[int]
    outcome: str = ""
    ran_to_end: bool = False
    request: str = ""
    crash: Optional[Crash] = None
    failure: Optional[Failure] = None
    lost_nodes: Sequence[str] = ()
    from_scratch: str = ""


def classify(facts: Facts) -> Ending:
    """Return how a start has ended."""
    word, _, reason = facts.outcome.partition(" ")
    if word == "end":
        code = 1 if facts.exit_code is None else facts.exit_code
        return Ending(
            FAILED if code else FINISHED, code, reason, ERROR if code else "", None, "", True
        )
    if word == "finished" and facts.exit_code == 0:
        return Ending(FINISHED, 0, "finished", is_final=True)
    ending = _classify_unfinished(facts)
    # A restart after a hang or an error would overwrite the final model, which rank 0 has saved.
    is_rank_0_done = word == "finished" and ending.state == FAILED and ending.cause != NODE_FAILURE
    if facts.ran_to_end:
        what = ending.message if ending.state == FAILED else f"it was ended ({ending.cause})"
        message = f"{RAN_TO_END}: {what}"
        code = 1 if ending.code == os.EX_TEMPFAIL else ending.code
        return ending._replace(state=FAILED, code=code, message=message, is_final=True)
    if is_rank_0_done:
        return ending._replace(is_final=True)
    if facts.from_scratch and ending.cause in (TIME_LIMIT, SIGNAL):
        # The next start would get no further than this one.
        message = f"{ending.message}; not requeued, because {facts.from_scratch}"
        return ending._replace(message=message, is_final=True)
    return ending


def _classify_unfinished(facts: Facts) -> Ending:
    word, _, reason = facts.outcome.partition(" ")
    crash = facts.crash
    failure = facts.failure
    code = facts.exit_code

    def stopped(message: str) -> Ending:
        return Ending(STOPPED, os.EX_TEMPFAIL, message, facts.request or SIGNAL)

    if word == "requeue":
        return stopped(reason)
    if code == os.EX_TEMPFAIL or word == "saved":
        return stopped("saved")
    if word == "stopped" and facts.request:
        return stopped("the script exited on the stop signal")
    if code is None:
        return stopped("reached its time limit before it had saved")
    if failure is not None and failure.cause != OUT_OF_MEMORY:
        if failure.cause == HANG:
            code = HUNG
        elif code in (0, 128 + signal.SIGTERM):
            code = 1
        return Ending(FAILED, code, failure.message, failure.cause, failure.rank, failure.node)
    if facts.lost_nodes or word == "unfit":
        lost = "lost " + ", ".join(facts.lost_nodes)
        message = lost if facts.lost_nodes else "a node failed the preflight check"
        return Ending(FAILED, os.EX_TEMPFAIL, message, NODE_FAILURE)
    # Slurm reports a kill only when the step ends, even one that the job survived long ago. So a
    # lost node comes first.
    if failure is not None:
        code = 128 + signal.SIGKILL
        return Ending(
            FAILED, code, f"{failure.message}; failed with exit code {code}", OUT_OF_MEMORY
        )
    if crash is not None and not (facts.request and crash.is_indirect):
        return Ending(FAILED, crash.code, crash.describe(), ERROR, crash.rank, crash.node)
    if word == "stopped":  # Somebody has signaled the ranks, and wants them to end.
        return stopped("the script exited on SIGTERM")._replace(is_final=True)
    if facts.request or code == 128 + signal.SIGTERM:
        # Slurm may terminate a preempted job's ranks without signaling the supervisor.
        return stopped("stopped before it had saved")
    if code:
        return Ending(FAILED, code, Crash(code).describe(), ERROR)
    if word == "started":  # It has left through os._exit or os.exec, and srun vouches for the code.
        return Ending(FINISHED, 0, "finished", is_final=True)
    message = "the launcher reports success, but rank 0 did not finish the script"
    return Ending(FAILED, 1, message, ERROR, is_final=True)
