"""The reaction to a divergence that ``on_divergence`` asks for: stopping, or rolling back."""

import logging
from collections.abc import Container
from contextlib import suppress
from functools import partial
from typing import SupportsFloat

from hpc_dl.checkpoint.divergence.detection import DivergenceMonitor, diverged_error
from hpc_dl.checkpoint.divergence.rollback import (
    Meeting,
    RollbackLog,
    RolledBack,
    may_follow_divergence,
    meet_after_error,
)
from hpc_dl.checkpoint.divergence.unsaved_state import (
    UnsavedHistory,
    UnsavedState,
    reset_sharded_models,
)
from hpc_dl.checkpoint.saving.save_session import SaveSession
from hpc_dl.checkpoint.saving.shutdown import Shutdown
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.checkpoint.store import Entry
from hpc_dl.errors import CheckpointError, Interrupted, OptionError, TrainingDivergedError
from hpc_dl.observe.divergence import Divergence

log = logging.getLogger("hpc_dl.checkpoint")


class DivergenceHandler:
    """Stops or rolls back a run that has diverged. Every rank must make the same calls.

    A rollback has two halves. `react` removes the spoiled checkpoints, records the rollback, and
    raises `RolledBack`. The restore that follows calls `restore_unsaved`, `continue_from` and
    `complete_rollback`.

    Args:
        session: The checkpoints, and the ranks that save them.
        shutdown: Ends the run if it must stop, or cannot roll back without a restart.
        tracked: The objects that a rollback resets.
        monitor: Detects a divergence, and provides the policy.
        rollbacks: Records the rollbacks, and the batches of each step.
        unsaved: The state that the latest checkpoints leave out.
    """

    def __init__(
        self,
        session: SaveSession,
        shutdown: Shutdown,
        tracked: TrackedObjects,
        monitor: DivergenceMonitor,
        rollbacks: RollbackLog,
        unsaved: UnsavedHistory,
    ):
        self._session = session
        self._shutdown = shutdown
        self._tracked = tracked
        self._monitor = monitor
        self._rollbacks = rollbacks
        self._unsaved = unsaved
        self.can_rewind = False
        """Whether a caller catches `RolledBack`, and then restores."""
        self.has_restored = False
        """Whether the script has called ``restore``, after which there is a checkpoint."""
        self.checked_step = 0
        """The last step that the monitor has seen."""
        self.offending_step: int | None = None
        """Set from a rollback until its checkpoint is loaded."""
        self._undecided_saves: set[int] = set()
        """The steps that were saved before it was known whether a jump was a spike."""
        self._checked_error: int | None = None
        """The ``id`` of the last exception, which several callers may pass to `check_error`."""

    def observe(self, step: int, loss: SupportsFloat | None) -> None:
        """Pass a completed step to the monitor, and attribute the latest batches to it."""
        if self._monitor.policy.rolls_back:
            if not self.has_restored:
                raise OptionError(
                    "on_divergence='rollback' needs a checkpoint from before the first step; train "
                    "within checkpoint.run(), or call restore() before the loop"
                )
            things = self._tracked.by_name.items()
            idle = [name for name, x in things if getattr(x, "at_epoch_end", False) is None]
            self._rollbacks.end_step(self.checked_step, step, idle)
        self.checked_step = step
        self._monitor.step(step, loss)

    def check(self, step: int, loss: SupportsFloat | None, is_final: bool) -> None:
        """Agree on a divergence now, and react to it.

        Args:
            step: The number of completed steps.
            loss: The loss of that step, unless `observe` has received it.
            is_final: Count a jump that is still undecided as a spike.
        """
        policy = self._monitor.policy
        if policy.interrupts and self._session.membership.have_opened:
            self._session.last_step = step
            if step != self.checked_step or loss is not None:
                self.observe(step, loss)
            self.react(self._monitor.agree(step, is_final))
            if policy.acts and self._session.ranks.rank == 0:
                self._rollbacks.save_levels()

    def check_before_save(self, step: int) -> None:
        """React to a divergence, or else prepare for a rollback to the checkpoint of this step."""
        if self._monitor.policy.acts:  # The save itself finds non-finite parameters, but no spike.
            self.check(step, None, is_final=False)
        self.remember_unsaved(step, is_start=False)
        if self._monitor.is_undecided:
            self._undecided_saves.add(step)

    def check_last_steps(self) -> None:
        """React to a divergence in the steps since the ranks' last exchange."""
        step = self._session.last_step
        if self._monitor.policy.acts:
            self.check(step, None, is_final=True)
        elif step and self._session.elastic is not None:  # Every rank has all parameters.
            self._monitor.report(found := self._monitor.check(step))
            if found is not None and self._monitor.policy.interrupts:
                # The ranks have not agreed on it, so this one leaves without a collective.
                raise diverged_error(found, self._session.directory.root)
        elif step:
            self.react(self._monitor.agree(step))

    def check_error(self, error: BaseException) -> None:
        """Roll back if an exception has followed a divergence; see ``Checkpointer.check_error``."""
        session = self._session
        if self._shutdown.is_closed or not session.membership.have_opened:
            return
        if not may_follow_divergence(error) or id(error) == self._checked_error:
            return
        assert isinstance(error, Exception)
        self._checked_error = id(error)
        if not (self._monitor.policy.rolls_back and self.has_restored):
            if (found := self._monitor.suspicion) is not None:
                error.add_note(f"Training had diverged before this error: {found}")
            return

        def barrier() -> None:
            with suppress(CheckpointError):
                session.finish_save()
            session.ranks.run_and_reduce("meeting after an error", lambda: None)

        session.last_step = step = self._rollbacks.interrupt(self.checked_step)
        is_suspect, is_concurrent = self._monitor.suspicion is not None, session.ranks.concurrent
        met = meet_after_error(error, is_suspect, session.group, barrier if is_concurrent else None)
        if met is Meeting.TIMED_OUT:
            self._rollbacks.add_alone(error, step, self._last_good)
        elif (found := self._monitor.agree(step)) is not None:
            if session.ranks.rank == 0:
                log.warning("training raised %s after it had diverged", type(error).__name__)
            self._checked_error = None
            if met is Meeting.INTERRUPTED:
                self.react(found, "only some ranks have raised")
            elif not reset_sharded_models(self._tracked.objects()):
                self.react(found, "an error has interrupted a sharded model")
            else:
                self.react(found)

    def react(self, divergence: Divergence | None, obstacle: str = "") -> None:
        """Stop or roll back if the ranks have agreed on a divergence, and the policy says so.

        Args:
            divergence: The ranks' agreed finding.
            obstacle: The reason why a rollback needs a restart, if there is one.
        """
        if divergence is None or not self._monitor.policy.interrupts:
            return
        session = self._session
        session.deferred = None
        try:
            session.finish_save()  # It may be the last good one.
        except CheckpointError as error:
            log.warning("%s", error)
        if not self._monitor.policy.rolls_back:
            self._discard({step for step in self._undecided_saves if step >= divergence.step})
            self._shutdown.end_with(diverged_error(divergence, session.directory.root))
        count = len(self._rollbacks.records)
        try:
            while session.membership.is_interrupted(partial(self._record, count, divergence)):
                pass
        except TrainingDivergedError as error:
            self._shutdown.end_with(error)
        unsaved = self._unsaved_target()
        if not self.can_rewind:
            obstacle = "the loop is not inside checkpoint.run()"
        elif unsaved is not None and not unsaved.can_restore:
            obstacle = "a sharded optimizer cannot give up a parameter group"
        if not obstacle:
            self.offending_step = divergence.step
            raise RolledBack
        session.watcher.ignore_signals()
        to_step = self._rollbacks.records[-1].to_step
        message = (
            f"run the same command again to roll back to step {to_step}; it takes a restart "
            f"because {obstacle}"
        )
        if session.ranks.rank == 0:
            log.warning("%s", message)
        self._shutdown.end_with(Interrupted(message))

    def _record(self, count: int, divergence: Divergence) -> None:
        """Remove the checkpoints that include the offending step, and record the rollback."""
        session = self._session
        session.reopen_if_membership_changed()
        self._discard(range(divergence.step, session.last_step + 1), shared=False)
        last_good = partial(self._last_good, divergence.step)
        self._rollbacks.add(count, divergence, session.last_step, last_good, session.ranks)

    def _discard(self, steps: Container[int], shared: bool = True) -> None:
        """Remove the newest checkpoints of these steps from the directories of this rank."""
        store, ranks, _, level, _ = self._session.writer.destination
        if level is not None and level.nodes.leads(ranks.rank):
            level.store.discard_newest(steps)
        if shared and ranks.rank == 0:
            store.discard_newest(steps)

    def _last_good(self, offending: int) -> int:
        """Remove the shared checkpoints that include a step, and return the step of the last."""
        store = self._session.writer.destination.store
        store.discard_newest(range(offending, self._session.last_step + 1))

        def is_good(entry: Entry) -> bool:
            return entry.step < offending and entry.manifest.divergence is None

        for entry in store.entries(until=is_good):
            if is_good(entry):
                return entry.step
        raise CheckpointError(f"{store.root} has no checkpoint before step {offending}")

    # --- returning to a checkpoint --------------------------------------------------------

    def remember_unsaved(self, step: int, is_start: bool) -> None:
        """Copy what a checkpoint of this step leaves out, if the run can roll back."""
        if self._monitor.policy.rolls_back:
            self._unsaved.add(step, is_start, keep_all=self._monitor.is_undecided)

    def _unsaved_target(self) -> UnsavedState | None:
        """Return the copy for the checkpoint to which the latest rollback returns."""
        return self._unsaved.at_or_after(self._rollbacks.records[-1].to_step)

    def restore_unsaved(self) -> None:
        """During a rollback, undo the script's changes that loading a checkpoint does not undo."""
        if self.offending_step is not None and (unsaved := self._unsaved_target()) is not None:
            self._tracked.restore_unsaved(unsaved)

    def continue_from(self, step: int) -> None:
        """Continue after the state of this step has been loaded."""
        self._rollbacks.return_to_checkpoint()
        self.checked_step = step
        if step not in self._unsaved:
            self.remember_unsaved(step, is_start=True)
        if self._monitor.policy.acts:
            self._session.last_step = step

    def complete_rollback(self, done: int | None) -> None:
        """End a rollback after the checkpoint of step ``done`` was loaded, or none was found."""
        offending, self.offending_step = self.offending_step, None
        if done is None:
            raise CheckpointError(
                f"the checkpoints before step {offending} have disappeared from "
                f"{self._session.directory.root}; start the job again to train from the start"
            )
        for thing in self._tracked.objects():  # The gradients may still hold NaN.
            if hasattr(thing, "param_groups"):
                thing.zero_grad()
