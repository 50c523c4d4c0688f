"""Save a Lightning run with a `Checkpointer`, and resume it at the next batch.

A run can continue exactly only from a point between two batches or two epochs: after all hooks,
validation and schedulers, and before the next batch is read. Lightning has no hook there, so the
callback wraps a few methods of the Trainer's loops while ``fit`` runs.
"""

import logging
import math
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.divergence.rollback import RolledBack
from hpc_dl.checkpoint.rehearsal import current_rehearsal
from hpc_dl.checkpoint.script_checks.stages import check_stage, end_stage
from hpc_dl.errors import CheckpointError, Interrupted, LaunchError, UnsupportedError
from hpc_dl.torch.lightning.package import Callback, is_a
from hpc_dl.torch.lightning.patches import Patches
from hpc_dl.torch.lightning.state import TrainerPart
from hpc_dl.training.skip_list import CountedBatch, Span

log = logging.getLogger("hpc_dl")


class CheckpointCallback(Callback):
    """Saves checkpoints, and resumes from the latest one when the same command runs again.

    On a stop signal, or shortly before the job's time limit, the Trainer saves after the current
    step and exits with code 75. Lightning's own Slurm requeueing is disabled during training. The
    callback also works with ``strategy="ddp"``.

    With ``on_divergence="rollback"``, ``fit`` returns to the last good checkpoint by itself, and
    drops the offending batches, which do not advance the learning rate schedule.

    On another world size or batch size, an interrupted epoch continues after the same number of
    samples. A schedule that depends on the steps per epoch needs the same global batch, and a
    loader with a ``state_dict`` needs the same world size to continue its epoch.

    A ``ModelCheckpoint`` deletes a superseded best model only once none of the latest three saves
    names it, or when the run stops or ends. A resumed run thus finds its ``best_model_path``.

    Lightning reads an ``IterableDataset`` again up to the saved batch, unless its loader has a
    ``state_dict``. A ``ckpt_path`` that you pass to Lightning's ``fit`` applies to the first start
    only.

    A directory holds one run, so give each stage or fold its own. A second Trainer in the same
    directory raises ``CheckpointError``, unless it continues the same module to a higher limit.
    """

    def __init__(
        self, directory: str | os.PathLike[str], *, replay_batches: bool = False, **options: Any
    ):
        """Configure the callback.

        Args:
            directory: The checkpoint directory of this run, visible to all ranks.
            replay_batches: When resuming within an epoch, read its completed batches again instead
                of skipping their indices. This is slower, but reproduces random augmentation in
                loader workers.
            options: Keyword arguments for `Checkpointer`, such as ``every_steps`` and
                ``on_divergence``.
        """
        self._directory = directory
        self._replay = replay_batches
        self._options = options
        self._fit: _CheckpointedFit | None = None

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Open the directory, and read the newest checkpoint if there is one.

        Raises:
            UnsupportedError: The Trainer's strategy shards the model.
            LaunchError: The Trainer does not use all ranks of the job.
        """
        # A `Tuner` calls `fit` for its trials, and exits before training.
        if stage != "fit" or any(getattr(x, "_early_exit", False) for x in trainer.callbacks):
            return
        if is_a(trainer.strategy, "DeepSpeedStrategy", "FSDPStrategy", "ModelParallelStrategy"):
            raise UnsupportedError(
                f"CheckpointCallback saves unsharded models, but {type(trainer.strategy).__name__} "
                "shards them; use Lightning's ModelCheckpoint, or strategy='hpc_dl' or 'ddp'"
            )
        hvd.init()
        if trainer.world_size != hvd.size():
            raise LaunchError(
                f"the job has {hvd.size()} ranks, but the Trainer has a world size of "
                f"{trainer.world_size}, so the ranks would train different models. Pass "
                f"devices={hvd.local_size()}, num_nodes={hvd.cross_size()}, or strategy='hpc_dl'"
            )
        checkpoint = Checkpointer(self._directory, **self._options)
        self._fit = _CheckpointedFit(trainer, self, checkpoint, self._replay, self._directory)
        self._fit.start()

    def on_train_batch_start(
        self, trainer: Any, pl_module: Any, batch: object, batch_idx: int
    ) -> None:
        """Show the batch to ``hpc-dl rehearse``."""
        if (rehearsal := current_rehearsal()) is not None:
            rehearsal.batch(batch)
            rehearsal.schedulers = [x.scheduler for x in trainer.lr_scheduler_configs]

    def on_train_batch_end(
        self,
        trainer: Any,
        pl_module: Any,
        outputs: object,
        batch: object = None,
        batch_idx: int = 0,
        *_: Any,
    ) -> None:
        """Collect the loss, in which the checkpointer looks for spikes."""
        loss: Any = outputs.get("loss") if isinstance(outputs, dict) else outputs
        # With manual optimization, a step may return a tensor of any shape.
        if self._fit is not None and hasattr(loss, "detach") and loss.numel() == 1:
            self._fit.add_loss(loss.detach())

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Release the checkpoint directory, also if there was nothing to train."""
        fit, self._fit = self._fit, None
        if fit is not None:
            fit.close(None)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Release the checkpoint directory without waiting for the other ranks."""
        fit, self._fit = self._fit, None
        if fit is not None:
            fit.close(exception)

    def __getstate__(self) -> dict[str, Any]:
        # Callbacks among the hyperparameters are pickled with Lightning's own checkpoints.
        return {**vars(self), "_fit": None}


class _CheckpointedFit:
    """Connects one call of ``Trainer.fit`` to a `Checkpointer`."""

    def __init__(
        self,
        trainer: Any,
        callback: Any,
        checkpoint: Checkpointer,
        replay: bool,
        directory: str | os.PathLike[str],
    ):
        self._trainer = trainer
        self._checkpoint = checkpoint
        self._directory = directory
        # A Trainer that has fitted before would continue without the callback, too.
        self._may_be_new_stage = trainer.global_step == 0
        self._part = TrainerPart(trainer, replay)
        # The learning rate and batch size finders remove the callbacks during their trials.
        self._patches = Patches(lambda: callback in trainer.callbacks)
        self._step = 0
        """The last step that the checkpointer knows of."""
        self._has_trained = False
        self._loss: Any = None
        """The sum of the losses since the last optimizer step."""
        self._needs_first_save = False

    def start(self) -> None:
        """Read the newest checkpoint, and wrap the Trainer's methods."""
        trainer = self._trainer
        part = self._part
        wrap = self._patches.wrap
        self._checkpoint.track(trainer=part, optimizers=part.optimizers)
        self._checkpoint.saves_start = False  # The Trainer has no optimizers or loaders yet.
        with part.reading():
            self._checkpoint.restore()
        part.decision = self._checkpoint._session.directory.decision
        self._needs_first_save = self._checkpoint.policy.rolls_back and not part.saved
        loop = trainer.fit_loop
        epoch_loop = trainer.fit_loop.epoch_loop
        # Lightning's handlers would requeue the job a second time.
        wrap(trainer._signal_connector, "register_signal_handlers", lambda original: None)
        if part.saved:  # It takes precedence over `ckpt_path`.
            connector = trainer._checkpoint_connector
            wrap(
                connector, "_restore_modules_and_callbacks", lambda *_, **__: part.restore_modules()
            )
        if part.saved or self._checkpoint.policy.rolls_back:
            wrap(part.metrics.results, "update_metrics", part.metrics.update)
            wrap(loop, "on_advance_end", part.metrics.end_epoch)
            wrap(trainer.strategy, "optimizer_step", part.gradients.optimizer_step)
        part.best_files.watch(self._patches)
        wrap(loop, "run", self._run)
        wrap(loop, "setup_data", part.loaders.create)
        wrap(loop, "_load_combined_loader_states", part.loaders.before_first_iter)
        wrap(loop, "on_run_start", self._start_training)
        wrap(loop, "on_advance_start", self._start_epoch)
        wrap(epoch_loop, "on_run_start", self._start_batches)
        wrap(epoch_loop, "advance", self._run_batch)
        wrap(loop, "on_run_end", self._end_training)

    def _run(self, original: Callable[[], None]) -> None:
        """Run the fit loop; after a rollback, resume it as a new process would."""
        self._checkpoint.can_rewind = True
        while True:
            with suppress(RolledBack):
                try:
                    original()
                except Exception as error:
                    self._checkpoint.check_error(error)
                    raise
                return
            with self._part.reading():
                self._checkpoint.restore()
            self._part.rewind()
            self._part.restore_modules()

    def add_loss(self, loss: Any) -> None:
        """Add the loss of a batch to that of the current optimizer step."""
        self._loss = loss if self._loss is None else self._loss + loss

    def _start_training(self, original: Callable[[], None]) -> None:
        saved = self._part.saved.get("lightning", {})
        max_epochs, _ = self._limits()
        if saved.get("epoch", 0) > max_epochs:  # Lightning refuses this, but cannot say why.
            self._step = saved["global_step"]
            self._check_stage(is_finished=True)
        self._part.start_training(original)
        self._step = self._trainer.global_step
        self._loss = None
        if not self._has_trained:  # The checkpoint was read before the strategy set up the model.
            self._checkpoint.remember_unsaved(self._step)

    def _limits(self) -> list[float]:
        limits = self._trainer.max_epochs, self._trainer.max_steps
        return [math.inf if limit in (None, -1) else limit for limit in limits]

    def _check_stage(self, is_finished: bool) -> None:
        if self._may_be_new_stage:
            self._may_be_new_stage = False
            module = self._trainer.lightning_module
            check_stage(self._directory, module, self._limits(), self._step, is_finished)

    def _start_epoch(self, original: Callable[[], None]) -> None:
        self._check_stage(is_finished=False)
        self._report_step(between_epochs=True)
        if self._part.saved:
            self._part.repeat_epoch_hooks(original)
        else:
            self._part.start_epoch()
            original()

    def _start_batches(self, original: Callable[[Any], None], fetcher: Any) -> None:
        self._has_trained = True
        if self._part.saved:
            self._part.restore_epoch(original, fetcher)
        else:
            self._part.loaders.start_epoch(original, fetcher)
        self._part.warn_of_lost_attributes()  # Only now: the epoch's hooks may set them.
        self._checkpoint.monitor.watch_gradients()

    def _run_batch(self, original: Callable[[Any], None], fetcher: Any) -> None:
        self._report_step(between_epochs=False)
        if not self._checkpoint.policy.rolls_back:
            self._part.loaders.advance(original, fetcher)
            return
        if self._needs_first_save:
            self._needs_first_save = False
            self._checkpoint.save(self._trainer.global_step)
        trainer = self._trainer
        skip_list = self._checkpoint.skip_list
        # Counting the batches of all ranks keeps the place in the epoch if the world size changes.
        start = trainer.fit_loop.epoch_loop.batch_progress.current.ready * trainer.world_size
        span = Span("trainer", trainer.current_epoch, start, start + trainer.world_size)
        if skip_list.drops(span):
            self._part.loaders.advance(self._drop_batch, fetcher)
            return
        skip_list.counted.append(CountedBatch(span))  # First, since the batch may raise.
        try:
            self._part.loaders.advance(original, fetcher)
        except StopIteration:  # The epoch had no further batch.
            skip_list.counted.pop()
            raise

    def _drop_batch(self, fetcher: Any) -> None:
        """Fetch and count a batch, without calling its hooks or stepping anything."""
        loop = self._trainer.fit_loop.epoch_loop
        fetched = next(fetcher)
        if is_a(fetcher, "_DataLoaderIterDataFetcher"):
            next(fetched)
        progress = loop.batch_progress
        progress.is_last_batch = fetcher.done
        for stage in ("ready", "started", "processed", "completed"):
            getattr(progress, f"increment_{stage}")()
        if loop._num_ready_batches_reached():
            loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)

    def _report_step(self, between_epochs: bool) -> None:
        """Let the checkpointer save or stop, if an optimizer step was taken since the last call."""
        step = self._trainer.global_step
        strategy = self._trainer.strategy
        ranks_wait = getattr(strategy, "ranks_wait", True)
        if step == self._step or not (ranks_wait or between_epochs):
            return
        if not ranks_wait:
            strategy.finish()
        self._step, loss, self._loss = step, self._loss, None
        try:
            self._checkpoint.step(step, not ranks_wait, loss=loss if ranks_wait else None)
        except Interrupted:
            if self._checkpoint._session.writer.last_complete == step:  # The save may have failed.
                self._part.best_files.finish()
            raise
        except CheckpointError as error:
            if self._checkpoint.stopping:
                raise
            log.warning("training continues without this checkpoint: %s", error)

    def _end_training(self, original: Callable[[], None]) -> None:
        """Save before the ``on_train_end`` hooks, which run again if the command is repeated."""
        self._check_stage(is_finished=True)
        if self._part.saved:  # The limit was lowered, so the interrupted epoch does not continue.
            self._part.abandon_epoch()
        if self._has_trained:
            getattr(self._trainer.strategy, "finish", lambda: None)()
            if getattr(self._trainer.strategy, "ranks_wait", True):
                self._checkpoint.check(self._trainer.global_step, self._loss)
            self._checkpoint.save(self._trainer.global_step)
        self._checkpoint.close()
        self._part.best_files.finish()
        end_stage(self._directory, self._trainer.lightning_module, self._limits())
        original()

    def close(self, error: BaseException | None) -> None:
        """Remove the wrappers, and release the checkpoint directory."""
        self._patches.remove()
        self._part.gradients.close()
        if error is None:
            self._checkpoint.close()
        else:
            self._checkpoint.__exit__(type(error), error, error.__traceback__)
