"""The messages that a rank sends to its launcher, over a Unix socket in a private directory.

Each rank opens one connection and first sends a `Handshake`, which carries the read ends of the
pipes that replace its stdout and stderr. It later sends at most one `ExitReport`, and keeps the
connection open until its process exits. If the rank has a keeper, that process shares the
connection, and adds the exit status. MPI's own messages go to mpirun's streams, so they never
interleave with the ranks' output.
"""

import json
import os
import re
from collections.abc import MutableMapping
from dataclasses import asdict, dataclass, replace
from typing import Literal, get_args

from hpc_dl.cluster.launcher_env import LAUNCH_SOCKET
from hpc_dl.launch.rank.keeper import STATUS_PREFIX

Stream = Literal["stdout", "stderr"]

#: The path of the launcher's socket. Processes of a job are also found by this variable.
SOCKET = LAUNCH_SOCKET
#: Set for ranks on other hosts: they write their `ExitReport` to stderr, after `REPORT_PREFIX`.
REMOTE = "HPC_DL_LAUNCH_REMOTE"
REPORT_PREFIX = b"\x1ehpc-dl "
#: Prefix of the rank starter's lines that are shown to the user immediately.
MESSAGE_PREFIX = b"hpc-dl launch: "
#: Prefix of the line with which it names a rank whose failure is not fatal.
IGNORED_PREFIX = b"\x1ehpc-dl goes on without "
#: The pseudo-terminal that rank 0 writes to, if the user's stdout is a terminal.
TERMINAL = "HPC_DL_LAUNCH_TERMINAL"
#: The file that rank 0 opens as its stdin. If it is a terminal, all ranks do.
STDIN = "HPC_DL_LAUNCH_STDIN"
#: Set if stdout and stderr go to the same file, so that their order is kept.
MERGED = "HPC_DL_LAUNCH_MERGED"
#: The shared-memory file system, and the variable that sets Open MPI's directory in it.
SHARED_MEMORY = "/dev/shm"
SHARED_FOLDER = "OMPI_MCA_btl_sm_backing_directory"
#: The prefix of a job's private directory there.
SHARED_PREFIX = "hpc-dl-"

#: Longer tracebacks are truncated to their end, which holds the error.
TRACEBACK_LIMIT = 64_000
#: mpirun reads at most this many bytes at once; a longer line could be mixed with other ranks'.
PIPE_LIMIT = 4000


@dataclass(frozen=True)
class Handshake:
    """A rank's first message: its rank, its PID, the streams that it hands over, and its keeper."""

    rank: int
    pid: int
    streams: tuple[Stream, ...] = ()
    keeper: int = 0


@dataclass(frozen=True)
class ExitReport:
    """A rank's exit code, with a one-line reason and a traceback if it failed.

    A rank that saved after a stop request is ``resumable``. It reports code 0, because mpirun
    treats any other code as a failure; the launcher then exits with 75.
    """

    code: int
    summary: str = ""
    traceback: str = ""
    resumable: bool = False
    remedy: str = ""
    """Advice for the last line of the launcher's report."""
    node: str = ""
    """Slurm's name for the node of a remote rank, or else its hostname."""


class ExitWithMessage(SystemExit):
    """Exits a script with an error message and no traceback.

    Args:
        message: The error. The launcher shows it once if several ranks report it.
        status: The exit code.
    """

    def __init__(self, message: str, status: int) -> None:
        # Pass the text to SystemExit, so that Python prints it when there is no launcher.
        super().__init__(message)
        self.status = status


def encode(message: Handshake | ExitReport) -> bytes:
    """Return the message as one line of JSON."""
    return json.dumps(asdict(message)).encode() + b"\n"


def encode_truncated(report: ExitReport) -> bytes:
    """Encode a report in at most `PIPE_LIMIT` bytes, by dropping the start of its traceback."""
    report = replace(report, summary=report.summary[:300])
    while len(line := encode(report)) > PIPE_LIMIT:
        report = replace(report, traceback=report.traceback[len(report.traceback) // 4 + 1 :])
    return line


def decode_handshake(line: bytes) -> Handshake:
    """Parse a `Handshake`.

    Raises:
        ValueError: The line is not a handshake.
    """
    try:
        fields = json.loads(line)
        streams, keeper = tuple(fields["streams"]), int(fields.get("keeper", 0))
        message = Handshake(int(fields["rank"]), int(fields["pid"]), streams, keeper)
    except (ValueError, KeyError, TypeError):
        message = None
    if message is None or not set(message.streams) <= set(get_args(Stream)):
        raise ValueError(f"not the handshake of a rank: {line[:80]!r}")
    return message


def decode_exit_report(line: bytes) -> ExitReport:
    """Parse an `ExitReport`.

    Raises:
        ValueError: The line is not an exit report.
    """
    try:
        fields = json.loads(line)
        return ExitReport(
            int(fields["code"]),
            str(fields["summary"]),
            str(fields["traceback"]),
            bool(fields["resumable"]),
            str(fields.get("remedy", "")),
            str(fields.get("node", "")),
        )
    except (ValueError, KeyError, TypeError):
        raise ValueError(f"not the exit report of a rank: {line[:80]!r}") from None


def record_status(
    line: bytes, rank: int, statuses: dict[int, int], reports: dict[int, ExitReport]
) -> bool:
    """Record a rank's exit status if the line is its keeper's, and return whether it is."""
    found = re.fullmatch(re.escape(STATUS_PREFIX) + rb"(-?\d+)", line)
    if found is not None:
        statuses[rank] = int(found[1])
        if not statuses[rank]:  # The script may have ended with os._exit(0) or os.exec*().
            reports.setdefault(rank, ExitReport(0))
    return found is not None


def unset_missing_shared_memory(environ: MutableMapping[str, str]) -> None:
    """On a rank, unset the directory of `mpirun.own_shared_memory` if this host lacks it.

    The user's mpirun options can start ranks on other hosts, where Open MPI would otherwise print
    an error and run without shared memory.
    """
    folder = environ.get(SHARED_FOLDER, "")
    if folder.startswith(f"{SHARED_MEMORY}/{SHARED_PREFIX}") and not os.path.isdir(folder):
        del environ[SHARED_FOLDER]
