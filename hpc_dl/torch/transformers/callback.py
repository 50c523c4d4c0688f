"""The callback that stops a Trainer at a point from which it can resume."""

import functools
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

import hpc_dl.torch as hvd
from hpc_dl.checkpoint.divergence.buffers import buffer_slots
from hpc_dl.checkpoint.divergence.detection import (
    MAX_ROLLBACKS,
    SPIKE_FACTOR,
    DivergenceMonitor,
    DivergencePolicy,
    diverged_error,
)
from hpc_dl.checkpoint.divergence.rollback import (
    Meeting,
    RollbackLog,
    RolledBack,
    may_follow_divergence,
    meet_after_error,
)
from hpc_dl.checkpoint.divergence.unsaved_state import UnsavedState
from hpc_dl.checkpoint.parts.on_torch import loading_any_names
from hpc_dl.checkpoint.ranks.coordination import RanksOverCollectives
from hpc_dl.checkpoint.rehearsal import current_rehearsal
from hpc_dl.checkpoint.scheduling.save_scheduler import Interval, SaveScheduler
from hpc_dl.checkpoint.scheduling.stop import Reason, StopWatcher, exit_after_save
from hpc_dl.checkpoint.script_checks.stages import check_stage, end_stage
from hpc_dl.cluster.launcher_env import find_deadline, real_path
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import CheckpointError, Interrupted, OptionError, TrainingDivergedError
from hpc_dl.observe.divergence import Divergence
from hpc_dl.observe.write_queue import write_queue
from hpc_dl.runs import resuming
from hpc_dl.runs.admission import accepted_patterns, note_finished
from hpc_dl.runs.run_files import RESUMES, SAVED
from hpc_dl.runs.sweep_task import current_task
from hpc_dl.torch.trainer_constants import TrainerConstants
from hpc_dl.torch.transformers.checkpoints import (
    admit,
    longest_gap,
    mark_experiment,
    saved_constants,
)
from hpc_dl.torch.transformers.patches import constructed_trainer, move_to_end, running_trainer
from hpc_dl.torch.transformers.resume import Resumption
from hpc_dl.torch.transformers.steps import TrainerSteps, checkpoint_folder
from hpc_dl.world import current

log = logging.getLogger("hpc_dl")


class CheckpointCallback(TrainerCallback):
    """Saves after the current step when the job has to stop, and exits with code 75.

    A stop signal to any rank triggers it, as does the approach of the job's time limit. An
    evaluation or end of epoch that is due at that step runs first. Periodic saves are left to the
    Trainer's ``save_strategy``, but are suppressed while the parameters are not finite.

    On resume, it restores the position in the data and the state of ``ExportableState`` callbacks
    such as early stopping, and warns of anything that cannot be restored exactly. Another
    world size needs the same global batch, unless ``may_change`` names ``"global_batch"``. Later
    passes over an ``IterableDataset`` resume only if the Trainer has ``_run_epoch``, as in 5.27.

    Transformers 5 saves some models, such as ViT, under the weight names of earlier versions, and
    its Trainer then ignores those weights when it resumes. With the callback, checkpoints use the
    model's current names instead, so that they load.

    For a model from PEFT's ``get_peft_model``, the Trainer saves only the adapter. The callback
    also saves and restores whatever else trains, such as unfrozen norms or batch normalization
    statistics. Under FSDP or tensor parallelism it cannot, and refuses such a model. ``save_model``
    and ``load_best_model_at_end`` still use only the adapter, so list other modules that you train
    in PEFT's ``modules_to_save``. The Trainer of Transformers 5.27 fails to resume an adapter from
    Transformers' own ``add_adapter``.

    Pass the callback to the Trainer's constructor. After ``add_callback``, it does not notice an
    edited learning rate or schedule, and a rollback takes a restart, as under FSDP and DeepSpeed.
    A step that a rollback skips still advances the schedule.

    Args:
        on_divergence: ``"warn"``, ``"stop"`` or ``"rollback"``, as for ``Checkpointer``. By
            default, only non-finite parameters stop the run. A rollback returns to the Trainer's
            last checkpoint, and skips the offending step.
        max_rollbacks: Stop instead after this many rollbacks, counted over all restarts.
        spike_factor: The ratio to the largest recent loss that counts as a spike, or None.
        may_change: The settings that may differ from those of the checkpoints in ``output_dir``,
            as for ``Checkpointer``.
    """

    def __init__(
        self,
        on_divergence: str | None = None,
        max_rollbacks: int = MAX_ROLLBACKS,
        spike_factor: float | None = SPIKE_FACTOR,
        may_change: Sequence[str] = (),
    ) -> None:
        self._may_change = accepted_patterns(may_change)
        self._policy = DivergencePolicy(on_divergence, max_rollbacks, spike_factor)
        self._trainer: Any = None
        self._steps: TrainerSteps | None = None
        self._last_good: tuple[int, str] | None = None
        """The step and directory of the checkpoint that a rollback would return to."""
        self._unsaved: UnsavedState | None = None
        """The state that this checkpoint leaves out."""
        self._can_rewind = self._is_rewinding = False
        self._reason: Reason | None = None
        self._save_seconds = 0.0
        self._resumption: Resumption | None = None
        self._before_load: TrainerConstants | None = None
        """The script's constants, from the Trainer's load of a checkpoint until training begins."""

    def on_init_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Make ``trainer.train`` resume whatever was compiled, and by itself after a rollback."""
        _prepare_rehearsal(args)
        trainer = constructed_trainer()
        if trainer is None:
            return
        trainer.train = functools.partial(_train_with_any_names, trainer, trainer.train)
        load = trainer._load_optimizer_and_scheduler
        trainer._load_optimizer_and_scheduler = functools.partial(self._load, trainer, load)
        # A sharded model cannot be prepared twice, so such a job restarts instead.
        if self._policy.rolls_back and not (
            trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
        ):
            trainer.train = functools.partial(self._train, trainer.train)

    def _load(self, trainer: Any, load: Callable[[str], None], checkpoint: str) -> None:
        if self._trainer is not trainer:  # Otherwise training has changed the script's values.
            hvd.init()
            self._before_load = _constants_of(trainer)
        load(checkpoint)

    def _train(
        self, train: Callable[..., Any], resume_from_checkpoint: Any = None, *args: Any, **kw: Any
    ) -> Any:
        self._can_rewind = True
        try:
            while True:
                with suppress(RolledBack):
                    try:
                        return train(resume_from_checkpoint, *args, **kw)
                    except Exception as error:
                        self._check_error(error)
                        raise
                assert self._last_good is not None
                assert self._unsaved is not None
                self._unsaved.restore()
                resume_from_checkpoint, self._is_rewinding = self._last_good[1], True
        finally:
            self._can_rewind = self._is_rewinding = False
            self._unsaved = None

    def _check_error(self, error: Exception) -> None:
        """Roll back if an exception has followed a divergence; see ``Checkpointer.check_error``."""
        if self._steps is None or self._last_good is None or not may_follow_divergence(error):
            return
        step = self._rollbacks.interrupt(self._trainer.state.global_step)
        met = meet_after_error(error, self._monitor.suspicion is not None, current().group)
        if met is Meeting.TIMED_OUT:
            self._rollbacks.add_alone(error, step, lambda _: self._last_good_step())
        else:
            self._can_rewind = met is Meeting.ALL_RAISED
            self._react(self._monitor.agree(step), step)

    def _remember(self, step: int, checkpoint: Path | str) -> None:
        """Make a checkpoint the one that a rollback returns to."""
        self._last_good = step, str(checkpoint)
        if self._can_rewind:
            self._unsaved = UnsavedState([self._trainer.model, self._trainer.optimizer])

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Complete the Trainer's resume, and start watching for stop signals.

        Raises:
            OptionError: The Trainer's checkpoints would not suffice to resume, or the ranks do not
                train together.
            CheckpointError: ``output_dir`` holds another experiment, the global batch has changed,
                or the script has already trained this model there and no step is left.
        """
        trainer, checkpoint = running_trainer()
        if move_to_end(trainer, self):  # to see what the other callbacks decide
            return
        hvd.init()
        _check_arguments(args)
        _prepare_rehearsal(args, checkpoint)
        if not self._is_rewinding:
            folder = checkpoint_folder(trainer).parent  # Each trial of a search has its own.
            is_finished = state.global_step >= state.max_steps
            check_stage(folder, trainer.model, [state.max_steps], state.global_step, is_finished)
        self._trainer = trainer
        self._reason = None
        self._is_stopping = self._is_save_deferred = self._is_save_requested = False
        self._save_strategy = args.save_strategy
        self._scheduled_save = state.global_step
        self._resumption = Resumption(trainer, checkpoint)
        self._release_trainer()  # An exception may have ended the previous call.
        if not self._is_rewinding:  # Otherwise, a stop signal may be pending.
            self._open(Path(args.output_dir), resumes=checkpoint is not None)
        self._resume_constants(checkpoint)
        self._steps = TrainerSteps(trainer)
        self._monitor.reset(state.global_step)
        self._rollbacks.return_to_checkpoint()
        self._last_good = None
        if checkpoint is not None:
            self._remember(state.global_step, checkpoint)
            clock.restored(state.global_step)
        self._scheduler = SaveScheduler(Interval(), nodes=1)
        if hvd.rank() == 0:  # One rank's reason to stop is enough.
            self._scheduler.inherit_gap(longest_gap(checkpoint), self._watcher.time_left())
        self._scheduler.start(state.global_step)

    def _resume_constants(self, checkpoint: str | None) -> None:
        """Keep the Trainer's checkpoint from overriding the script's rate, schedule and batch."""
        self._constants = self._before_load or _constants_of(self._trainer)
        self._before_load = None
        if checkpoint is None:
            return
        saved = saved_constants(checkpoint) if hvd.rank() == 0 else ""
        try:
            self._run.check_batch(Path(checkpoint), self._may_change)
            self._constants.resume(saved, self._trainer.state.global_step, self._decision)
        except CheckpointError:
            self._watcher.__exit__(None, None, None)
            raise

    def _open(self, folder: Path, resumes: bool) -> None:
        """Start watching for divergence and for stop signals."""
        if (task := current_task()) is not None:  # Fail now, rather than at the first save.
            path = Path(real_path(folder))
            with current().group.operation("checkpoint", "sweep"):
                RanksOverCollectives(current().comm).run_on_all_ranks(
                    f"opening {folder}",
                    lambda: None,
                    lambda _: task.check(path, "save in", claim=True),
                )
        own = checkpoint_folder(self._trainer).parent  # Each trial of a search has its own.
        parameters = self._trainer.model.parameters()
        self._decision, self._facts = admit(own, parameters, self._may_change, resumes)
        self._monitor = DivergenceMonitor(
            lambda: self._trainer.model.named_parameters(),
            current().group,
            [folder],
            self._policy,
            lambda: [self._trainer.model],
            lambda: buffer_slots(self._trainer.model),
        )
        self._rollbacks = RollbackLog(folder, self._monitor)
        if self._policy.acts:
            with current().group.operation("checkpoint", "open"):
                self._rollbacks.load(RanksOverCollectives(current().comm))
        deadline = hvd.broadcast_object(find_deadline(time.time()) if hvd.rank() == 0 else None)
        self._watcher = StopWatcher(deadline).__enter__()
        if hvd.rank() == 0:
            resuming.report(RESUMES)

    def _release_trainer(self) -> None:
        steps, self._steps = self._steps, None
        if steps is not None:
            steps.close()
            self._monitor.close()

    @property
    def _run(self) -> Resumption:
        assert self._resumption is not None
        return self._resumption

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Record or restore the state that determines the epoch's samples."""
        if self._policy.rolls_back and self._last_good is None:
            self._trainer._save_checkpoint(self._trainer.model_wrapped, self._trainer._trial)
            hvd.barrier()  # The directory exists now.
            self._complete_checkpoint(state.global_step)
        self._run.begin_epoch()

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Observe whether the data loader draws random numbers, and skip a blamed step."""
        self._run.after_fetch()
        assert self._steps is not None
        if self._policy.rolls_back and self._rollbacks.skips(state.global_step + 1):
            self._steps.skip()

    def on_substep_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Count a batch whose gradients are accumulated."""
        self._run.end_batch()

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Check about once a second whether any rank has to stop, and request a save if so."""
        self._run.end_batch()
        assert self._steps is not None
        if self._policy.rolls_back:
            self._rollbacks.end_step(state.global_step - 1, state.global_step)
        self._monitor.step(state.global_step, self._steps.end_step())
        self._exchange_status(state.global_step)
        if (rehearsal := current_rehearsal()) is not None:
            names = ("model", "optimizer", "lr_scheduler")
            states = {name: getattr(self._trainer, name).state_dict() for name in names}
            scheduler = self._trainer.lr_scheduler  # Accelerate may have wrapped it.
            rehearsal.schedulers = [getattr(scheduler, "scheduler", scheduler)]
            rehearsal.has_steps = True
            end = rehearsal.step(self._trainer, state.global_step, {"Trainer": states})
            if end is not None:
                hvd.barrier()  # The first rank that leaves may end the others.
                raise end
            self._is_save_requested |= rehearsal.save_is_due
        if control.should_training_stop or not (
            self._run.is_last_batch or control.should_epoch_stop
        ):
            self._prepare_save(args, state, control, may_stop=not control.should_training_stop)
        else:
            # A run that resumed from here would skip the end of the epoch, so save after that. Only
            # a save that belongs to an evaluation stays where it is.
            if control.should_save and not control.should_evaluate:
                control.should_save, self._is_save_deferred = False, True
            self._prepare_save(args, state, control, may_stop=False)
        self._run.before_fetch()

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Request the save that has waited for the end of the epoch."""
        if self._run.is_last_batch or not control.should_training_stop:
            self._run.end_epoch()  # Otherwise a run with more steps continues within this epoch.
        if control.should_training_stop and self._policy.interrupts:
            self._react(self._monitor.agree(state.global_step), state.global_step)
        control.should_save |= self._is_save_deferred
        self._is_save_deferred = False
        self._prepare_save(args, state, control, may_stop=not control.should_training_stop)

    def _exchange_status(self, step: int) -> None:
        scheduler = self._scheduler
        if scheduler.end_step(step, writing=False):
            start = time.monotonic()
            reason = self._watcher.reason_to_stop(self._save_seconds, scheduler.longest_gap)
            health = self._monitor.health
            status = scheduler.status(reason or 0, False, self._save_seconds, 0.0, health)
            agreed = status._replace(save=self._watcher.take_save_request()).agree(current().group)
            self._is_save_requested |= agreed.save
            scheduler.schedule(agreed, time.monotonic() - start)
            agreed = agreed.confirm_deadline(self._watcher, current().group)
            self._monitor.update(agreed.health, step)
            self._react(self._monitor.agreed, step)
            self._reason = agreed.stop
        scheduler.begin_step()

    def _react(self, divergence: Divergence | None, step: int) -> None:
        """Stop or roll back if the ranks have agreed on a divergence, and the policy says so."""
        if divergence is None or not self._policy.interrupts:
            return
        self._release_trainer()
        self._run.release()
        self._resumption = None
        try:
            if not self._policy.rolls_back:
                raise diverged_error(divergence, Path(self._trainer.args.output_dir))
            ranks, count = RanksOverCollectives(current().comm), len(self._rollbacks.records)
            self._rollbacks.add(count, divergence, step, self._last_good_step, ranks)
        except TrainingDivergedError:
            self._watcher.__exit__(None, None, None)
            hvd.barrier()  # The first rank that leaves may end the others.
            raise
        if self._can_rewind:
            raise RolledBack
        self._watcher.ignore_signals()
        message = "run the same command again to roll back"
        if hvd.rank() == 0:
            log.warning("%s", message)
        hvd.barrier()
        raise Interrupted(message)

    def _last_good_step(self) -> int:
        assert self._last_good is not None
        step, folder = self._last_good
        if not Path(folder).is_dir():
            raise CheckpointError(f"{folder} has been removed; raise save_total_limit")
        return step

    def _prepare_save(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, may_stop: bool
    ) -> None:
        """Request a save if the job has to stop, and cancel any save of non-finite parameters."""
        self._is_stopping = may_stop and self._reason is not None
        if control.should_save:
            self._scheduled_save = state.global_step
        is_urgent = self._is_stopping or (may_stop and self._is_save_requested)
        self._is_save_requested &= not is_urgent
        control.should_save |= is_urgent
        # With save_strategy="best", an evaluation may lead to a save.
        may_save = control.should_save or (self._policy.acts and control.should_evaluate)
        # Only a save whose step does not matter can wait to see whether a jump was a spike.
        keeps_best = args.load_best_model_at_end or args.save_strategy == "best"
        is_final = self._is_stopping or control.should_training_stop or keeps_best
        if may_save and (divergence := self._monitor.agree(state.global_step, is_final)):
            self._react(divergence, state.global_step)
            control.should_save = False  # save_total_limit would delete the finite checkpoints.
            if self._is_stopping:
                write_queue.flush()  # The first rank that leaves may end the others.
                hvd.barrier()
                raise diverged_error(divergence, Path(args.output_dir))
        if control.should_save and self._policy.acts and self._monitor.is_undecided:
            control.should_save, self._is_save_requested = is_final, not is_final
        if is_urgent and control.should_save and args.save_strategy == "best":
            # Otherwise the evaluation's result would decide whether to save.
            args.save_strategy = type(args.save_strategy)("steps")
        self._save_begins = time.monotonic()

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Exclude this evaluation from the measured duration of the next save."""
        self._save_begins = time.monotonic()
        if self._resumption is not None:
            self._resumption.before_fetch()

    def on_save(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Add the position in the data to the checkpoint, and exit if the job has to stop.

        Raises:
            Interrupted: on all ranks.
        """
        checkpoint = self._complete_checkpoint(state.global_step)
        self._save_seconds = time.monotonic() - self._save_begins
        if self._scheduled_save != state.global_step:
            self._watcher.postpone_save_requests(self._save_seconds)
        args.save_strategy = self._save_strategy
        if (rehearsal := current_rehearsal()) is not None:
            rehearsal.saved(self._trainer)
        if not self._is_stopping or control.should_training_stop:  # Early stopping ends it anyway.
            return
        is_best = state.best_model_checkpoint == str(checkpoint) and args.save_strategy != "best"
        is_extra = self._scheduled_save != state.global_step
        if is_best and is_extra and args.load_best_model_at_end and hvd.rank() == 0:
            log.warning(
                "the run does not resume exactly from %s: load_best_model_at_end may choose this "
                "checkpoint, which an uninterrupted run would not have saved",
                checkpoint,
            )
        assert self._reason is not None
        self._watcher.ignore_signals()
        hvd.barrier()  # The first rank that leaves may end the others.
        exit_after_save(state.global_step, self._reason, hvd.rank())

    def _complete_checkpoint(self, step: int) -> Path:
        """Add the position in the data to the checkpoint that the Trainer has just written."""
        if self._policy.acts and hvd.rank() == 0:
            self._rollbacks.save_levels()
        write_queue.flush()  # A resumed run does not repeat the reports that precede this step.
        checkpoint = checkpoint_folder(self._trainer)
        self._run.save(checkpoint)
        if hvd.rank() == 0:
            constants = self._constants.describe()
            mark_experiment(checkpoint, self._facts, self._scheduler.longest_gap, constants)
            resuming.report(SAVED)
        self._remember(step, checkpoint)
        clock.saved(step)
        return checkpoint

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Restore the previous signal handlers, and report a divergence in the last steps."""
        self._watcher.__exit__(None, None, None)
        self._run.release()
        self._release_trainer()
        self._resumption = None
        folder = checkpoint_folder(self._trainer).parent
        end_stage(folder, self._trainer.model, [state.max_steps])
        if hvd.rank() == 0:
            note_finished(folder, state.global_step)
        if not args.load_best_model_at_end:  # which has replaced the parameters
            self._monitor.agree(state.global_step)
        write_queue.flush()


def _constants_of(trainer: Any) -> TrainerConstants:
    return TrainerConstants([trainer.optimizer], [trainer.lr_scheduler])


def _prepare_rehearsal(args: Any, checkpoint: str | None = None) -> None:
    """Under ``hpc-dl rehearse``, keep the Trainer away from the user's checkpoints."""
    if (rehearsal := current_rehearsal()) is None:
        return
    hvd.init()
    folder = rehearsal.directory(args.output_dir)
    folder.mkdir(parents=True, exist_ok=True)
    args.output_dir = str(folder)
    if checkpoint is not None and not Path(checkpoint).is_relative_to(folder):
        raise OptionError(
            f"the Trainer resumes from {checkpoint}, which this rehearsal has not saved; pass "
            "resume_from_checkpoint=last_checkpoint(args.output_dir)"
        )


def _check_arguments(args: Any) -> None:
    if args.save_only_model:
        raise OptionError(
            "save_only_model=True leaves out what a run needs to resume; leave this option, or "
            "the CheckpointCallback, out"
        )
    if args.world_size < hvd.size():
        raise OptionError(
            f"the job has {hvd.size()} ranks, but the Trainer's world size is {args.world_size}, "
            "so the ranks would train separate models and overwrite each other's checkpoints. "
            "Start the script with `hpc-dl launch`; without GPUs, also pass use_cpu=True"
        )


def _train_with_any_names(trainer: Any, train: Callable[..., Any], *args: Any, **kw: Any) -> Any:
    # The Trainer only warns of weights whose names do not match, and trains on without them.
    with loading_any_names(trainer.model):
        return train(*args, **kw)
