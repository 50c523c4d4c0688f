"""The end of checkpointing: the final save, closing the communicator, and releasing the lock."""

import logging
from typing import NoReturn

from hpc_dl.checkpoint.divergence.detection import DivergenceMonitor, diverged_error
from hpc_dl.checkpoint.divergence.unsaved_state import UnsavedHistory
from hpc_dl.checkpoint.saving import unclosed
from hpc_dl.checkpoint.saving.save_session import SaveSession
from hpc_dl.checkpoint.scheduling.stop import Reason, exit_after_save
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.errors import CheckpointError
from hpc_dl.observe.write_queue import write_queue
from hpc_dl.world import CallSignature

log = logging.getLogger("hpc_dl.checkpoint")


class Shutdown:
    """Ends a session. All methods except `release` and `leave` are collective.

    Args:
        session: The session to end.
        monitor: Its hooks are removed at the end.
        unsaved: Its copies are freed at the end.
    """

    def __init__(self, session: SaveSession, monitor: DivergenceMonitor, unsaved: UnsavedHistory):
        self._session = session
        self._monitor = monitor
        self._unsaved = unsaved
        self.stopping = False
        """Whether the ranks have begun to stop, after which training cannot continue."""
        self.is_closed = False
        """Whether `release` has been called."""

    def save_and_exit(self, step: int, reason: Reason, save_again: bool) -> NoReturn:
        """Save unless this step is saved, then exit. Signals are handled until the exit.

        Args:
            step: The number of completed steps.
            reason: The reason on which the ranks have agreed.
            save_again: Save even if this step is saved. Under an asynchronous strategy, ranks may
                have trained past ``step``.

        Raises:
            Interrupted: Names the last saved step, which is an older one if this save fails.
            CheckpointError: There is no checkpoint at all.
            TrainingDivergedError: The parameters are not finite.
        """
        self.stopping = True
        session = self._session
        writer = self._session.writer
        report = log.warning if session.ranks.rank == 0 else log.debug
        advice = "" if session.watcher.is_in_slurm else "; repeat the signal to exit immediately"
        report("stopping %s: saving step %d%s", reason, step, advice)
        try:
            writer.finish()
        except (CheckpointError, PeerFailedError) as error:
            report("%s", error)
        if session.elastic is not None:
            writer.last_complete = session.elastic.last_saved(writer.last_complete)
            session.reopen_if_membership_changed()
        if save_again or writer.last_complete != step:
            try:
                session.save_now(step, tidy=False)
            except CheckpointError as error:
                if writer.last_complete is None:
                    raise
                report("%s", error)
        session.watcher.ignore_signals()
        self.close_communicator()
        self.release()
        if writer.divergence is not None:
            # Exit code 75 would restart the job from its last finite checkpoint, over and over.
            raise diverged_error(writer.divergence, session.directory.root)
        assert writer.last_complete is not None
        exit_after_save(writer.last_complete, reason, session.ranks.rank)

    def end_with(self, error: BaseException) -> NoReturn:
        """Close on all ranks, and then raise: the first rank that exits ends the others."""
        self.stopping = True
        self.close_communicator()
        self.leave(error)
        raise error

    def close_communicator(self) -> None:
        """Close the checkpoint communicator, and wait until all ranks have done so.

        The first rank to exit may finalize MPI for all, as Horovod does.
        """
        write_queue.flush()  # The first rank to exit may also end the others.
        session = self._session
        session.ranks.close()
        if session.ranks.size == 1:
            return
        if session.group.is_elastic:
            session.group.comm.barrier()
        else:  # Unlike a bare barrier, this may meet the named calls of other ranks.
            session.group.agree(CallSignature("checkpoint", "close"))

    def release(self) -> None:
        """Release the directory without involving the other ranks."""
        self.is_closed = True
        unclosed.forget(self._session)
        self._monitor.close()
        self._unsaved.clear()
        lock = self._session.directory.lock
        if lock is None:
            return
        writer = self._session.writer
        if writer.busy:  # It is released at exit, or when the script opens the directory again.
            lock.keep_while(lambda: writer.busy)
        else:
            lock.release()

    def leave(self, error: BaseException | None) -> None:
        """Release the directory, and restore the signal handlers except after `Interrupted`."""
        self.release()
        self._session.watcher.__exit__(None if error is None else type(error), error, None)
