"""Deliver a Slurm job's stop requests to a rank, and tell whether its script has received one.

The supervisor writes each request to a file, and every rank then sends SIGUSR1 to itself. Slurm
would send it to all of the rank's children as well, which die of it.

A script that exits with code 0 has finished if it never saw a request, and was stopped if one of
its own handlers did. Its handlers come and go, so the signals are observed through Python's wakeup
descriptor instead.
"""

import math
import os
import signal
import socket
import time
import zlib
from contextlib import suppress
from pathlib import Path
from types import FrameType

from hpc_dl.core.processes import has_handler, peer_of
from hpc_dl.runs import start_events, start_record
from hpc_dl.runs.run_files import BY_CLOCK
from hpc_dl.runs.start_events import ASKED, BEGAN, CONTINUED, RANK, SAVED, UNHANDLED, WORKER, Event

#: Seconds between two reads of the request file in a small job.
POLL_INTERVAL = 1.0
#: The reads per second of all nodes of a large job.
READS_PER_SECOND = 250
#: Seconds for the last rank to learn of a request, once its node has read the file.
WAKE_SECONDS = 1.0
#: Names the file. The job script sets it for the steps that it does not signal.
STOP_FILE = "HPC_DL_STOP_FILE"
#: Seconds that the signal gets to arrive in other steps, before the rank signals itself.
SIGNAL_TIMEOUT = 5.0
#: Set for the programs of a submitted shell script, which inherit an ignored SIGUSR1 so that the
#: request to save does not kill those without a handler.
SHELL_IGNORES = "HPC_DL_SHELL_IGNORES_USR1"
#: The record in which these programs tell the supervisor that they have saved.
SHELL_MARKS = "HPC_DL_SHELL_MARKS"

#: Signals that a handler of this package has received in place of the script.
intercepted: set[int] = set()
#: The supervisor's signals for which this process has signaled itself, and none of its children.
delivered: set[int] = set()
#: Stop signals that arrived after the last step of a Checkpointer, which the next one must answer.
unanswered: list[int] = []
_has_saved_and_stopped = False


class DeferredSignal:
    """A signal handler that only records the signal in ``received``.

    Slurm's time-limit warning can arrive while a job is still importing libraries or is about to
    exit, and would kill it without a handler. A Checkpointer checks ``received`` when it takes over
    the signal.
    """

    def __init__(self) -> None:
        self.received = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.received = True
        if signal.getsignal(number) is self:  # Otherwise, a handler of the script has called it.
            intercepted.add(number)


def defer_signal(number: int) -> None:
    """Install a `DeferredSignal`, unless the signal is handled or ignored already."""
    if signal.getsignal(number) is signal.SIG_DFL:
        signal.signal(number, DeferredSignal())


def is_ignored_by_user(number: int) -> bool:
    """Return whether the user has chosen to ignore a signal, as with ``nohup``."""
    is_ours = number == signal.SIGUSR1 and SHELL_IGNORES in os.environ
    return signal.getsignal(number) is signal.SIG_IGN and not is_ours


def is_by_clock() -> bool:
    """Return whether only the supervisor's clock has asked this process to stop."""
    return delivered == {BY_CLOCK}


def note_final_save(is_out_of_time: bool = False) -> None:
    """Note that this rank has stopped on request, even if the script catches `Interrupted`."""
    global _has_saved_and_stopped
    _has_saved_and_stopped = True
    start_record.note(_record_of_saves(), Event(SAVED, RANK, "time" if is_out_of_time else ""))


def forget_final_save() -> None:
    """Note that training goes on, as when a shell script starts a stopped program again."""
    folder = _record_of_saves()
    if folder and start_events.final_saves(start_record.read(folder, SAVED, CONTINUED)):
        start_record.note(folder, Event(CONTINUED, RANK))


def _record_of_saves() -> Path | None:
    """Return the start's record, if this is a node's first rank and a wrapper may hide its exit."""
    is_first = os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID", "0")) == "0"
    return Path(os.environ[SHELL_MARKS]) if is_first and SHELL_MARKS in os.environ else None


def _is_closed(link: socket.socket) -> bool:
    """Return whether the peer of a silent socket closes it before the timeout."""
    try:
        link.recv(1)
    except TimeoutError:
        return False
    return True


def _due(requests: dict[int, float]) -> dict[int, float]:
    """Return the requests on which this process acts.

    The user has not asked for that of the clock, so it waits for a handler that needs it.
    """
    is_unhandled = isinstance(signal.getsignal(signal.SIGUSR1), DeferredSignal)
    if len(requests) > 1 or is_unhandled:
        return {number: when for number, when in requests.items() if number != BY_CLOCK}
    return requests


class StopRequests:
    """Watches the signals of this process, and the file in which the supervisor repeats them.

    Create it on the main thread.

    Args:
        path: The file. Each of its lines is a signal that the supervisor has received, and when.
        nodes: The number of nodes that read it.
        is_attached: Whether another program has started this rank. That may forward a signal.
    """

    def __init__(self, path: Path, nodes: int, is_attached: bool = False) -> None:
        self._path = path
        self._is_attached = is_attached
        self._interval = max(POLL_INTERVAL, nodes / READS_PER_SECOND)
        may_be_signaled = is_attached or STOP_FILE not in os.environ
        self._margin = SIGNAL_TIMEOUT if may_be_signaled else WAKE_SECONDS
        job = os.environ.get("SLURM_JOB_ID", "")
        self._address = f"\0hpc-dl-stop-{job}-{zlib.crc32(os.fsencode(path))}"
        self._speaks_for_job = False
        self._link: socket.socket | None = None
        self._received: dict[int, float] = {}
        """The Unix time at which each signal was last noticed."""
        self.may_have_missed_signals = False
        """Whether `has_reached_script` has found the wakeup descriptor replaced."""
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        if (found := signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)) != -1:
            signal.set_wakeup_fd(found)  # The script's event loop needs its own.
        os.register_at_fork(after_in_child=self._leave)

    def deliver(self, speaks_for_job: bool = False) -> None:
        """Wait for a request, and send SIGUSR1 to this process, unless it has received one.

        Args:
            speaks_for_job: Whether to record whether the script has a handler.
        """
        self._speaks_for_job = speaks_for_job
        known = self._wait({})
        while not (requests := _due(known)):
            time.sleep(POLL_INTERVAL)
            known = self._wait(known)
        # All ranks act at the same time, because a script's handler may call a collective.
        delay = self._interval + self._margin
        time.sleep(min(delay, max(0.0, min(requests.values()) + delay - time.time())))
        # An earlier signal had another purpose, such as a stack dump.
        noticed = self._read_signals().get(signal.SIGUSR1, -math.inf)
        has_arrived = noticed > min(requests.values()) - SIGNAL_TIMEOUT
        if speaks_for_job:
            handler = signal.getsignal(signal.SIGUSR1)
            self._note_handler(callable(handler) and not isinstance(handler, DeferredSignal))
        if has_handler(os.getpid(), signal.SIGUSR1) and not has_arrived:
            delivered.update(requests)
            os.kill(os.getpid(), signal.SIGUSR1)

    def _note_handler(self, is_handled: bool) -> None:
        """Tell the supervisor and ``hpc-dl cancel`` whether a save is to be expected."""
        folder = self._path.parent
        by = RANK if self._is_attached else WORKER
        # A wrapper may have taken the request for its rank, or a launcher leave it to its ranks.
        by_others = (ASKED, "") if self._is_attached else (BEGAN, RANK)
        if is_handled:
            is_shell = SHELL_IGNORES in os.environ and not self._is_attached
            start_record.note(folder, Event(ASKED, by, "relay" if is_shell else ""))
        elif not start_record.has(folder, *by_others):
            start_record.note(folder, Event(UNHANDLED, by))

    def _wait(self, known: dict[int, float]) -> dict[int, float]:
        """Return the requests once they differ from ``known`` or are due, or the reader has exited.

        The rank that holds the node's socket polls the file, and closes the socket to wake the
        others. A rank that cannot use the socket polls by itself.
        """
        address = f"{self._address}-{len(known)}"
        try:
            with suppress(OSError):
                link = socket.socket(socket.AF_UNIX)
                self._link = link
                link.settimeout(POLL_INTERVAL)
                if link.connect_ex(address):
                    link.bind(address)
                    link.listen(1024)
                else:
                    peer_of(link)
                    with suppress(ConnectionError):
                        while not (_is_closed(link) or _due(known)):
                            self._read_signals()
                    return self._read_requests()
            # Spread the reads of a large job, without drawing from the script's generator.
            time.sleep(self._interval * os.urandom(1)[0] / 256)
            while (requests := self._read_requests()) == known and not _due(known):
                self._read_signals()  # A script's timer signals would otherwise fill the pipe.
                time.sleep(self._interval)
            return requests
        finally:
            self._close_link()

    def _close_link(self) -> None:
        if self._link is not None:
            with suppress(OSError):  # The script has closed all descriptors.
                self._link.close()

    def _leave(self) -> None:
        """In a forked child, let go of what belongs to the rank."""
        self._stop_observing()
        self._close_link()

    def has_reached_script(self) -> bool:
        """Return whether the script has received a request. Call it once, when the script ends."""
        if _has_saved_and_stopped:
            return True
        requests = self._read_requests()
        if BY_CLOCK not in delivered:
            requests.pop(BY_CLOCK, None)
        received = set(self._read_signals())
        if not self._stop_observing():  # asyncio, for one, installs a descriptor of its own.
            self.may_have_missed_signals = True
            if requests:
                received |= {signal.SIGUSR1}
        if not requests:  # Scripts also use this signal for other purposes, such as a stack dump.
            received.discard(signal.SIGUSR1)
        # Slurm sends it to all ranks, and native code may handle it.
        if signal.SIGTERM in requests:
            received.add(signal.SIGTERM)
        if self._speaks_for_job and signal.SIGUSR1 in received - intercepted:
            self._note_handler(is_handled=True)  # Slurm's own signal may have come before ours.
        return bool((received & {signal.SIGUSR1, signal.SIGTERM}) - intercepted)

    def has_requests(self) -> bool:
        """Return whether the supervisor has asked the job to stop."""
        return bool(self._read_requests())

    def _stop_observing(self) -> bool:
        """Remove the wakeup descriptor, and return whether it was still installed."""
        found = signal.set_wakeup_fd(-1)
        if found != self._writer:
            with suppress(OSError, ValueError):
                signal.set_wakeup_fd(found)
        return found == self._writer

    def _read_signals(self) -> dict[int, float]:
        with suppress(OSError):
            self._received.update(dict.fromkeys(os.read(self._reader, 1 << 16), time.time()))
        return self._received

    def _read_requests(self) -> dict[int, float]:
        """Return the supervisor's signals with their times. Unlike stat, open revalidates NFS."""
        requests: dict[int, float] = {}
        with suppress(OSError, ValueError):
            for line in self._path.read_text().splitlines():
                number, at = line.split()
                requests.setdefault(int(number), float(at))
        return requests
