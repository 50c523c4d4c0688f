"""`Checkpointer`: periodic checkpoints, graceful stops, and resuming from the latest checkpoint."""

import json
import logging
import operator
import os
import socket
import time
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn, Self, TypeVar

from hpc_dl.checkpoint.coordination import job_group, ranks_of
from hpc_dl.checkpoint.divergence import (
    MAX_ROLLBACKS,
    SPIKE_FACTOR,
    DivergenceMonitor,
    DivergencePolicy,
    diverged_error,
)
from hpc_dl.checkpoint.format.manifest import facts
from hpc_dl.checkpoint.lock import Lock
from hpc_dl.checkpoint.membership import ElasticRanks, FixedRanks, FollowsMembers
from hpc_dl.checkpoint.model_metadata import (
    MODELS_KEY,
    PARAMETERS_KEY,
    describe_models,
    describe_parameters,
)
from hpc_dl.checkpoint.node_local.nodes import open_level
from hpc_dl.checkpoint.ownership import check_owner, own_directory, owner_facts
from hpc_dl.checkpoint.planner import Planner
from hpc_dl.checkpoint.restore import restore
from hpc_dl.checkpoint.rollback import (
    Meeting,
    RollbackLog,
    RolledBack,
    may_follow_divergence,
    meet_after_error,
)
from hpc_dl.checkpoint.save import Destination, Retention
from hpc_dl.checkpoint.save_scheduler import (
    NODE_FAILURE_SECONDS,
    Interval,
    RankStatus,
    SaveScheduler,
)
from hpc_dl.checkpoint.state_transfer import StateReceiver, send_state
from hpc_dl.checkpoint.stop import Reason, StopWatcher, exit_after_save
from hpc_dl.checkpoint.store import Store
from hpc_dl.checkpoint.tracked import TrackedObjects, known_to_some_rank
from hpc_dl.checkpoint.unsaved_state import UnsavedState, reset_sharded_models
from hpc_dl.checkpoint.writer import Writer
from hpc_dl.comm import Communicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.protocol import FaultTolerant
from hpc_dl.core.arrays.gpus import refuse_capture
from hpc_dl.core.launcher_env import find_deadline, scheduled_job
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import (
    CheckpointError,
    HpcDlError,
    Interrupted,
    OptionError,
    TooFewRanksError,
    TrainingDivergedError,
)
from hpc_dl.observe.divergence import Divergence, Rollback
from hpc_dl.world import current, is_initialized
from hpc_dl.world.elastic import has_elastic_functions

log = logging.getLogger("hpc_dl.checkpoint")


T = TypeVar("T")
#: The number of recent checkpoints whose `UnsavedState` is kept.
_UNSAVED_STATES = 3


class Checkpointer:
    """Saves checkpoints during training, and resumes from the newest intact one.

    All methods are collective: every rank must make the same calls. Without ``hvd.init()`` there is
    a single rank. After a stop signal, or shortly before the job's time limit, ``step`` saves a
    checkpoint and exits with code 75.

    In an elastic job, ``step`` also admits new ranks and releases leaving ones. A new rank waits
    for its admission, and receives the tracked state from the others. Within ``hvd.elastic.run``,
    that decorator changes the membership instead.

    If parameters or buffers stop being finite, the log names the step and the rank where it began.
    Later checkpoints are marked as diverged: they never displace finite ones, and ``restore`` skips
    them. With ``on_divergence``, the run stops or rolls back instead; see `run`.

    >>> checkpoint = Checkpointer("run/checkpoints")  # doctest: +SKIP
    >>> checkpoint.track(model=model, optimizer=optimizer)  # doctest: +SKIP
    >>> for step in range(checkpoint.restore() or 0, steps):  # doctest: +SKIP
    ...     train_a_step()
    ...     checkpoint.step(step + 1)
    >>> checkpoint.close()  # doctest: +SKIP
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        keep: int | None = 3,
        every_steps: int | None = None,
        every_seconds: float | None = None,
        overhead: float = 0.035,
        async_save: bool = True,
        node_local: str | os.PathLike[str] | None = None,
        redundancy: str | None = None,
        node_failure_seconds: float = NODE_FAILURE_SECONDS,
        keep_every: int | None = None,
        on_divergence: str = "warn",
        max_rollbacks: int = MAX_ROLLBACKS,
        spike_factor: float | None = SPIKE_FACTOR,
    ):
        """Open the checkpoint directory of a run.

        Args:
            directory: A directory that all ranks can access. It is created if necessary, and must
                not be in use by another job, or hold the checkpoints of a run with another
                command, unless ``HPC_DL_CONTINUE_FROM`` names that run. If several tasks of a sweep
                name the same directory, all but the first get a subdirectory of it.
            keep: The number of checkpointed steps with finite parameters to keep, or None for all.
            every_steps: Save at every multiple of this many steps.
            every_seconds: Save this many seconds after the previous save.
            overhead: The largest fraction of the time to spend on saving. It applies if neither
                interval is given, in which case the interval follows from the failure rate and the
                measured cost of a save.
            async_save: Write a copy of the state in the background while training continues.
            node_local: A directory on each node's local disk, or in /dev/shm. Checkpoints are
                written there first and then copied to ``directory``. A restart uses the newest one
                from either place.
            redundancy: How node-local checkpoints survive the loss of nodes: ``"partner"``,
                ``"xor:set=8"`` (one node per set) or ``"rs:k=2,set=8"`` (k nodes per set).
            node_failure_seconds: The mean time between failures of a single node.
            keep_every: Never delete checkpoints at multiples of this many steps.
            on_divergence: The reaction to non-finite parameters, a non-finite loss, or a spike:
                ``"warn"``; ``"stop"``, which raises ``TrainingDivergedError``; or ``"rollback"``,
                which returns to the last checkpoint before that step and skips its batches.
            max_rollbacks: Stop instead after this many rollbacks, counted over all restarts.
            spike_factor: A loss is a spike if it is this many times the largest of the last 100
                steps, is above the run's initial loss, and does not last. None disables spike
                detection.

        Raises:
            OptionError: A number is out of range, or the redundancy is unknown or needs more nodes.
            MissingComponentError: ``redundancy`` needs a library that is not installed.
            CheckpointError: The directory is not writable, is in use, or belongs to another run.
                Raised on every rank.
        """
        for name, value in (("keep", keep), ("keep_every", keep_every)):
            if value is not None and value < 1:
                raise OptionError(f"{name}={value}: must be at least 1, or None")
        self.policy = DivergencePolicy(on_divergence, max_rollbacks, spike_factor)
        """The reaction to a divergence."""
        if self.policy.rolls_back and keep == 1:
            keep = 2  # A save may precede the report of its step's loss.
        self._interval = Interval(every_steps, every_seconds, overhead, node_failure_seconds)
        self._retention, self._async_save = Retention(keep, keep_every), async_save
        self._group = job_group()
        self._membership = ElasticRanks.of(self._group.comm) or FixedRanks(self._group)
        root = Path(directory)
        if self.elastic is None:  # A sweep is never elastic.
            root = own_directory(root, self._group.comm)
        self._folder = CheckpointDirectory(root, node_local, redundancy)
        self._watcher, self._tracked = StopWatcher(), TrackedObjects()
        self.monitor = DivergenceMonitor(
            self._tracked.named_parameters,
            self._group,
            [self._folder.root],
            self.policy,
            self._tracked.objects,
            self._tracked.buffer_slots,
            self._tracked.sync,
        )
        """Watches the tracked parameters, their gradients and the losses."""
        self._rollbacks = RollbackLog(self._folder.root, self.monitor)
        self.skip_list = self._rollbacks.skip_list
        """The batches that rollbacks have blamed, for callbacks that feed the data."""
        self.can_rewind = False
        """Whether `run` or a callback catches `RolledBack`, and then calls `restore`."""
        self.saves_start = self.policy.rolls_back
        """Whether `restore` saves step 0 of a new run, rather than a callback."""
        self.holds_saves = False
        """Whether a callback saves at points of its own, instead of at the interval."""
        self._has_restored = False
        self._checked_step = 0
        """The last step that the monitor has seen."""
        self._offending_step: int | None = None
        """Set from a rollback until its checkpoint is loaded."""
        self._unsaved: dict[int, UnsavedState] = {}
        """The state that the latest checkpoints leave out, by step."""
        self._undecided_saves: set[int] = set()
        """The steps that were saved before it was known whether a jump was a spike."""
        self._checked_error: int | None = None
        self._strategy_steps = current().strategy_steps if is_initialized() else 0
        """The world's count of steps under a strategy, as of the last exchange."""
        #: Arguments of `_step` for an epoch's last step, which waits until the next epoch begins.
        self._deferred: tuple[int, bool] | None = None
        self._closed, self._last_step = False, 0
        self.stopping = False
        """Whether the ranks have begun to stop, after which training cannot continue."""
        self.keeps_ranks = False
        """Whether a callback, rather than `step`, calls `change_ranks`."""
        self.unfinished = ""
        """A description of training that a callback cut short and the script has not resumed."""
        if not self._membership.is_new:
            self._start()

    def track(self, **things: object) -> Self:
        """Register objects to save. This may be called more than once.

        The global RNG states of Python, NumPy, the frameworks and the accelerator are always saved.

        Args:
            **things: The objects, by name: torch modules, optimizers and LR schedulers, Keras 3
                models and optimizers, random number generators, anything with ``state_dict`` and
                ``load_state_dict``, and dicts or lists of these. Keep plain values, such as the
                best loss, in a dict or a list: ``restore`` updates it in place, like a tensor.

        Raises:
            CheckpointError: An object has no state that can be saved.
            OptionError: A name is already in use.
            UnsupportedError: An object is sharded in a way that an elastic job cannot recover.
        """
        self._tracked.add(things)
        self._folder.models.update(describe_models(things))
        for name, part in self._tracked.modules().items():
            self._folder.parameters[name] = describe_parameters(part)
        self.monitor.reset(self._last_step)
        self._membership.track(self._tracked, things.values())
        for name, thing in things.items() if self.policy.rolls_back else ():
            if hasattr(thing, "use_skip_list"):
                thing.use_skip_list(self.skip_list, name)
        return self

    @property
    def divergence(self) -> Divergence | None:
        """When the parameters stopped being finite, or None while they are finite.

        ``step`` updates it about once per second, on all ranks after the same step.
        """
        return self.monitor.agreed

    @property
    def rollbacks(self) -> list[Rollback]:
        """The run's rollbacks, including those of earlier starts.

        Their sample indices are only in ``rollbacks.jsonl``, in the checkpoint directory.
        """
        return list(self._rollbacks.records)

    @property
    def stop_requested(self) -> bool:
        """Whether this rank has been asked to stop. Other ranks may not know it yet.

        With an asynchronous strategy, this is the cue to synchronize and call ``step``.
        """
        seconds = self._writer.save_seconds if self._membership.have_opened else 0.0
        return self._watcher.reason_to_stop(seconds) is not None

    told = stop_requested  # its name in the first release

    # --- after each step ------------------------------------------------------------------

    def step(
        self, step: int, synchronised: bool = False, meeting: bool = False, loss: Any = None
    ) -> None:
        """Report a completed training step. Every rank must call this after each step.

        About once per second, the ranks agree on whether to save or stop. If a ``ShardedSampler``
        is tracked and the loop runs over its ``count``, the decision after an epoch's last step is
        deferred until the next epoch starts, so that the checkpoint includes what the script does
        between epochs.

        Under a strategy such as local SGD, the ranks agree in the background, so that none waits
        for another within a round. They then notice a stop within about four seconds or two steps.

        Args:
            step: The number of completed steps, across all epochs.
            synchronised: For asynchronous strategies: the ranks have synchronized for this call, so
                they decide now. Between such calls, each rank should check ``stop_requested``.
            meeting: Alias of ``synchronised``.
            loss: This rank's loss in the step, to detect spikes. Pass the tensor itself: it is read
                later, without waiting for the device.

        Raises:
            Interrupted: The ranks have saved and must stop. Python exits with code 75.
            TrainingDivergedError: Training has diverged, and the ranks must stop or have been
                told to by ``on_divergence``.
            CheckpointError: A save failed; training can continue. Raised on every rank.
            MismatchError: The ranks are at different steps. Raised on every rank.
            UnsupportedError: Another rank has taken fewer steps, and finishes its strategy.
        """
        refuse_capture("Checkpointer.step()")
        with clock.saving():
            self._end_step(step, synchronised or meeting, loss)

    def _end_step(self, step: int, synchronised: bool, loss: Any) -> None:
        self._folder.check_writable()
        if synchronised and self.policy.rolls_back:
            raise OptionError(
                "on_divergence='rollback' is not supported with an asynchronous strategy, whose "
                "steps cannot be repeated; use 'stop'"
            )
        self._deferred, self._last_step = None, step
        self._observe(step, loss)
        # Before the sampler is asked: its epoch continues if a rank fails in the last step.
        self._membership.end_step(self._tracked.by_name.values(), step)
        tracked: Iterable[Any] = self._tracked.by_name.values()
        loops = [thing for thing in tracked if getattr(thing, "at_epoch_end", None) is not None]
        if loops and all(loop.at_epoch_end for loop in loops):
            self._deferred = step, synchronised
            for loop in loops:
                loop.defer(self._step_deferred)
        else:
            self._step(step, synchronised)

    def _step_deferred(self) -> None:
        """Run the part of ``step`` that was deferred past the end of an epoch."""
        deferred, self._deferred = self._deferred, None
        if deferred is not None:
            with clock.saving():
                self._step(*deferred)

    def _step(self, step: int, synchronised: bool) -> None:
        is_new, is_changed = self._reopen_if_membership_changed()
        if not self._membership.changes_here:
            current().state_saver = self
            if is_changed:
                count = self._scheduler.start if is_new else self._scheduler.follow_ranks
                count(step - 1)  # All ranks exchange their status after this step.
        writer, scheduler = self._writer, self._scheduler
        if writer.last_complete is not None and step < writer.last_complete:
            # After a step back, or on more ranks, this step has not been saved.
            writer.last_complete = None
        if scheduler.end_step(step, writer.busy, synchronised):
            self._exchange(step, synchronised)
        if not self.keeps_ranks:
            self._change_ranks_if_due(step)
        scheduler.begin_step()

    def _exchange(self, step: int, synchronised: bool) -> None:
        """Agree with the other ranks on whether to save or stop, and do so."""
        scheduler = self._scheduler
        # The background thread of a job that may lose ranks would have to recover from that.
        may_lag = not (synchronised or self._tolerates_faults)
        steps = current().strategy_steps if is_initialized() else 0
        is_local, self._strategy_steps = may_lag and steps > self._strategy_steps, steps
        earlier = scheduler.collect()
        if earlier is not None and not synchronised and self._is_uneventful(earlier[0]):
            agreed = earlier[0]
            scheduler.schedule(*earlier)
            self.monitor.update(agreed.health, step)
        else:
            start, status = time.monotonic(), self._status(synchronised, is_local)
            if earlier is not None and earlier[0].save:  # That exchange has taken the request.
                status = status._replace(save=True)
            agreed = status.agree(self._group)
            self._act(agreed, scheduler.schedule(agreed, time.monotonic() - start), synchronised)
        if agreed.is_local:
            scheduler.exchange_in_background(self._status(synchronised, is_local), self._group)

    @property
    def _tolerates_faults(self) -> bool:
        return self.elastic is not None or isinstance(self._group.comm, FaultTolerant)

    def _status(self, synchronised: bool, is_local: bool) -> RankStatus:
        """Return this rank's contribution to an exchange."""
        writer, scheduler = self._writer, self._scheduler
        # What the next exchange in the background finds is read only at the one after it.
        next_check = 0.0 if synchronised else scheduler.longest_gap * (2 if is_local else 1)
        reason = self._watcher.reason_to_stop(writer.save_seconds, next_check) or 0
        status = scheduler.status(
            reason, writer.failed, writer.stall_seconds, writer.write_seconds, self.monitor.health
        )
        return status._replace(save=self._watcher.take_save_request(), is_local=is_local)

    def _is_uneventful(self, agreed: RankStatus) -> bool:
        """Return whether an exchange in the background leaves nothing to do. Equal on all ranks."""
        is_due = self._scheduler.is_due(agreed) and not self.holds_saves
        has_diverged = agreed.health or self.monitor.agreed is not None
        return not (is_due or has_diverged or agreed.reason or agreed.failed or agreed.save)

    def _act(self, agreed: RankStatus, is_due: bool, synchronised: bool) -> None:
        """Stop, roll back or save, as the ranks have just agreed."""
        step = agreed.step
        if not synchronised:  # Otherwise `stop_requested` may have cut the epoch short.
            agreed = agreed.confirm_deadline(self._watcher, self._group)
        self.monitor.update(agreed.health, step)
        self._reopen_if_membership_changed()
        self._react(self.monitor.agreed)
        if agreed.stop:
            self._stop(step, agreed.stop, save_again=synchronised)
        if agreed.failed:
            self._finish_save()
        if agreed.save:  # A background save would need memory for its snapshot.
            self._check_before_save(step)
            self._scheduler.save_begins()
            self._finish_save()
            start = time.monotonic()
            self._save_now(step)
            self._watcher.postpone_save_requests(time.monotonic() - start)
        elif is_due and not self.holds_saves:
            self.save(step)
        else:
            self._writer.reserve(self._tracked.state)

    # --- divergence -----------------------------------------------------------------------

    def run(self, train: Callable[[int], T]) -> T:
        """Restore and call ``train(step)``; after each rollback, call it again.

        ``train`` receives the number of completed steps, and must continue from there as it would
        after a restart. Without this method, a rollback ends the process with code 75, and takes
        effect at the next start.

        A rollback also undoes what the script has changed in the tracked torch modules and
        optimizers since the checkpoint, such as ``requires_grad`` and added parameter groups. If
        ``train`` raises after a divergence, the run rolls back too.

        >>> def train(done):
        ...     for step in range(done + 1, steps + 1):
        ...         if not checkpoint.skips(step):
        ...             checkpoint.step(step, loss=train_a_step(step))
        >>> checkpoint.run(train)  # doctest: +SKIP

        Returns:
            The result of ``train``.

        Raises:
            TrainingDivergedError: There have been ``max_rollbacks`` rollbacks already.
        """
        step = self._checked_step if self._has_restored else self.restore()
        self.remember_unsaved(step or 0)
        self.can_rewind = True
        try:
            while True:
                with suppress(RolledBack):
                    try:
                        result = train(step or 0)
                    except Exception as error:
                        self.check_error(error)
                        raise
                    if not self._closed:
                        self.check(self._last_step)
                    return result
                step = self.restore()
        finally:
            self.can_rewind = False

    def skips(self, step: int) -> bool:
        """Return whether a rollback has blamed the batch of a step, so that the loop must skip it.

        A loop over ``count`` of a tracked ``ShardedSampler`` need not ask. Other loops fetch the
        batch and count the step as usual, but do not train on it.

        Args:
            step: The number that `step` would receive after this step.
        """
        return self._rollbacks.skips(step)

    def check(self, step: int, loss: Any = None) -> None:
        """Apply ``on_divergence`` now instead of within a second, waiting for the device.

        Call it before you export the weights. A jump in the last three steps counts as a spike,
        although later steps might have shown it to be a change of level.

        Args:
            step: The number of completed steps.
            loss: The loss of that step, unless `step` has received it.
        """
        self._check(step, loss, is_final=True)

    def _check_before_save(self, step: int) -> None:
        self._check(step, None, is_final=False)
        self.remember_unsaved(step, is_start=False)
        if self.monitor.is_undecided:
            self._undecided_saves.add(step)

    def _check(self, step: int, loss: Any, is_final: bool) -> None:
        if self.policy.acts and self._membership.have_opened:
            self._last_step = step
            if step != self._checked_step or loss is not None:
                self._observe(step, loss)
            self._react(self.monitor.agree(step, is_final))
            if self._ranks.rank == 0:
                self._rollbacks.save_levels()

    def check_error(self, error: BaseException) -> None:
        """Roll back if an exception of training has followed a divergence, and otherwise return.

        Many models refuse NaN before the ranks have agreed on a divergence. `run` and the ``with``
        block call this; the other ranks need not have raised. Without
        ``on_divergence="rollback"``, the exception only gets a note.
        """
        if self._closed or not self._membership.have_opened or not may_follow_divergence(error):
            return
        if id(error) == self._checked_error:
            return
        assert isinstance(error, Exception)
        self._checked_error = id(error)
        if not (self.policy.rolls_back and self._has_restored):
            if (found := self.monitor.suspicion) is not None:
                error.add_note(f"Training had diverged before this error: {found}")
            return

        def barrier() -> None:
            with suppress(CheckpointError):
                self._finish_save()
            self._ranks.run_and_reduce("meeting after an error", lambda: None)

        self._last_step = step = self._rollbacks.interrupt(self._checked_step)
        is_suspect, is_concurrent = self.monitor.suspicion is not None, self._ranks.concurrent
        met = meet_after_error(error, is_suspect, self._group, barrier if is_concurrent else None)
        if met is Meeting.TIMED_OUT:
            self._rollbacks.add_alone(error, step, self._last_good)
        elif (found := self.monitor.agree(step)) is not None:
            if self._ranks.rank == 0:
                log.warning("training raised %s after it had diverged", type(error).__name__)
            self._checked_error = None
            if met is Meeting.INTERRUPTED:
                self._react(found, "only some ranks have raised")
            elif not reset_sharded_models(self._tracked.objects()):
                self._react(found, "an error has interrupted a sharded model")
            else:
                self._react(found)

    def remember_unsaved(self, step: int, is_start: bool = True) -> None:
        """Copy what a checkpoint of this step leaves out, so that a rollback can return to it.

        Saves do this. A callback that sets up the model after `restore` calls it again.

        Args:
            step: The number of completed steps.
            is_start: Whether training is about to start, as opposed to being under way.
        """
        if self.policy.rolls_back:
            last = max((saved for saved in self._unsaved if saved <= step), default=None)
            previous = None if is_start or last is None else self._unsaved[last]
            earlier = sorted(saved for saved in self._unsaved if saved < step)
            if not self.monitor.is_undecided:
                earlier = earlier[1 - _UNSAVED_STATES :]
            self._unsaved = {saved: self._unsaved[saved] for saved in earlier}
            self._unsaved[step] = self._tracked.unsaved_state(previous)

    @property
    def _unsaved_target(self) -> UnsavedState | None:
        """The copy for the latest rollback's checkpoint, or else the oldest one after it."""
        later = [saved for saved in self._unsaved if saved >= self.rollbacks[-1].to_step]
        return self._unsaved[min(later)] if later else None

    def _observe(self, step: int, loss: Any) -> None:
        if self.policy.rolls_back:
            if not self._has_restored:
                raise OptionError(
                    "on_divergence='rollback' needs a checkpoint from before the first step; train "
                    "within checkpoint.run(), or call restore() before the loop"
                )
            things = self._tracked.by_name.items()
            idle = [name for name, x in things if getattr(x, "at_epoch_end", False) is None]
            self._rollbacks.end_step(self._checked_step, step, idle)
        self._checked_step = step
        self.monitor.step(step, loss)

    def _react(self, divergence: Divergence | None, obstacle: str = "") -> None:
        """Stop or roll back if the ranks have agreed on a divergence, and the policy says so.

        Args:
            divergence: The ranks' agreed finding.
            obstacle: The reason why a rollback needs a restart, if there is one.
        """
        if divergence is None or not self.policy.acts:
            return
        self._deferred = None
        try:
            self._finish_save()  # It may be the last good one.
        except CheckpointError as error:
            log.warning("%s", error)
        if not self.policy.rolls_back:
            self._discard({step for step in self._undecided_saves if step >= divergence.step})
            self._end_with(diverged_error(divergence, self._folder.root))
        count = len(self._rollbacks.records)
        try:
            while self._membership.is_interrupted(partial(self._record, count, divergence)):
                pass
        except TrainingDivergedError as error:
            self._end_with(error)
        unsaved = self._unsaved_target
        if not self.can_rewind:
            obstacle = "the loop is not inside checkpoint.run()"
        elif unsaved is not None and not unsaved.can_restore:
            obstacle = "a sharded optimizer cannot give up a parameter group"
        if not obstacle:
            self._offending_step = divergence.step
            raise RolledBack
        self._watcher.ignore_signals()
        message = (
            f"run the same command again to roll back to step {self.rollbacks[-1].to_step}; it "
            f"takes a restart because {obstacle}"
        )
        if self._ranks.rank == 0:
            log.warning("%s", message)
        self._end_with(Interrupted(message))

    def _record(self, count: int, divergence: Divergence) -> None:
        """Remove the checkpoints that include the offending step, and record the rollback."""
        self._reopen_if_membership_changed()
        self._discard(range(divergence.step, self._last_step + 1), shared=False)
        last_good = partial(self._last_good, divergence.step)
        self._rollbacks.add(count, divergence, self._last_step, last_good, self._ranks)

    def _discard(self, steps: Container[int], shared: bool = True) -> None:
        """Remove the newest checkpoints of these steps from the directories of this rank."""
        store, ranks, _, level, _ = self._writer.destination
        if level is not None and level.nodes.leads(ranks.rank):
            level.store.discard_newest(steps)
        if shared and ranks.rank == 0:
            store.discard_newest(steps)

    def _last_good(self, offending: int) -> int:
        """Remove the shared checkpoints that include a step, and return the step of the last."""
        store = self._writer.destination.store
        store.discard_newest(range(offending, self._last_step + 1))
        for entry in store.entries():
            if entry.step < offending and entry.manifest.divergence is None:
                return entry.step
        raise CheckpointError(f"{store.root} has no checkpoint before step {offending}")

    def _end_with(self, error: BaseException) -> NoReturn:
        """Close on all ranks, and then raise: the first rank that exits ends the others."""
        self.stopping = True
        self._close_communicator()
        self._release()
        self._watcher.__exit__(type(error), error, None)
        raise error

    # --- saving ---------------------------------------------------------------------------

    def save(self, step: int) -> None:
        """Save now, regardless of the interval. Every rank must call this after the same step.

        With ``async_save``, it returns as soon as the state has been copied.

        Raises:
            CheckpointError: This save or the previous one failed. Raised on every rank.
        """
        self._folder.check_writable()
        self._deferred, self._last_step = None, step
        with clock.saving():
            self._reopen_if_membership_changed()
            self._check_before_save(step)
            self._membership.reshard(self._tracked)
            self._scheduler.save_begins()
            self._finish_save()
            if self._writer.background:
                clock.saved(step)
                self._writer.begin(step, self._tracked.state)
            else:
                self._save_now(step)

    def wait(self) -> None:
        """Block until all pending saves are complete.

        Raises:
            CheckpointError: The last save failed. Raised on every rank.
        """
        self._reopen_if_membership_changed()
        is_last = self._is_saving_last_step
        with clock.saving():
            if self._membership.is_interrupted(self._writer.finish):
                self._reopen_if_membership_changed()
                self._repeat_last_save(is_last)

    def _save_now(self, step: int, tidy: bool = True) -> None:
        """Save synchronously. If a rank fails meanwhile, the survivors save again."""

        def save() -> None:
            self._membership.reshard(self._tracked)
            self._writer.save_now(step, self._tracked.state, tidy)

        clock.saved(step)
        while self._membership.is_interrupted(save):
            self._reopen_if_membership_changed()

    def _finish_save(self, ranks_changed: bool = False) -> bool:
        """Wait for the pending save, and return whether a rank failure aborted it.

        Only errors that all current ranks get are raised, because a single rank that raised would
        leave the others waiting. Ranks may notice a failure in different saves; the next collective
        reports it to all.

        Args:
            ranks_changed: The membership has changed since the save began.

        Raises:
            CheckpointError: The save failed. Raised on every rank.
        """
        ranks_changed = ranks_changed or self._writer.began_with_other_ranks
        try:
            self._writer.finish()
        except PeerFailedError:
            report = log.warning if self._group.comm.rank == 0 else log.debug
            report("checkpoint aborted by a rank failure; earlier checkpoints are intact")
            return True
        except Exception as error:
            if not ranks_changed:
                raise
            log.warning("a save failed during a membership change: %s", error)
        return False

    @property
    def _is_saving_last_step(self) -> bool:
        """Whether the pending save is of the current state, so that it can be repeated."""
        return self._writer.pending_step == self._last_step

    def _repeat_last_save(self, is_lost: bool) -> None:
        """Save again if any rank reports that a rank failure aborted the last save."""
        if self._membership.must_save_again(is_lost):
            self._save_now(self._last_step)

    def _stop(self, step: int, reason: Reason, save_again: bool) -> NoReturn:
        """Save unless this step is saved, then exit. Signals are handled until the exit.

        Args:
            save_again: Save even if this step is saved. Under an asynchronous strategy, ranks may
                have trained past ``step``.

        Raises:
            Interrupted: Names the last saved step, which is an older one if this save fails.
            CheckpointError: There is no checkpoint at all.
            TrainingDivergedError: The parameters are not finite.
        """
        self.check(step)
        writer, self.stopping = self._writer, True
        report = log.warning if self._ranks.rank == 0 else log.debug
        advice = "" if self._watcher.is_in_slurm else "; repeat the signal to exit immediately"
        report("stopping %s: saving step %d%s", reason, step, advice)
        try:
            writer.finish()
        except (CheckpointError, PeerFailedError) as error:
            report("%s", error)
        if self.elastic is not None:
            writer.last_complete = self.elastic.last_saved(writer.last_complete)
            self._reopen_if_membership_changed()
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

    # --- restoring ------------------------------------------------------------------------

    def restore(self, step: int | None = None) -> int | None:
        """Load the newest intact checkpoint with finite parameters into the tracked objects.

        Move the model to its device before calling this. With the same world size, training
        continues bit for bit as if it had not been interrupted. With another world size, each
        object decides how to redistribute its per-rank state.

        In an elastic job, a rank that was started later is admitted here and receives the others'
        state after one of their next steps. If the script uses ``hvd.elastic.run``, that function
        does so instead, and this method returns None.

        Args:
            step: Load the checkpoint of this step instead, even if its parameters are not finite.

        Returns:
            The number of completed steps, or None if there is no such checkpoint yet. With
            ``on_divergence="rollback"``, a new run saves its initial state, and a return to that
            gives None too.

        Raises:
            CheckpointError: The tracked objects do not match the checkpoint, no checkpoint is
                intact, or there is none for ``step``. Raised on every rank.
        """
        self._has_restored = True
        if self._membership.is_new:
            if has_elastic_functions():  # ``hvd.elastic.run`` sends the state instead.
                return None
            if (resumed := self._enter_job()) is not None:
                return resumed
        try:
            self._finish_save()
        except CheckpointError as error:  # Earlier checkpoints are intact.
            log.warning("%s", error)
        if self._offending_step is not None and self._unsaved_target is not None:
            self._tracked.restore_unsaved(self._unsaved_target)
        while True:  # If a rank fails meanwhile, the survivors start over.
            with suppress(_RankLostError), clock.saving():
                done = self._restore(step)
                break
        return self._prepare_rollbacks(done) if self.policy.rolls_back else done

    def _prepare_rollbacks(self, done: int | None) -> int | None:
        """Complete a restore so that a rollback has a checkpoint to return to."""
        offending, self._offending_step = self._offending_step, None
        if offending is not None:
            if done is None:
                raise CheckpointError(
                    f"the checkpoints before step {offending} have disappeared from "
                    f"{self._folder.root}; start the job again to train from the start"
                )
            for thing in self._tracked.objects():  # The gradients may still hold NaN.
                if hasattr(thing, "param_groups"):
                    thing.zero_grad()
        elif done is None and self.saves_start:
            if next(self._tracked.named_parameters(), None) is None:
                raise OptionError(
                    "on_divergence='rollback' saves the initial state, but no parameters are "
                    "tracked; build the model and track it before run() or restore()"
                )
            self.save(0)
        return done or None

    def _restore(self, step: int | None) -> int | None:
        """Load a checkpoint with the current ranks, and go further back if it contains NaN.

        Only checkpoints of releases that did not mark diverged ones have to be loaded to find out.
        """
        with_nan: list[int] = []
        while (loaded := self._load(step, with_nan)) is not None:
            done, has_nan = loaded
            if has_nan and self._ranks.rank == 0:
                log.warning("the parameters in the checkpoint of step %d contain NaN", done)
            if not has_nan or step is not None:
                return done
            with_nan.append(done)
        # If all checkpoints contain NaN, the initial parameters have been overwritten by now.
        return self._restore(with_nan[0]) if with_nan else None

    def _load(self, step: int | None, skip: list[int]) -> tuple[int, bool] | None:
        """Load one checkpoint; return its step, and whether any rank's parameters contain NaN."""
        self._reopen_if_membership_changed()
        self._membership.follow(self._tracked.by_name.values())
        store, ranks, _, level, _ = self._writer.destination
        read = partial(restore, before=self._offending_step, may_differ=self._tracked.may_differ())
        found = self._on_all_ranks(read, store, ranks, step, level, skip, self._tracked.needs)
        if found is None:
            self.monitor.reset(self._last_step)
            return None
        self._deferred = None
        # A rank that receives only its own state loads it like a single-rank job.
        place = (0, 1) if found.own else (ranks.rank, ranks.size)
        what, tracked = f"loading step {found.step}", self._tracked
        run = partial(self._on_all_ranks, ranks.run_and_reduce, what)
        first = tracked.merge(found.states[0], found.union, found.own)
        # In a pipeline, names that this rank does not know may belong to other stages.
        elsewhere = run(
            # A dict, to merge duplicates.
            lambda: {json.dumps(tracked.unknown_names(first)): None},
            operator.ior,
            lambda distinct: known_to_some_rank(list(map(json.loads, distinct))),
        )
        # All ranks load or none does, because objects may make collective calls.
        run(lambda: tracked.load([first, *found.states[1:]], *place, elsewhere, found.rank_states))
        has_nan = run(lambda: self.monitor.reset(found.step), operator.or_)
        self._continue_from(found.step)
        self._writer.last_complete, self._writer.divergence = found.step, None
        clock.restored(found.step)
        if ranks.rank == 0:
            for name in () if found.own else tracked.data_sources():
                log.warning(
                    "%s was saved on another world size, so its position refers to another "
                    "division of the data, and the rest of this epoch may skip or repeat samples. "
                    "Resume on the former number of ranks, or use a ShardedSampler, which resumes "
                    "on any",
                    name,
                )
            log.info("resuming after step %d, from %s/", found.step, store.root)
        return found.step, has_nan

    def _continue_from(self, step: int) -> None:
        self._scheduler.start(step)
        self._rollbacks.return_to_checkpoint()
        self._checked_step = step
        if step not in self._unsaved:
            self.remember_unsaved(step)
        if self.policy.acts:
            self._last_step = step

    def _on_all_ranks(self, call: Callable[..., T], *arguments: Any) -> T:
        """Make a call in which the ranks exchange messages, and return its result.

        Raises:
            _RankLostError: A rank of an elastic job failed meanwhile. Raised on every survivor.
        """
        results: list[T] = []
        if self._membership.is_interrupted(lambda: results.append(call(*arguments))):
            raise _RankLostError
        return results[0]

    # --- opening and closing --------------------------------------------------------------

    def _start(self, is_new: bool = False) -> None:
        """Open the directory and install the signal handlers.

        Args:
            is_new: This rank has just been admitted, and the others are reopening the directory.
        """
        try:
            destination = self._open(again=is_new)
            self._writer = Writer(destination, self._retention, self._async_save, self.monitor)
        except HpcDlError:
            if self._folder.lock is not None:
                self._folder.lock.release()
            raise
        self._scheduler = SaveScheduler(self._interval, len(self._folder.hosts))
        self._watcher = StopWatcher(self._folder.deadline).__enter__()

    def _open(self, again: bool) -> Destination:
        """Open the directory with the current ranks; ``again`` if the job has opened it before."""

        def open_with(comm: Communicator) -> Destination:
            destination = self._open_with(comm, again)
            if self.policy.acts:
                self._rollbacks.load(destination.ranks)
            return destination

        destination = self._membership.open(open_with)
        # Assigned last, so that the next call retries after an error.
        self._ranks = destination.ranks
        return destination

    def _open_with(self, comm: Communicator, again: bool) -> Destination:
        """Open the directory, without redundancy if too few nodes are left for it."""
        try:
            return self._folder.open(comm)
        except OptionError as error:
            if not again and not self._membership.has_lost_ranks:
                raise
            report = log.warning if comm.rank == 0 else log.debug
            report("redundancy is disabled on the current nodes: %s", error)
            return self._folder.open(comm, redundant=False)

    def _reopen(self) -> None:
        """Reopen the directory after a membership change."""
        self._writer.destination = self._open(again=True)
        self._scheduler.nodes = len(self._folder.hosts)

    def close(self) -> None:
        """Wait for a pending save and release the directory.

        Raises:
            CheckpointError: The last save failed. Raised on every rank.
        """
        if self._closed:
            self._release()  # After an exception, a pending save may have kept the lock.
        else:
            try:
                self.keeps_ranks = True  # A rank admitted now would have nothing to do.
                self._step_deferred()
                if self._membership.have_opened:
                    self._scheduler.collect()  # It may hold an error that other ranks have raised.
                self.wait()
                self._report_last_steps()
                self._close_communicator()
            finally:
                self._release()
                self._watcher.__exit__(None, None, None)
            if self.unfinished:
                raise CheckpointError(self.unfinished)

    def _report_last_steps(self) -> None:
        """Report a divergence in the steps since the ranks' last exchange."""
        if self.policy.acts:
            self.check(self._last_step)
        elif self.elastic is not None:  # Every rank has all parameters.
            if self._last_step:
                self.monitor.report(self.monitor.check(self._last_step))
        elif self._last_step:
            self.monitor.agree(self._last_step)

    def _close_communicator(self) -> None:
        """Close the checkpoint communicator, and wait until all ranks have done so.

        The first rank to exit may finalize MPI for all, as Horovod does.
        """
        self._ranks.close()
        if self._ranks.size > 1:
            self._group.comm.barrier()

    def _release(self) -> None:
        """Release the directory without involving the other ranks."""
        self._closed = True
        self.monitor.close()
        self._unsaved.clear()
        lock = self._folder.lock
        if lock is not None and not self._writer.busy:  # Otherwise it is released at exit.
            lock.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is None:
            self.close()
        elif not self._closed:  # the other ranks may never call close
            self.can_rewind = False
            try:
                self.check_error(error)
            finally:
                if not self._closed:
                    self._release()
                    self._watcher.__exit__(kind, error, trace)

    # --- membership changes ---------------------------------------------------------------

    @property
    def elastic(self) -> ElasticRanks | None:
        """The membership of an elastic job, or None in other jobs."""
        return self._membership if isinstance(self._membership, ElasticRanks) else None

    @property
    def shares_samples(self) -> bool:
        """Whether a tracked sampler redistributes the samples when the ranks change."""
        return any(isinstance(x, FollowsMembers) for x in self._tracked.by_name.values())

    def _reopen_if_membership_changed(self) -> tuple[bool, bool]:
        """Reopen the directory if the membership has changed since the last call.

        Returns:
            Whether this rank has opened it for the first time, and whether the ranks have changed.
        """
        if self._membership.is_new:
            raise CheckpointError(
                "this rank is new in a running job and has not received the training state yet; "
                "call restore() before the first step"
            )
        if not self._membership.have_opened:  # ``hvd.elastic.run`` has admitted this rank.
            self._start(is_new=True)
            self._repeat_last_save(False)
            return True, True
        changed = self._membership.differs_from(self._ranks)
        if changed:
            is_last = self._is_saving_last_step
            is_lost = self._finish_save(ranks_changed=True)
            self._reopen()
            self._repeat_last_save(is_last and is_lost)
        return False, changed

    def change_ranks(self, step: int) -> None:
        """Apply pending membership changes. Every rank must call this after the same step."""
        self._membership.follow(
            self._tracked.by_name.values()
        )  # A rank may have failed since `step`.
        self._change_ranks_if_due(step)

    def _change_ranks_if_due(self, step: int) -> None:
        if self._membership.change_is_due and not self._closed:
            assert self.elastic is not None
            self._change_ranks(step, self.elastic)

    def _change_ranks(self, step: int, elastic: ElasticRanks) -> None:
        """Admit waiting ranks and send them the state; block while there are too few ranks."""
        if elastic.are_too_few:
            self._writer.last_complete = elastic.last_saved(self._writer.last_complete)
            if self._writer.last_complete != step:
                self.save(step)
        if self._tracked.replicated:  # The leaving ranks may hold both a shard and its replica.
            self._tracked.follow_ranks(elastic.leaving())
        try:
            admitted = elastic.update(lambda: self.stop_requested)
        except TooFewRanksError as error:
            log.warning("%s", error)
            self._reopen_if_membership_changed()
            self._stop(step, Reason.RANKS, save_again=False)
        except SystemExit:  # This rank is leaving, but the pending save needs its shard.
            self._finish_save(ranks_changed=True)
            raise
        elastic.follow(self._tracked.by_name.values())
        if admitted:
            constant = self._tracked.constant_tensors() if elastic.reduces_in_steps else ()
            send_state(elastic.comm, step, self._tracked.state_for_new_rank(), admitted, constant)
            self._reopen()
            self._scheduler.follow_ranks(step)
        else:
            self._reopen_if_membership_changed()

    def end_with_too_few_ranks(self) -> NoReturn:
        """Save and exit after ``hvd.elastic.run`` has timed out waiting for more ranks.

        Every remaining rank must call this.

        Raises:
            Interrupted: Always. Python exits with code 75.
        """
        # Some ranks noticed the failure before `step`, others after it.
        self._last_step = self._membership.latest(self._last_step)
        self._reopen_if_membership_changed()
        self._stop(self._last_step, Reason.RANKS, save_again=True)

    def _enter_job(self) -> int | None:
        """Enter the job and load its state; return the step, or None if no rank has a state."""
        elastic = self.elastic
        assert elastic is not None
        try:
            elastic.wait_for_admission()
            elastic.follow(self._tracked.by_name.values())
            receiver = StateReceiver(elastic.comm)
            self._start(is_new=True)
            found = receiver.wait()
            if found is None:
                return None
            self._tracked.load(found.states, self._ranks.rank, self._ranks.size)
        except Exception as error:
            elastic.withdraw(error)
            raise
        self.monitor.reset(found.step)
        self._continue_from(found.step)
        return found.step


class _RankLostError(Exception):
    """A rank failed. Unlike ``PeerFailedError``, all survivors get it and can retry at once."""


class CheckpointDirectory:
    """A run's checkpoint directory, which rank 0 locks; it is reopened when the ranks change."""

    def __init__(
        self,
        root: str | os.PathLike[str],
        node_local: str | os.PathLike[str] | None,
        redundancy: str | None,
    ):
        self.root, self._redundancy = Path(root), redundancy
        self.lock: Lock | None = None
        """The directory's lock, on rank 0."""
        self.hosts: list[str] = []
        self.deadline: float | None = None
        """The job's time limit, as a Unix time."""
        self._node_local, self._owner = node_local, ""
        # This runs git, so do it once: all ranks would wait for it at every reopening.
        self._facts = facts()
        self._refusal = ""
        """The error for a save, if the checkpoints are those of another run."""
        self.models: dict[str, Any] = {}
        """The configurations of the tracked models, which `track` may add after the opening."""
        self._facts[MODELS_KEY] = self.models
        self.parameters: dict[str, dict[str, bool]] = {}
        """The parameters of the tracked torch modules, with which an export names an average."""
        self._facts[PARAMETERS_KEY] = self.parameters

    def open(self, comm: Communicator, redundant: bool = True) -> Destination:
        """Open the directory. Collective: every rank of ``comm`` must call it.

        Args:
            redundant: If False, ignore the ``redundancy`` option.

        Raises:
            OptionError: The redundancy scheme is unknown or needs more nodes.
            MissingComponentError: The scheme needs a library that is not installed.
            CheckpointError: The directory is not writable or is in use. Raised on every rank.
        """
        ranks = ranks_of(comm)

        def lock() -> tuple[str, str, float | None]:
            if ranks.rank == 0 and self.lock is None:
                # If another rank of this job holds the lock, that rank has failed.
                self.lock = Lock(self.root, *scheduled_job(), lost=self._owner)
            if ranks.rank == 0 and self.deadline is None:
                self.deadline = find_deadline(time.time())
            token = "" if self.lock is None else self.lock.owner.token
            return socket.gethostname(), token, self.deadline

        def merge(found: list[Any]) -> Any:
            # After a membership change, the job may have saved here, and need not look again.
            refusal = self._refusal if self.hosts else check_owner(self.root)
            return sorted({host for host, _, _ in found}), *found[0][1:], refusal, owner_facts()

        opened = ranks.run_on_all_ranks(f"opening {self.root}", lock, merge)
        self.hosts, self._owner, self.deadline, self._refusal, owner = opened
        store = Store(self.root, self.lock)
        redundancy = self._redundancy if redundant else None
        level = open_level(self._node_local, redundancy, store, ranks)
        provenance = self._facts | owner | {"hosts": self.hosts}
        return Destination(store, ranks, provenance, level, Planner())

    def check_writable(self) -> None:
        """Raise a `CheckpointError` if the checkpoints are another run's, and may only be read."""
        if self._refusal:
            raise CheckpointError(self._refusal)
