"""The callback that stops a Trainer at a point from which it can resume."""

import logging
import time
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

import hpc_dl.torch as hvd
from hpc_dl.checkpoint.divergence import DivergenceMonitor, diverged_error
from hpc_dl.checkpoint.save_scheduler import Interval, SaveScheduler
from hpc_dl.checkpoint.stop import Reason, StopWatcher, exit_after_save
from hpc_dl.core.launcher_env import find_deadline
from hpc_dl.errors import OptionError
from hpc_dl.torch.transformers.patches import move_to_end, running_trainer
from hpc_dl.torch.transformers.resume import Resumption
from hpc_dl.world import current

log = logging.getLogger("hpc_dl")


class CheckpointCallback(TrainerCallback):
    """Saves after the current step when the job has to stop, and exits with code 75.

    A stop signal to any rank triggers it, as does the approach of the job's time limit. An
    evaluation or end of epoch that is due at that step runs first. Periodic saves are left to the
    Trainer's ``save_strategy``, but are suppressed while the parameters are not finite.

    On resume, it restores the position in the data and the state of ``ExportableState`` callbacks
    such as early stopping, and warns of anything that cannot be restored exactly.
    """

    def __init__(self) -> None:
        self._reason: Reason | None = None
        self._save_seconds = 0.0
        self._resumption: Resumption | None = None

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Complete the Trainer's resume, and start watching for stop signals.

        Raises:
            OptionError: The Trainer's checkpoints would not suffice to resume, or the ranks do not
                train together.
        """
        trainer, checkpoint = running_trainer()
        if move_to_end(trainer, self):  # to see what the other callbacks decide
            return
        hvd.init()
        _check_arguments(args)
        self._trainer, self._reason = trainer, None
        self._is_stopping = self._is_save_deferred = False
        self._save_strategy, self._scheduled_save = args.save_strategy, state.global_step
        self._resumption = Resumption(trainer, checkpoint)
        self._monitor = DivergenceMonitor(
            trainer.model.named_parameters, current().group, [Path(args.output_dir)]
        )
        self._monitor.reset(state.global_step)
        deadline = hvd.broadcast_object(find_deadline(time.time()) if hvd.rank() == 0 else None)
        self._watcher = StopWatcher(deadline).__enter__()
        self._scheduler = SaveScheduler(Interval(), nodes=1)
        self._scheduler.start(state.global_step)

    @property
    def _run(self) -> Resumption:
        assert self._resumption is not None
        return self._resumption

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Record or restore the state that determines the epoch's samples."""
        self._run.begin_epoch()

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Observe whether the data loader draws random numbers."""
        self._run.after_fetch()

    def on_substep_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Count a batch whose gradients are accumulated."""
        self._run.end_batch()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Check about once a second whether any rank has to stop, and request a save if so."""
        self._run.end_batch()
        self._monitor.step(state.global_step)
        self._exchange_status(state.global_step)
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

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Request the save that has waited for the end of the epoch."""
        if self._run.is_last_batch or not control.should_training_stop:
            self._run.end_epoch()  # Otherwise a run with more steps continues within this epoch.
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
            agreed = status.agree(current().group)
            scheduler.schedule(agreed, time.monotonic() - start)
            self._monitor.update(agreed.health, step)
            self._reason = agreed.stop
        scheduler.begin_step()

    def _prepare_save(self, args: Any, state: Any, control: Any, may_stop: bool) -> None:
        """Request a save if the job has to stop, and cancel any save of non-finite parameters."""
        self._is_stopping = may_stop and self._reason is not None
        if control.should_save:
            self._scheduled_save = state.global_step
        control.should_save |= self._is_stopping
        if control.should_save and (divergence := self._monitor.agree(state.global_step)):
            control.should_save = False  # save_total_limit would delete the finite checkpoints.
            if self._is_stopping:
                hvd.barrier()
                raise diverged_error(divergence, Path(args.output_dir))
        if self._is_stopping and args.save_strategy == "best":
            # Otherwise the evaluation's result would decide whether to save.
            args.save_strategy = type(args.save_strategy)("steps")
        self._save_begins = time.monotonic()

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Exclude this evaluation from the measured duration of the next save."""
        self._save_begins = time.monotonic()
        if self._resumption is not None:
            self._resumption.before_fetch()

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Add the position in the data to the checkpoint, and exit if the job has to stop.

        Raises:
            Interrupted: on all ranks.
        """
        directory = Path(self._trainer._get_output_dir(self._trainer._trial))
        checkpoint = directory / f"checkpoint-{state.global_step}"
        self._run.save(checkpoint)
        self._save_seconds = time.monotonic() - self._save_begins
        args.save_strategy = self._save_strategy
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

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Restore the previous signal handlers, and report a divergence in the last steps."""
        self._watcher.__exit__(None, None, None)
        self._run.release()
        self._resumption = None
        if not args.load_best_model_at_end:  # which has replaced the parameters
            self._monitor.agree(state.global_step)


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
