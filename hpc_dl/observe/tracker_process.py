"""Run an experiment tracker's client in a child process, which training never waits for.

The clients wait minutes for a silent server, install exit handlers, can interrupt the main thread,
and share global state with a script that uses them too. A thread would not contain that.
"""

import contextlib
import json
import logging
import os
import pkgutil
import queue
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple, Protocol

from hpc_dl.stopping import shutdown

log = logging.getLogger("hpc_dl")
#: Seconds between two writes to a tracker. While it fails, the pause doubles up to the limit.
FIRST_PAUSE = 1.0
LONGEST_PAUSE = 60.0
#: Schedulers and terminals send these to all processes of a job, whose last records are still due.
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
#: The child's program. It also searches the paths that the script has added.
_PROGRAM = f"import sys; sys.path += sys.argv[4:]; from {__name__} import main; main()"
_KEPT = "metrics.jsonl has all records"


class EndStatus(StrEnum):
    """How a start of a run has ended, in MLflow's words.

    W&B gets exit code 1 for all but ``FINISHED``. If rank 0 leaves an elastic job, the status can
    be wrong until the job ends.
    """

    FINISHED = "FINISHED"
    FAILED = "FAILED"
    KILLED = "KILLED"
    """The run has stopped in order to resume, or its rank 0 was killed."""


class TrackerEntry(NamedTuple):
    """The metrics of a step, with the Unix time of their report."""

    step: int
    time: float
    values: dict[str, float]


class Tracker(Protocol):
    """The interface of an experiment tracker."""

    def write(self, entries: Sequence[TrackerEntry]) -> None:
        """Write metrics. After an exception, a new tracker gets the same entries again."""

    def close(self, status: EndStatus) -> None:
        """Record how the run has ended, and close the tracker."""


class TrackerProcess:
    """A child process that writes the entries that it is sent to one tracker.

    Args:
        name: The tracker's name in messages.
        make: Opens the tracker for a run directory. The child imports it by name.
        folder: The run directory.

    Raises:
        OSError: The process cannot be started.
    """

    def __init__(self, name: str, make: Callable[[Path], Tracker], folder: Path):
        self._name, self._unsent = name, bytearray()
        arguments = [name, f"{make.__module__}:{make.__qualname__}", folder, *map(str, sys.path)]
        # Unlike a pipe, a socket can be shut down while forked loader workers hold it open.
        self._socket, other_end = socket.socketpair()
        self._socket.setblocking(False)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)  # The child inherits this.
        try:
            command = [sys.executable, "-P", "-c", _PROGRAM, *map(str, arguments)]
            self._process = subprocess.Popen(command, stdin=other_end.fileno())
        except OSError:
            self._socket.close()
            raise
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            other_end.close()

    def send(self, entry: TrackerEntry) -> None:
        """Send an entry without waiting. What does not fit into the socket goes with the next one.

        Raises:
            OSError: The process has ended.
        """
        self._unsent += json.dumps(entry).encode() + b"\n"
        with contextlib.suppress(BlockingIOError):
            del self._unsent[: self._socket.send(self._unsent, socket.MSG_NOSIGNAL)]

    def finish(self, deadline: float, status: EndStatus) -> None:
        """Send the remaining entries by a ``time.monotonic`` deadline, and ask the child to end."""
        self._unsent += json.dumps(status).encode() + b"\n"
        with self._socket, contextlib.suppress(OSError):  # `wait` reports it.
            self._socket.settimeout(max(0.0, deadline - time.monotonic()))
            self._socket.sendall(self._unsent, socket.MSG_NOSIGNAL)
            self._socket.shutdown(socket.SHUT_WR)

    def wait(self, deadline: float) -> None:
        """Wait for the child after `finish`, and kill it at the deadline."""
        try:
            code = self._process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            self._process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):  # It may be blocked in I/O.
                self._process.wait(1.0)
            code = -signal.SIGALRM
        if code:
            why = f"ended with exit code {code}"
            if code == -signal.SIGALRM:
                why = f"did not finish in time (raise {shutdown.TIMEOUT} to wait longer)"
            log.warning("the tracker %s %s and may lack records; %s", self._name, why, _KEPT)


def main() -> None:
    """Write the entries on stdin to the tracker that the command line names."""
    name, make, folder = sys.argv[1:4]
    del sys.argv[1:]  # W&B records the arguments.
    arrived: queue.SimpleQueue[TrackerEntry] = queue.SimpleQueue()
    has_ended, status = threading.Event(), EndStatus.KILLED

    def receive() -> None:
        nonlocal status
        with open(0, "rb", closefd=False) as lines, contextlib.suppress(OSError):
            for line in lines:
                if not line.endswith(b"\n"):  # A rank that is killed may leave half a line.
                    break
                if isinstance(message := json.loads(line), str):
                    status = EndStatus(message)
                else:
                    arrived.put(TrackerEntry(*message))
        # If the rank has been killed, nobody else limits this process.
        signal.setitimer(signal.ITIMER_REAL, max(shutdown.timeout(os.environ), 1e-3))
        has_ended.set()

    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    threading.Thread(target=receive, daemon=True).start()
    open_tracker = pkgutil.resolve_name(make)
    deliver(name, lambda: open_tracker(Path(folder)), arrived, has_ended, lambda: status)


def deliver(
    name: str,
    open_tracker: Callable[[], Tracker],
    arrived: "queue.SimpleQueue[TrackerEntry]",
    has_ended: threading.Event,
    status: Callable[[], EndStatus],
) -> None:
    """Write entries in batches until the run has ended, and keep them while the tracker fails."""
    tracker: Tracker | None = None
    entries: list[TrackerEntry] = []
    pause = FIRST_PAUSE
    is_last = False
    while not is_last:
        is_last, was_open = has_ended.is_set(), tracker is not None
        entries += [arrived.get() for _ in range(arrived.qsize())]
        try:
            if entries:
                tracker = tracker or open_tracker()
                tracker.write(entries)
            if is_last and tracker is not None:
                tracker.close(status())
        except Exception as error:  # The clients have no common type of error.
            is_last = is_last and not was_open  # A new connection gets one more attempt.
            if is_last or pause == FIRST_PAUSE:
                effect = f"may lack records; {_KEPT}" if is_last else "will be tried again"
                message = f"hpc_dl: the tracker {name} failed ({error}) and {effect}"
                print(message, file=sys.stderr, flush=True)
            tracker, pause = None, min(2 * pause, LONGEST_PAUSE)
        else:
            entries = []
            pause = FIRST_PAUSE
        has_ended.wait(pause)
