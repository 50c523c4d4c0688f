"""Callbacks that save checkpoints during ``model.fit``, or the model with the best metric."""

import os
import sys
from typing import Any

import keras

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.core.keras_api import default_keras, is_keras2, keras_of
from hpc_dl.errors import OptionError
from hpc_dl.keras.callbacks.coordination import FitCoordinator, add_coordinator
from hpc_dl.keras.callbacks.divergence import BatchLosses, skip_next_batch
from hpc_dl.keras.callbacks.metrics import MetricStates
from hpc_dl.keras.keras2 import Callback
from hpc_dl.keras.optimizer import is_distributed
from hpc_dl.world import broadcast_object, rank

_UNFINISHED = (
    "fit() ended in epoch {epoch} because the set of ranks changed and the samples were "
    "resharded, and it was not called again. Call it in a loop, `while sampler.epoch < epochs:`; "
    "the training run is saved, and resumes when the job is restarted"
)


class PreserveRandomState(Callback):
    """Restores, when training begins, the random state that torch had before ``fit``.

    On torch, ``fit`` first takes a batch to build the metrics, for which the data loader draws
    random numbers. A resumed run would therefore draw once more than an uninterrupted one.
    """

    def __init__(self) -> None:
        """Store the state of torch's generator; create the callback just before ``fit``."""
        super().__init__()
        on_torch = keras.backend.backend() == "torch"
        self._state = sys.modules["torch"].get_rng_state() if on_torch else None

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Restore the state of torch's generator, in the first ``fit`` only."""
        if self._state is not None:
            sys.modules["torch"].set_rng_state(self._state)
            self._state = None


class CheckpointCallback(PreserveRandomState):
    """Report each step of ``fit`` to a ``Checkpointer``.

    Place it last, so that checkpoints include the effects of the other callbacks. The last step of
    an epoch is reported only after validation and the other callbacks have run, because a run that
    resumes there starts with the next epoch.

    The checkpointer's ``on_divergence`` applies. For ``"rollback"``, create this callback and call
    ``fit`` in the function that ``Checkpointer.run`` receives.

    >>> checkpoint = Checkpointer("run/checkpoints").track(model=model)  # doctest: +SKIP
    >>> done = checkpoint.restore() or 0  # doctest: +SKIP
    >>> model.fit(  # doctest: +SKIP
    ...     data,
    ...     initial_epoch=done // steps,
    ...     epochs=10,
    ...     callbacks=[hvd.callbacks.CheckpointCallback(checkpoint, done)],
    ... )
    """

    def __init__(self, checkpoint: Checkpointer, done: int = 0):
        """Create the callback.

        Args:
            checkpoint: The checkpointer that tracks the model.
            done: The number of steps already completed, as returned by ``restore``.
        """
        super().__init__()
        self._checkpoint, self._done = checkpoint, done
        self._before = done
        self._ends = False
        self._coordinator: FitCoordinator | None = None
        self._members: tuple[int, ...] = ()
        """In an elastic job, the ranks with which ``fit`` started."""
        self._epoch, self._continues = 0, False
        self._losses = BatchLosses()
        self._loss: float | None = None

    def set_model(self, model: Any) -> None:
        """Attach the callback to the model that will be trained."""
        super().set_model(model)
        self._coordinator = add_coordinator(model)

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Stop the checkpointer from admitting new ranks; this callback chooses when to do so."""
        super().on_train_begin(logs)
        self._checkpoint.unfinished, self._continues = "", False
        # Without a sampler, `fit` can repeat the same batches only from the start of an epoch.
        self._checkpoint.holds_saves = (
            self._checkpoint.policy.rolls_back and not self._checkpoint.shares_samples
        )
        self._checkpoint.monitor.watch_gradients()
        if self._checkpoint.elastic is not None:
            self._checkpoint.keeps_ranks = True
            self._members = self._checkpoint.elastic.members

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Record the steps completed before this epoch, and admit waiting ranks."""
        if self._done > self._before and not self._checkpoint.shares_samples:
            if self._checkpoint.holds_saves:
                self._checkpoint.save(self._done)
            self._checkpoint.change_ranks(self._done)
        self._before, self._epoch = self._done, epoch
        self._losses = BatchLosses()

    def on_train_batch_begin(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Skip the batch if a rollback has blamed it."""
        if self._checkpoint.skips(self._before + batch + 1):
            skip_next_batch(self.model, self._losses.skip())

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Report the step count. With ``steps_per_execution``, ``batch`` is the last one run."""
        steps = (self.params or {}).get("steps")
        self._done = self._before + min(batch + 1, steps or batch + 1)
        self._loss = self._losses.add(logs or {})
        self._ends = steps is not None and batch + 1 >= steps
        if not self._ends:
            self._report()

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Report the last step of the epoch, if ``on_train_batch_end`` deferred it."""
        if self._ends:
            self._ends = False
            self._report()

    def _report(self) -> None:
        """Report a step, and end ``fit`` if the dataset is sharded for an outdated set of ranks."""
        checkpoint = self._checkpoint
        checkpoint.step(self._done, loss=self._loss)
        ranks = checkpoint.elastic
        if ranks is None or self._coordinator is None or not checkpoint.shares_samples:
            return
        if ranks.change_is_due or ranks.members != self._members:
            self._continues = True
            self._coordinator.end_fit(lambda: checkpoint.change_ranks(self._done))

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        """Save the final checkpoint."""
        self._checkpoint.keeps_ranks = self._checkpoint.holds_saves = False
        if self._continues and self._epoch + 1 < (self.params or {}).get("epochs", 0):
            self._checkpoint.unfinished = _UNFINISHED.format(epoch=self._epoch + 1)
            return
        self._checkpoint.save(self._done)
        self._checkpoint.wait()


class BestModelCheckpoint(MetricStates, keras.callbacks.ModelCheckpoint):
    """Save the model on rank 0 whenever a metric, averaged over the ranks, improves."""

    def __init__(
        self,
        monitor: str = "val_loss",
        verbose: int = 0,
        save_weights_only: bool | str = False,
        mode: str = "auto",
        save_freq: str = "epoch",
        filepath: str | None = None,
    ):
        """Create the callback.

        Args:
            monitor: The name of the metric.
            verbose: If 1, print a line when the model is saved.
            save_weights_only: Save only the weights. In ``horovod.keras`` the third and fourth
                arguments are the mode and the frequency, so a string here is read that way.
            mode: ``"min"``, ``"max"``, or ``"auto"`` to infer it from the metric's name.
            save_freq: Must be ``"epoch"``, because metrics are averaged at the end of each epoch.
            filepath: Defaults to ``best_model.keras``, or ``best_model.weights.h5`` for weights
                only.
        """
        if isinstance(save_weights_only, str):
            given, save_weights_only = save_weights_only, False
            mode, save_freq = given, save_freq if mode == "auto" else mode
        if save_freq != "epoch":
            raise OptionError(
                f"save_freq={save_freq!r}; valid: 'epoch', because metrics are averaged once per "
                "epoch"
            )
        default = "best_model.weights.h5" if save_weights_only else "best_model.keras"
        path = default if filepath is None else os.fspath(filepath)
        super().__init__(
            path if default_keras() is keras else default,  # Keras 2 has more file formats.
            monitor=monitor,
            verbose=verbose,
            save_best_only=True,
            save_weights_only=save_weights_only,
            mode=mode,
            save_freq="epoch",
        )
        self.filepath, self._mode = path, mode

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Average the metric over the ranks, and save on rank 0 if it is the best so far."""
        logs = dict(logs or {})
        logs.update(self._combine(logs, [self.monitor] if self.monitor in logs else []))
        if is_distributed(self.model.optimizer):
            self.model.optimizer.consolidate_state()
        if rank() == 0 and is_keras2(self.model):
            self._save_in_keras2(epoch, logs)
        elif rank() == 0:
            super().on_epoch_end(epoch, logs)  # It warns if the metric does not exist.
        self.best: Any = broadcast_object(self.best)

    def _save_in_keras2(self, epoch: int, logs: dict[str, Any]) -> None:
        saver = keras_of(self.model).callbacks.ModelCheckpoint(
            self.filepath,
            self.monitor,
            self.verbose,
            save_best_only=True,
            save_weights_only=self.save_weights_only,
            mode=self._mode,
            initial_value_threshold=self.best,
        )
        saver.set_model(self.model)
        saver.on_epoch_end(epoch, logs)
        self.best = saver.best
