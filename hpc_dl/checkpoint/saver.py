"""Save the state of a training with the ranks that there are, and stop after a last save."""

import logging
from functools import partial
from typing import NoReturn

from hpc_dl.checkpoint.coordination import job_group
from hpc_dl.checkpoint.divergence import DivergenceMonitor, diverged_error
from hpc_dl.checkpoint.elastic import ElasticRanks
from hpc_dl.checkpoint.run_folder import RunFolder
from hpc_dl.checkpoint.save_scheduler import Interval, SaveScheduler
from hpc_dl.checkpoint.stop import Reason, StopWatcher, exit_after_save
from hpc_dl.checkpoint.tracked import TrackedObjects
from hpc_dl.checkpoint.writer import Destination, Retention, Writer
from hpc_dl.comm import Communicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import CheckpointError, HpcDlError, OptionError

log = logging.getLogger("hpc_dl.checkpoint")


class Saver:
    """The part of a `Checkpointer` that saves, also after ranks were lost."""

    def __init__(
        self, folder: RunFolder, interval: Interval, retention: Retention, background: bool
    ):
        """Prepare to save; ``_start`` opens the folder."""
        self._folder, self._interval = folder, interval
        self._retention, self._async_save = retention, background
        self._group = job_group()
        self._watcher, self._elastic = StopWatcher(), ElasticRanks.of(self._group.comm)
        self._tracked = TrackedObjects()
        self.monitor = DivergenceMonitor(self._tracked.named_parameters, self._group, [folder.root])
        """Watches the tracked parameters for NaN and infinity."""
        #: Arguments of `_step` for an epoch's last step, which waits until the next epoch begins.
        self._deferred: tuple[int, bool] | None = None
        self._closed, self._last_step = False, 0
        self.stopping = False
        """The ranks are stopping; after an error there is nothing to resume from."""

    @property
    def stop_requested(self) -> bool:
        """Whether this rank has been asked to stop. Other ranks may not know it yet.

        With an asynchronous strategy, this is the cue to synchronize and call ``step``.
        """
        is_open = self._elastic is None or self._elastic.have_opened
        seconds = self._writer.save_seconds if is_open else 0.0
        return self._watcher.reason_to_stop(seconds) is not None

    told = stop_requested  # its name in the first release

    def save(self, step: int) -> None:
        """Save now, regardless of the interval. Every rank must call this after the same step.

        With ``async_save``, it returns as soon as the state has been copied.

        Raises:
            CheckpointError: This save or the previous one failed. Raised on every rank.
        """
        self._deferred, self._last_step = None, step
        with clock.saving():
            self._follow_losses()
            self._follow_ranks()
            self._scheduler.save_begins()
            self._finish_save()
            if self._writer.background:
                self._writer.begin(step, self._tracked.state)
            else:
                self._save_now(step)

    def wait(self) -> None:
        """Block until all pending saves are complete.

        Raises:
            CheckpointError: The last save failed. Raised on every rank.
        """
        self._follow_losses()
        is_last = self._is_saving_last_step
        if self._elastic is None:
            self._writer.finish()
        elif self._elastic.is_interrupted(self._writer.finish):
            self._follow_losses()
            self._repeat_last_save(is_last)

    def _finish_save(self, ranks_changed: bool = False) -> bool:
        """Wait for the save that is being written; tell whether it was lost with a rank.

        Only an error that all present ranks get is raised: one rank alone would leave the others
        waiting. A loss is not noticed by all in the same save, and the next collective finds it.

        Args:
            ranks_changed: the folder is yet to be opened with others than those that save.

        Raises:
            CheckpointError: on all ranks: the save has failed.
        """
        ranks_changed = ranks_changed or self._writer.began_with_other_ranks
        try:
            self._writer.finish()
        except PeerFailedError:
            report = log.warning if self._group.comm.rank == 0 else log.debug
            report("a save was not complete when a rank was lost; older ones are")
            return True
        except Exception as error:
            if not ranks_changed:
                raise
            log.warning("a save has failed while the ranks changed: %s", error)
        return False

    @property
    def _is_saving_last_step(self) -> bool:
        """Whether the state is still that which is being saved, so that it can be saved again."""
        return self._writer.step_under_way == self._last_step

    def _repeat_last_save(self, is_lost: bool) -> None:
        """Save again if the last save was lost with a rank, as far as any other knows."""
        if self._elastic is not None and self._elastic.any_rank(is_lost):
            self._save_now(self._last_step)

    def _save_now(self, step: int, tidy: bool = True) -> None:
        """Save while the ranks wait; if one is lost meanwhile, the others save again."""

        def save() -> None:
            self._follow_ranks()
            self._writer.save_now(step, self._tracked.state, tidy)

        if self._elastic is None:
            save()
            return
        while self._elastic.is_interrupted(save):
            self._follow_losses()

    def _stop(self, step: int, reason: Reason, save_again: bool) -> NoReturn:
        """Save, unless this step is saved, and end the program; signals stay watched until then.

        Args:
            save_again: also if the step is saved: ranks that do not wait for each other are not all
                at ``step``, and have trained since.

        Raises:
            Interrupted: names the step that is saved, which is an older one if this save fails.
            CheckpointError: there is no checkpoint at all.
            TrainingDivergedError: the parameters are not finite.
        """
        writer, self.stopping = self._writer, True
        report = log.warning if self._ranks.rank == 0 else log.debug
        report("stopping %s: saving step %d; the same signal again ends it at once", reason, step)
        try:
            writer.finish()
        except (CheckpointError, PeerFailedError) as error:
            report("%s", error)
        if self._elastic is not None:
            writer.last_complete = self._elastic.last_saved(writer.last_complete)
            self._follow_losses()
        if save_again or writer.last_complete != step:
            try:
                self._save_now(step, tidy=False)
            except CheckpointError as error:
                if writer.last_complete is None:
                    raise
                report("%s", error)
        self._watcher.ignore_signals()
        self._close_communicator()
        self._release()
        if writer.divergence is not None:
            # Exit code 75 would restart the job from its last finite checkpoint, over and over.
            raise diverged_error(writer.divergence, self._folder.root)
        assert writer.last_complete is not None
        exit_after_save(writer.last_complete, reason, self._ranks.rank)

    def _start(self, joins: bool = False) -> None:
        """Open the folder, and watch for signals to stop.

        Args:
            joins: the other ranks have opened it before, and do so again.
        """
        try:
            destination = self._open(again=joins)
            self._writer = Writer(destination, self._retention, self._async_save, self.monitor)
        except HpcDlError:
            if self._folder.lock is not None:
                self._folder.lock.release()
            raise
        self._scheduler = SaveScheduler(self._interval, len(self._folder.hosts))
        self._watcher = StopWatcher(self._folder.deadline).__enter__()

    def _open(self, again: bool) -> Destination:
        """Open the folder with the present ranks; ``again``: others have opened it before."""
        comm, elastic = self._group.comm, self._elastic
        call = partial(self._open_with, again=again)
        destination = call(comm) if elastic is None else elastic.open(call)
        # Only now: after an error the next call must see that the folder is to be opened again.
        self._ranks = destination.ranks
        return destination

    def _open_with(self, comm: Communicator, again: bool) -> Destination:
        """Try to open the folder; ranks that have changed may be on too few nodes for copies."""
        try:
            return self._folder.open(comm)
        except OptionError as error:
            if not again and (self._elastic is None or not self._elastic.comm.view().lost):
                raise
            report = log.warning if comm.rank == 0 else log.debug
            report("the nodes that there are now keep no copies of each other's files: %s", error)
            return self._folder.open(comm, redundant=False)

    def _reopen(self) -> None:
        """Go on to save with other ranks than before."""
        self._writer.destination = self._open(again=True)
        self._scheduler.nodes = len(self._folder.hosts)

    def _follow_losses(self) -> tuple[bool, bool]:
        """Open the folder again if the job has other ranks than at the last call.

        Returns:
            Whether this rank opens it for the first time, and whether the ranks have changed.
        """
        if self._is_joining:
            raise CheckpointError(
                "this rank has joined a running job, and does not have its state yet; call "
                "restore() before the first step"
            )
        if self._elastic is None:
            changed = self._ranks.size != self._group.comm.size
        elif not self._elastic.have_opened:  # ``hvd.elastic.run`` has taken this rank in.
            self._start(joins=True)
            self._repeat_last_save(False)
            return True, True
        else:
            changed = self._elastic.have_changed
        if changed:
            is_last = self._is_saving_last_step
            is_lost = self._finish_save(ranks_changed=True)
            self._reopen()
            self._repeat_last_save(is_last and is_lost)
        return False, changed

    def _follow_ranks(self) -> None:
        """Let the present ranks have all parts of the state, before they save it."""
        if self._elastic is not None:
            self._tracked.follow_ranks()

    @property
    def _is_joining(self) -> bool:
        return self._elastic is not None and self._elastic.comm.is_joining

    def _close_communicator(self) -> None:
        """Close the communicator of the writers, and wait until all ranks have.

        The first rank that leaves the program may end MPI for all, as Horovod does.
        """
        self._ranks.close()
        if self._ranks.size > 1:
            self._group.comm.barrier()

    def _release(self) -> None:
        """Release the folder without the other ranks."""
        self._closed = True
        lock = self._folder.lock
        if lock is not None and not self._writer.busy:  # else at the end of the process
            lock.release()
