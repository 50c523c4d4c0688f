"""Deliver a Slurm job's stop requests to a rank, and tell whether its script has received one.

A script that exits with code 0 has finished if it never saw a request, and was stopped if one of
its own handlers did. Its handlers come and go, so the signals are observed through Python's wakeup
descriptor instead.
"""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from types import FrameType

#: Seconds between two reads of the request file in a small job, and the reads per second of all
#: ranks of a large one.
POLL_INTERVAL, READS_PER_SECOND = 2.0, 250
#: Seconds that Slurm's own signal gets to arrive, before the rank signals itself.
SIGNAL_TIMEOUT = 5.0
#: Set for the programs of a submitted shell script, which inherit an ignored SIGUSR1 so that the
#: request to save does not kill those without a handler.
SHELL_IGNORES = "HPC_DL_SHELL_IGNORES_USR1"

#: Signals that a handler of this package has received in place of the script.
intercepted: set[int] = set()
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


def note_final_save() -> None:
    """Note that this rank has stopped on request, even if the script catches `Interrupted`."""
    global _has_saved_and_stopped
    _has_saved_and_stopped = True


class StopRequests:
    """Watches the signals of this process, and the file in which the supervisor repeats them.

    Create it on the main thread.

    Args:
        path: The file. Each of its lines is a signal that the supervisor has received, and when.
        size: The number of ranks that read it.
    """

    def __init__(self, path: Path, size: int) -> None:
        self._path, self._interval = path, max(POLL_INTERVAL, size / READS_PER_SECOND)
        self._received: set[int] = set()
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        os.register_at_fork(after_in_child=self._stop_observing)

    def deliver(self) -> None:
        """Wait for a request, and send SIGUSR1 if a container runtime has swallowed Slurm's."""
        # Spread the reads of a large job, without drawing from the script's generator.
        time.sleep(self._interval * os.urandom(1)[0] / 256)
        while not (requests := self._read_requests()):
            self._read_signals()  # A script's timer signals would otherwise fill the pipe.
            time.sleep(self._interval)
        # All ranks act at the same time, because a script's handler may call a collective.
        delay = self._interval + SIGNAL_TIMEOUT
        time.sleep(min(delay, max(0.0, min(requests.values()) + delay - time.time())))
        is_handled = callable(signal.getsignal(signal.SIGUSR1))
        if is_handled and signal.SIGUSR1 not in self._read_signals():
            os.kill(os.getpid(), signal.SIGUSR1)

    def has_reached_script(self) -> bool:
        """Return whether the script has received a request. Call it once, when the script ends."""
        if _has_saved_and_stopped:
            return True
        requests, received = self._read_requests(), set(self._read_signals())
        if not self._stop_observing():  # asyncio, for one, installs a descriptor of its own.
            received |= {signal.SIGUSR1} if requests else set()
        if not requests:  # Scripts also use this signal for other purposes, such as a stack dump.
            received.discard(signal.SIGUSR1)
        if (
            signal.SIGTERM in requests
        ):  # Slurm sends it to all ranks, and native code may handle it.
            received.add(signal.SIGTERM)
        return bool((received & {signal.SIGUSR1, signal.SIGTERM}) - intercepted)

    def _stop_observing(self) -> bool:
        """Remove the wakeup descriptor, and return whether it was still installed."""
        found = signal.set_wakeup_fd(-1)
        if found != self._writer:
            with suppress(OSError, ValueError):
                signal.set_wakeup_fd(found)
        return found == self._writer

    def _read_signals(self) -> set[int]:
        with suppress(OSError):
            self._received.update(os.read(self._reader, 1 << 16))
        return self._received

    def _read_requests(self) -> dict[int, float]:
        """Return the supervisor's signals with their times. Unlike stat, open revalidates NFS."""
        requests: dict[int, float] = {}
        with suppress(OSError, ValueError):
            for line in self._path.read_text().splitlines():
                number, at = line.split()
                requests.setdefault(int(number), float(at))
        return requests
