"""Callbacks that save checkpoints during ``model.fit``, or the model with the best metric."""

import inspect
import os
import sys
import weakref
from collections.abc import Callable, Mapping
from typing import Any, SupportsFloat

import keras
import numpy as np

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.parts.on_keras import fit_progress
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.keras.backend import NAME, to_numpy
from hpc_dl.keras.callbacks.coordination import add_coordinator, prepare_model
from hpc_dl.keras.callbacks.csv_logs import append_to_logs, cut_logs, log_lengths
from hpc_dl.keras.callbacks.divergence import BatchLosses, skip_next_batch
from hpc_dl.keras.callbacks.freezing import FrozenLayers
from hpc_dl.keras.callbacks.metrics import MetricStates
from hpc_dl.keras.callbacks.patches import calling_callback_list, take_data_source
from hpc_dl.keras.callbacks.resume import ResumableFit, finish_calls, skip_broadcasts
from hpc_dl.keras.callbacks.schedule import LearningRateScheduleCallback
from hpc_dl.keras.callbacks.state import CallbackStates
from hpc_dl.keras.keras2 import Callback
from hpc_dl.keras.optimizer import is_distributed
from hpc_dl.training.keras_api import default_keras, is_keras2, keras_of, learning_rate_variable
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
    """Save checkpoints during ``fit``, and resume from the latest when the script runs again.

    To find its position in the data, a resumed ``fit`` reads the completed batches of the
    interrupted epoch again, without training on them. If it stopped right after its first epoch, it
    reads that epoch again. A ``PyDataset`` with ``workers`` resumes exactly, unless
    ``steps_per_epoch`` differs from its length.

    An attribute of another callback is restored if it changes during training. One that is set in
    ``__init__`` or ``on_train_begin`` and then stays constant is set again. ``on_train_begin`` sees
    the script's initial weights and learning rate in every start, so what it derives from them is
    exact if the script is seeded. With your own ``Checkpointer``, it sees the restored model; the
    attributes that it sets are then restored too, with a warning if they differ. A callback with
    ``state_dict`` and ``load_state_dict`` decides for itself.

    A restart does not call the hooks of completed epochs again. As with ``BackupAndRestore``, it
    therefore loses their changes to variables outside ``model.variables``, such as a global one or
    that of a loss object, unless those are attributes of a callback. Python attributes of layers
    are lost too, except for ``trainable``, so derive them from the epoch in every
    ``on_epoch_begin``.

    An optimizer that a custom ``train_step`` calls must be an attribute of the model, unless it has
    no state. Otherwise ``fit`` raises ``OptionError``.

    In Keras 2, layers such as ``Dropout`` are switched to ``tf.random.Generator``; the state of
    other ``tf.random`` operations in a graph cannot be saved. On TensorFlow, data and callbacks
    must not draw from the same global generator, and a tracked ``tf.data`` iterator resumes only on
    the same number of ranks.

    >>> saves = hvd.callbacks.CheckpointCallback("checkpoints")  # doctest: +SKIP
    >>> model.fit(data, epochs=10, callbacks=[*others, saves])  # doctest: +SKIP

    Training continues with the next batch, and with the state of the model, its frozen layers, its
    optimizers, the metrics and the other callbacks. On a stop signal, or shortly before the job's
    time limit, ``fit`` saves and exits with code 75.

    Each further ``fit`` of a script with the same directory gets a subdirectory, ``fit-2`` and so
    on. A completed one only restores its result, or raises ``CheckpointError`` if its settings or
    data have changed. A script that skips finished folds, trials or stages therefore needs a
    directory for each. The settings are the plain arguments of the layers, the loss and the
    optimizer, but not those of a custom ``Model`` or of callbacks. NumPy arrays are compared
    completely, and other data by the first batch of an epoch.

    A ``CSVLogger`` continues its file, with each epoch once. With ``append=True``, no line is
    removed, so the file may repeat the epochs between the checkpoint and a crash.

    Given a ``Checkpointer`` instead of a directory, the callback only reports the steps to it. The
    script then restores, passes ``initial_epoch``, and places this callback last.
    """

    # Otherwise Keras waits for JAX's device in each step. `add_coordinator` keeps the calls on the
    # main thread.
    async_safe = NAME == "jax"

    def __init__(
        self,
        checkpoint: Checkpointer | str | os.PathLike[str],
        done: int = 0,
        *,
        replay_batches: bool = True,
        **options: Any,
    ):
        """Create the callback.

        Args:
            checkpoint: The checkpoint directory of this run, visible to all ranks; or a
                checkpointer that tracks the model.
            done: With a checkpointer, the number of completed steps, as returned by ``restore``.
            replay_batches: If the data is a reproducible stream that continues across epochs, as
                with ``repeat()`` and ``steps_per_epoch``, read the earlier epochs again when
                resuming. If False, the stream starts over, which is faster, and a completed
                ``fit`` accepts its result although its data has changed.
            options: With a directory, keyword arguments for `Checkpointer`, such as ``every_steps``
                and ``on_divergence``.

        Raises:
            OptionError: An argument is unknown, or belongs to the other form.
        """
        super().__init__()
        self._directory: str | os.PathLike[str] = ""
        self._replay = replay_batches
        self._options = options
        self._fit: ResumableFit | None = None
        self._reporter: Any = Callback()
        self.resumes_fit = isinstance(checkpoint, str | os.PathLike)
        """Whether the callback was given a directory."""
        if not isinstance(checkpoint, str | os.PathLike):
            if options:
                raise OptionError(
                    f"pass {', '.join(options)} to the Checkpointer, not the callback"
                )
            self._reporter = _StepReporter(checkpoint, done)
            return
        if done:
            raise OptionError(f"done={done} needs a Checkpointer; with a directory, omit it")
        valid = list(inspect.signature(Checkpointer).parameters)[1:]
        for name in options.keys() - valid:
            raise OptionError.unknown("option", name, valid)
        self._directory = checkpoint
        self._state = None

    def run_fit(
        self,
        model: keras.Model,
        initial_epoch: int,
        fit: Callable[[], keras.callbacks.History],
        arguments: Mapping[str, Any] | None = None,
    ) -> keras.callbacks.History:
        """Run ``fit`` with a checkpointer. ``model.fit`` calls this if `resumes_fit` is set.

        Args:
            arguments: The arguments of ``fit``, whose data identifies it.
        """
        given = {**(arguments or {}), "initial_epoch": initial_epoch}
        self._fit = ResumableFit(self._directory, self._options, self._replay, model, given)
        try:
            return self._fit.run(fit)
        finally:
            self._fit = None

    def set_model(self, model: keras.Model) -> None:
        """Prepare the model that will be trained."""
        super().set_model(model)
        prepare_model(model, expects_distributed=False)
        add_coordinator(model)
        self._reporter.set_model(model)
        if self._fit is not None and (source := take_data_source()) is not None:
            self._fit.attach(calling_callback_list(), source)

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Continue from the restored state.

        Raises:
            UnsupportedError: The callback has a directory, but no control of this ``fit``.
        """
        super().on_train_begin(logs)
        if self.resumes_fit and self._fit is None:
            raise UnsupportedError(
                "CheckpointCallback(directory) needs Keras' own fit(), outside TensorFlow 1 graph "
                "mode, and a plain list of callbacks; otherwise pass it a Checkpointer"
            )
        self._reporter.set_params(self.params or {})
        self._reporter.on_train_begin(logs)

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Admit waiting ranks."""
        self._reporter.on_epoch_begin(epoch, logs)

    def on_train_batch_begin(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Skip the batch if a rollback has blamed it."""
        self._reporter.on_train_batch_begin(batch, logs)

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Report the step, unless it is the last of its epoch."""
        self._reporter.on_train_batch_end(batch, logs)

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Report the last step of the epoch, so that its checkpoint includes the validation."""
        self._reporter.on_epoch_end(epoch, logs)

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        """Save the final checkpoint."""
        self._reporter.on_train_end(logs)


class _StepReporter(Callback):
    """Reports the steps of ``fit`` to a checkpointer that the script has restored.

    A script that resumes mid-epoch with a sampler runs the rest of that epoch as a *partial* fit.
    The next fit continues it: the callbacks keep their state, and the weights of its last step.
    """

    def __init__(self, checkpoint: Checkpointer, done: int):
        super().__init__()
        self._checkpoint = checkpoint
        self._done = done
        self._before = done
        self._ends = self._continues = self._is_partial = False
        self._members: tuple[int, ...] = ()
        """In an elastic job, the ranks with which ``fit`` started."""
        self._epoch = self._first_batch = 0
        self._position: list[Any] = [0, 0, None]
        """The epoch, its completed batches, and its length if that is known."""
        self._losses = BatchLosses()
        self._loss: SupportsFloat | None = None
        self._rate: Any = None
        """The restored learning rate, until the first epoch begins."""
        self._weights: list[Any] | None = None
        """The weights of a partial fit, before Keras or a callback replaces them at its end."""

    def set_model(self, model: keras.Model) -> None:
        super().set_model(model)
        self._coordinator = add_coordinator(model)
        self._list = calling_callback_list()
        self._others = list(getattr(self._list, "callbacks", ()))
        history = keras_of(model).callbacks.History
        self._states = CallbackStates([x for x in self._others if type(x) is not history], model)
        progress = fit_progress(model)
        saved = progress.state or {}
        self._saved = saved if progress.is_restored or saved.get("is_partial") else {}
        if progress.is_restored and not saved.get("has_ended"):
            cut_logs(self._others, model, saved.get("log_lengths", ()))
        self._loggers = append_to_logs(self._others, model) if self._saved else []
        if progress.is_restored and self._done:
            skip_broadcasts(self._others)
        if self._saved.get("has_ended"):  # The callbacks reset what they reset for any new fit.
            self._states.load(self._saved["callbacks"])
        self._states.before_setup()
        self._frozen = FrozenLayers(model)

    def state(self) -> dict[str, Any]:
        """Return the position and the state of the callbacks."""
        finish_calls(self._list)
        return {
            "batches": self._position,
            "callbacks": self._states.read(),
            "setup": self._states.setup(),
            "log_lengths": log_lengths(self._others, self._model),
            "trainable": self._frozen.state(),
        }

    def rank_state(self) -> None:
        """Return None: the script positions the data."""

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        checkpoint, saved, progress = self._checkpoint, self._saved, fit_progress(self.model)
        if saved and not saved.get("has_ended"):
            self._states.load_with_setup(saved, warns=progress.is_restored)
            self._frozen.load(saved)
        else:
            self._states.note_setup()
        if saved.get("weights") is not None:
            self.model.set_weights(saved["weights"])
        for logger in self._loggers:
            logger.append = False
        self._states.read()  # It warns now of what a restart would lose.
        self._position = list(saved.get("batches", [0, 0, None]))
        rate = learning_rate_variable(self.model.optimizer) if saved else None
        self._rate = None if rate is None else np.array(to_numpy(rate))
        self._saved = {}
        self._weights = None
        progress.running, progress.is_restored = weakref.ref(self), False
        checkpoint.unfinished = ""
        self._continues = False
        self._is_partial = False
        # Without a sampler, `fit` can repeat the same batches only from the start of an epoch.
        checkpoint.holds_saves = checkpoint.policy.rolls_back and not checkpoint.shares_samples
        checkpoint.monitor.watch_gradients()
        checkpoint.keeps_ranks = True  # This callback chooses when to admit new ones.
        if checkpoint.elastic is not None:
            self._members = checkpoint.elastic.members

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        if self._done > self._before and not self._checkpoint.shares_samples:
            if self._checkpoint.holds_saves:
                self._checkpoint.save(self._done)
            self._checkpoint.change_ranks(self._done)
        steps, (saved_epoch, done, length) = self.params.get("steps"), self._position
        self._first_batch = 0
        if done and saved_epoch == epoch:
            if (
                steps
                and length != steps
                and (self._checkpoint.shares_samples or steps + done == length)
            ):
                self._first_batch = done
                self._is_partial = True
            elif length == steps and not self._checkpoint.shares_samples:
                self._done -= done  # The epoch is repeated, and must not be counted twice.
                self._checkpoint._omissions.allow_repeat(done)
            if self._rate is not None:  # `LearningRateScheduler` has seen this epoch begin before.
                learning_rate_variable(self.model.optimizer).assign(self._rate)
        for callback in self._others:
            if isinstance(callback, LearningRateScheduleCallback):
                callback.first_batch = self._first_batch
        self._position = [epoch, self._first_batch, steps and steps + self._first_batch]
        self._before, self._epoch, self._rate = self._done, epoch, None
        self._losses = BatchLosses()

    def on_train_batch_begin(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        self._frozen.before_step()
        if self._checkpoint.skips(self._before + batch + 1):
            skip_next_batch(self.model, self._losses.skip())

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        steps = self.params.get("steps")
        # With `steps_per_execution`, `batch` is the last one run, and may exceed the epoch.
        done = min(batch + 1, steps or batch + 1)
        self._done, self._position[1] = self._before + done, self._first_batch + done
        self._loss = self._losses.add(logs or {})
        self._ends = done == steps
        if not self._ends:
            self._report()

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        if self._ends or not self.model.stop_training:
            self._position = [epoch + 1, 0, None]
        if self._ends:
            self._ends = False
            self._report()
        if self._is_partial or self._continues:
            self._weights = self.model.get_weights()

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
        progress, weights, self._weights = fit_progress(self.model), self._weights, None
        is_partial = weights is not None
        if weights is not None and all(map(np.array_equal, weights, self.model.get_weights())):
            weights = None
        ending = {"has_ended": not is_partial, "is_partial": is_partial, "weights": weights}
        progress.state, progress.running = self.state() | ending, lambda: None
        self._checkpoint.keeps_ranks = self._checkpoint.holds_saves = False
        if self._continues and self._epoch + 1 < self.params.get("epochs", 0):
            self._checkpoint.unfinished = _UNFINISHED.format(epoch=self._epoch + 1)
            return
        self._checkpoint.save(self._done)
        self._checkpoint.wait()


class BestModelCheckpoint(MetricStates, keras.callbacks.ModelCheckpoint):
    """Save the model on rank 0 whenever a metric, averaged over the ranks, improves."""

    _is_collective = True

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
        self.filepath = path
        self._mode = mode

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
