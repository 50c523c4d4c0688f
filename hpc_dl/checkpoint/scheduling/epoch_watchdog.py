"""Abandon an epoch of `Checkpointer.epochs` that a stop request or the time limit cannot wait for.

The ranks agree on a stop only between epochs, so each rank abandons an epoch on its own. It saves
nothing, and leaves without a collective call, as after a failure.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn

from hpc_dl.checkpoint.saving.save_session import SaveSession
from hpc_dl.checkpoint.saving.shutdown import Shutdown
from hpc_dl.checkpoint.scheduling.stop import Reason, exit_stopped
from hpc_dl.cluster.launcher_env import SAVE_SIGNAL, find_current_deadline
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import CheckpointError, Interrupted
from hpc_dl.health.threads import start_hidden
from hpc_dl.stopping import shutdown

#: A stop waits this long for the end of the epoch. After ``scancel``, Slurm's default ``KillWait``
#: leaves 30 seconds, which must also suffice for the save.
GRACE_SECONDS = 10.0
#: A main thread that has not run its signal handler by then is blocked in native code.
_BLOCKED_SECONDS = 1.0
_POLL_SECONDS = 0.1


class EpochWatchdog:
    """Interrupts the main thread in an epoch that does not end in time.

    Args:
        session: Provides the stop signals, the time limit and the pending save.
        closing: Releases the directory.
    """

    def __init__(self, session: SaveSession, closing: Shutdown):
        self._session = session
        self._closing = closing
        self._ended = threading.Event()
        """Is set when the epoch has ended, or the main thread has begun to abandon it."""
        self._epoch = 0
        self._began = 0.0
        self._has_finished_epoch = False
        self._reason: Reason | None = None
        """Why the epoch is to be abandoned, once that is due."""
        self._error: BaseException | None = None

    @contextmanager
    def watching(self, epoch: int) -> Iterator[None]:
        """Watch the enclosed epoch.

        Raises:
            Interrupted: The epoch was abandoned. It is raised wherever the main thread is.
            CheckpointError: The time limit has come before this start has finished any epoch.
        """
        self._epoch = epoch
        self._began = time.monotonic()
        self._reason = None
        self._ended = ended = threading.Event()
        # Only the main thread can be interrupted.
        if threading.current_thread() is threading.main_thread():
            self._session.watcher.on_wakeup = self._on_wakeup
            start_hidden(lambda: self._watch(ended))
        try:
            yield
        finally:
            self.cancel()
        if self._error is not None:  # The script has caught it, so the epoch may be incomplete.
            raise self._error
        self._has_finished_epoch = True

    def cancel(self) -> None:
        """Stop watching, even if the script has kept the iterator of a loop that it has left."""
        self._ended.set()
        self._session.watcher.on_wakeup = None

    def _watch(self, ended: threading.Event) -> None:
        session = self._session
        requested_at = None
        while not ended.wait(_POLL_SECONDS):
            reason = self._urgent_request()
            if reason is not None and requested_at is None:
                requested_at = time.monotonic()
            if requested_at is None or time.monotonic() - requested_at < GRACE_SECONDS:
                reason = Reason.TIME if self._is_out_of_time() else None
            # A save in the background needs every rank.
            if reason is not None and not session.writer.busy and not ended.is_set():
                self._reason = reason
                signal.pthread_kill(threading.main_thread().ident or 0, SAVE_SIGNAL)
                if session.ranks.size > 1 and not ended.wait(_BLOCKED_SECONDS):
                    self._exit_blocked_rank(reason)
                return

    @property
    def _has_made_progress(self) -> bool:
        return self._has_finished_epoch or bool(clock.saves)  # An earlier stage may have saved.

    def _urgent_request(self) -> Reason | None:
        """Return the stop signal, unless it only announces the time limit."""
        watcher = self._session.watcher
        reason = watcher.signal_received()
        # Slurm's warning is SIGUSR1. If it cut the first epoch short, so would that of every start.
        is_late = watcher.time_left() < time.monotonic() - self._began
        is_warning = reason is Reason.SIGUSR1 and is_late and not self._has_made_progress
        return None if is_warning or reason is Reason.TIME else reason

    def _is_out_of_time(self) -> bool:
        watcher = self._session.watcher
        if watcher.time_left() <= 0 and watcher.is_in_slurm:
            # The limit may have been extended. Only rank 0 asks, and its exit ends the others.
            if self._session.ranks.rank != 0:
                return False
            watcher.deadline = find_current_deadline(time.time()) or watcher.deadline
        return watcher.time_left() <= 0

    def _on_wakeup(self) -> None:
        """Raise in the main thread if the epoch is to be abandoned."""
        if self._reason is None or self._ended.is_set():
            return
        self._ended.set()
        self._session.watcher.ignore_signals()
        self._closing.stopping = True
        self._closing.release()
        try:
            self._raise(self._reason)
        except (Interrupted, CheckpointError) as error:
            self._error = error
            if self._session.ranks.size > 1:
                shutdown.begin_after_failure(_exit_code(error), abort_mpi=False)
                shutdown.set_exit_code(_exit_code(error))  # The launcher then ends the others.
                # Ranks that wait for this one in a collective would fail on the lost connection.
                time.sleep(2 * _BLOCKED_SECONDS)
            raise

    def _exit_blocked_rank(self, reason: Reason) -> NoReturn:
        """End a process whose main thread may be waiting for a rank that has left the epoch."""
        try:
            self._raise(reason)
        except (Interrupted, CheckpointError) as error:
            with suppress(Exception):  # Nothing may prevent the exit.
                if isinstance(error, CheckpointError):
                    print(f"{type(error).__name__}: {error}", file=sys.stderr)
                if (lock := self._session.directory.lock) is not None:
                    lock.release()
            shutdown.flush_output()
            os._exit(_exit_code(error))

    def _raise(self, reason: Reason) -> NoReturn:
        if reason is Reason.TIME and not self._has_made_progress:
            raise CheckpointError(
                f"the time limit has come {time.monotonic() - self._began:.0f} s into epoch "
                f"{self._epoch}, the first of this start. checkpoint.epochs() saves only between "
                "epochs, so another start would get no further. Raise the time limit, or save "
                "within epochs: track an hvd.DataLoader, loop over loader.epochs(), and call "
                "checkpoint.step() after each update"
            )
        exit_stopped(f"abandoned epoch {self._epoch}", reason, self._session.ranks.rank)


def _exit_code(error: BaseException) -> int:
    return os.EX_TEMPFAIL if isinstance(error, Interrupted) else 1
