"""The record of how a start of a job has ended."""

import json
import os
from contextlib import suppress
from typing import NamedTuple, Optional

from hpc_dl.launch.restarts.files import read_lines, read_text
from hpc_dl.runs.run_files import ENDING, NODES, OUTCOME, record_or_summary, summary_of

#: The states of an `Ending`.
FINISHED = "finished"
STOPPED = "stopped"
FAILED = "failed"
#: Why a start was stopped. `SIGNAL` is any request that is not known to be one of the others.
TIME_LIMIT = "time limit"
PREEMPTION = "preemption"
CANCEL = "cancel"
SIGNAL = "signal"
#: Why a start has failed.
HANG = "hang"
DEVICE_ERROR = "device error"
OUT_OF_MEMORY = "out of memory"
ERROR = "error"
NODE_FAILURE = "node failure"
LAUNCH_FAILURE = "launch failure"
#: The causes after which the nodes are checked, and the job restarts in its allocation.
RECOVERABLE = (HANG, DEVICE_ERROR, LAUNCH_FAILURE)
#: The exit code of a job that was ended because it hung.
HUNG = os.EX_SOFTWARE
RAN_TO_END = "the script ran to its end, but did not exit cleanly"


class Ending(NamedTuple):
    """How a start of a job has ended, as stored in ``end.json``.

    Args:
        state: `FINISHED`, `STOPPED` or `FAILED`.
        code: The exit code: 0 if the run has finished, and 75 if a stopped job can be resumed.
        message: One line for the user.
        cause: Why it was stopped or has failed, such as `PREEMPTION` or `HANG`.
        rank: The rank that failed first, if it is known.
        node: The node of that rank, if it is known.
        is_final: Whether an automatic restart is ruled out, as when the script has run to its end.
    """

    state: str
    code: int
    message: str = ""
    cause: str = ""
    rank: Optional[int] = None
    node: str = ""
    is_final: bool = False


def write_ending(run: str, ending: Ending) -> None:
    """Replace a run's `Ending`. The file is private, because errors may quote secrets."""
    path = os.path.join(run, ENDING)
    _replace(path, ending, 0o600)
    message = ""
    if ending.state == FAILED:
        message = summarize_failure(ending.cause or ERROR, ending.rank, ending.node)
    elif ending.message.startswith("saved"):
        message = "saved a checkpoint and stopped"
    try:
        _replace(summary_of(path), ending._replace(message=message), 0o666)
    except OSError:  # It is better to have no summary than that of an earlier start.
        with suppress(OSError):
            os.remove(summary_of(path))


def summarize_failure(cause: str, rank: Optional[int], node: str) -> str:
    """Describe a failure to other users, without its message.

    >>> summarize_failure(HANG, 3, "n1")
    "hang in rank 3 on n1; only the run's owner can read the message"
    """
    place = ("" if rank is None else f" in rank {rank}") + (f" on {node}" if node else "")
    return f"{cause}{place}; only the run's owner can read the message"


def _replace(path: str, ending: Ending, mode: int) -> None:
    folder, name = os.path.split(path)
    temporary = os.path.join(folder, f".{name}.{os.urandom(8).hex()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with open(descriptor, "w") as file:
            file.write(json.dumps(ending._asdict()) + "\n")
        os.replace(temporary, path)
    except OSError:
        os.remove(temporary)
        raise


def read_ending(run: str) -> Optional[Ending]:
    """Return how a run's last start has ended, or None if it is running or has left no record."""
    if os.path.exists(os.path.join(run, "slurm", NODES)):
        return None  # The supervisor has not judged this start.
    for values in read_lines(record_or_summary(os.path.join(run, ENDING))):
        with suppress(KeyError, TypeError, ValueError):
            code = int(values["code"])
            # Earlier releases stored only the code and the message.
            state = values.get("state") or {0: FINISHED, os.EX_TEMPFAIL: STOPPED}.get(code, FAILED)
            known = {name: values[name] for name in Ending._fields if name in values}
            known.update(state=str(state), code=code, message=str(values["message"]))
            return Ending(**known)
    # Their supervisors, of which each run directory has a copy, keep only the word of rank 0.
    outcome = read_text(os.path.join(run, "slurm", OUTCOME)).strip()
    if outcome == "finished":
        return Ending(FINISHED, 0, outcome, is_final=True)
    return Ending(STOPPED, os.EX_TEMPFAIL, outcome, SIGNAL) if outcome == "saved" else None


def forget_ending(run: str) -> None:
    """Remove the record of a run's last start, so that even a finished run can start again."""
    for name in (ENDING, summary_of(ENDING), f"slurm/{OUTCOME}"):
        with suppress(FileNotFoundError):
            os.remove(os.path.join(run, name))
