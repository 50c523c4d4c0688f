"""Find the cause of a failure in the messages of native code, and the nodes that are at fault."""

import os
import re
import signal
from typing import Dict, Mapping, NamedTuple, Optional, Sequence

from hpc_dl.launch.restarts.ending import DEVICE_ERROR, HANG, LAUNCH_FAILURE, OUT_OF_MEMORY
from hpc_dl.launch.restarts.files import read_lines
from hpc_dl.runs.run_files import RESTARTS
from hpc_dl.runs.start_events import Event

#: Seconds for the health check of a job's nodes.
CHECK_TIMEOUT = 180.0
REPEATED = "the last two failures began there"
#: Errors of the drivers and collective libraries of NVIDIA, AMD and Intel.
_DEVICE_ERROR = re.compile(
    r"(CUDA|HIP)( driver| runtime)? (error|failure)|CUDA_ERROR_|\bECC (error|uncorr)|ctable ECC"
    r"|(CUBLAS|CUDNN|HIPBLAS)_STATUS_(EXECUTION_FAILED|INTERNAL_ERROR)|miopenStatusInternalError"
    r"|[NR]CCL (error|communicator was aborted)|nccl[A-Z]\w+Error|DistBackendError.*[NRX]CCL"
    r"|[Ww]atchdog thread terminated"
    # The NCCL backend of torch 2.16
    r"|NCCL \w+ failed( in [\w ]+)?: |NCCL Async Error|Failed to initialize NCCL communicator"
    r"|Aborting process on rank \d+ due to error"
    r"|(Memory access fault|HW Exception) by GPU|(ZE|UR|PI)_(RESULT_)?ERROR_DEVICE_|oneCCL: "
    # Horovod and XLA name the call that has failed.
    r"|\b(nccl|cuda|hip)[A-Z]\w+ failed: |NCCL async error: |[NR]CCL operation .* failed: "
    r"|\bGPU Error:"
)
#: Timeouts of a collective, of NCCL's watchdog itself, and of the wait for a new communicator.
_TIMEOUT = re.compile(
    r"Watchdog caught collective|watchdog got stuck|WorkNCCL\(.* before timing out|NCCL timeout"
    r"|due to a collective timeout|setting up NCCL communicator.*([Tt]imeout|timed out)"
    r"|Aborting process on rank \d+ due to timeout|NCCL operation timed out"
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
    r"|ProcessGroupNCCL's watchdog got stuck|Aborting process on rank \d+ due to))(.*)"
)
#: What faulthandler prints on a fatal signal, which a launcher or a shell may hide.
FATAL_ERROR = "Fatal Python error: "
_ABORTED = f"{FATAL_ERROR}Aborted"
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
#: srun has received SIGTERM, and kills its tasks.
_SRUN_ENDED = "srun: forcing job termination"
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


def hang_failure(hang: Event) -> Failure:
    """Return the failure for a hang that the monitor has reported."""
    message = f"the job hung: {hang.text}"
    return Failure(HANG, message, hang.node, hang.rank, hang.since, hang.faulty)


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


def find_crash(first: Event, log: str) -> Optional[Crash]:
    """Return the first failure of a rank, or None if no rank has failed by itself.

    srun's own exit code does not tell: it is the highest of all, which is usually the 143 of the
    ranks that srun has terminated.

    Args:
        first: The first failure that the ranks have reported, whose code is 0 if there is none.
        log: The end of the job's output, which alone tells of ranks that could record nothing.
    """
    recorded = None
    if first.code:
        is_follow_on = _FOLLOW_ON.search(first.error) or _STOPPED_CHILD.search(first.error)
        # srun signals the ranks after the failure of another one.
        is_indirect = bool(is_follow_on) or first.why == "stopped"
        recorded = Crash(first.code, first.rank, first.node, first.text, is_indirect)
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


def has_failed_task(log: str) -> bool:
    """Return whether srun or mpirun has reported a rank that exited abnormally.

    The reports of an srun that the script has ended, as it may that of a server, do not count.
    """
    log = log.partition(_SRUN_ENDED)[0]
    return bool(_SRUN_EXIT.search(log) or _MPIRUN_EXIT.search(log))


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
    found = [line for line in found if "Error: [Errno " not in line]  # It quotes a file's name.
    if not found or _SCRIPT_ERROR.search("\n".join(lines)) or _ASSERTION.search(log):
        return None
    # After a timeout, the watchdog aborts the communicator, which fails the script's next call.
    was_aborted = "communicator was aborted" in found[0]
    if _TIMEOUT.search(found[0]) or (was_aborted and _TIMEOUT.search(log)):
        # The rank that times out is one that waits, so it is not to blame.
        return Failure(
            HANG,
            "a collective timed out in NCCL; if a rank was only busy, call hvd.barrier() after its "
            "long work, or use --hang-timeout without a timeout= in init_process_group()",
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
