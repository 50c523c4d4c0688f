"""Resume ``model.fit`` at the next batch, for ``CheckpointCallback(directory)``.

A resumed ``fit`` goes through these stages:

1. The checkpoint is restored before any callback's ``on_train_begin``.
2. The callbacks begin the training, and an interrupted epoch, as usual, because they open files and
   create objects there. They begin the training with the initial variables, as in the first start.
   What they change of the restored state is undone.
3. The data returns to its position (``replay``). Keras' own loop runs over the completed batches of
   the interrupted epoch, without training or callbacks.
4. The result of a finished fit is refused if that fit has trained something else (``identity``).

The last checkpoint of a ``fit`` precedes its end, where Keras swaps in moving averages and
``EarlyStopping`` the best weights. A completed ``fit`` thus repeats only that end, and one with
more ``epochs`` continues as if it had had them from the start. If the end changes the weights, they
are saved under a name of their own, which ``export`` and ``load`` prefer.
"""

import json
import logging
import os
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, SupportsFloat

import keras
import numpy as np

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.divergence.rollback import RolledBack
from hpc_dl.checkpoint.parts import generators
from hpc_dl.checkpoint.parts.base import is_model_parallel
from hpc_dl.checkpoint.parts.on_keras import (
    fit_progress,
    model_variables,
    sync_variables,
)
from hpc_dl.checkpoint.ranks.coordination import all_maxima
from hpc_dl.checkpoint.rehearsal import current_rehearsal
from hpc_dl.checkpoint.storage.lookup import END_OF_FIT, step_of_name
from hpc_dl.comm import Op
from hpc_dl.errors import CheckpointError, OptionError
from hpc_dl.keras.backend import NAME, to_numpy
from hpc_dl.keras.callbacks import identity
from hpc_dl.keras.callbacks.broadcast import BroadcastGlobalVariablesCallback, is_built
from hpc_dl.keras.callbacks.csv_logs import append_to_logs, cut_logs, log_lengths
from hpc_dl.keras.callbacks.divergence import BatchLosses, result_without_training, skip_next_batch
from hpc_dl.keras.callbacks.freezing import FrozenLayers
from hpc_dl.keras.callbacks.metrics import model_metrics
from hpc_dl.keras.callbacks.replay import DataPosition
from hpc_dl.keras.callbacks.state import CallbackStates, States
from hpc_dl.keras.callbacks.unsaved_optimizers import UnsavedOptimizers
from hpc_dl.keras.fitting.shares import share_of, worker_options
from hpc_dl.keras.optimizer import is_distributed
from hpc_dl.keras.patches import is_shuffled_by_rank, keep_common_order
from hpc_dl.runs.experiment import FIT, Relation, describe_refusal
from hpc_dl.stopping.children import protect_children
from hpc_dl.training.keras_api import (
    is_keras2,
    keras_of,
    optimizer_variables,
)
from hpc_dl.training.omissions import warn_of_omission
from hpc_dl.world import global_process_set, is_initialized, rank, size
from hpc_dl.world.collectives import allreduce_now

log = logging.getLogger("hpc_dl")

Hook = Callable[..., None]
Logs = dict[str, Any] | None
#: Variables with copies of their values.
Values = list[tuple[Any, Any]]

_OWN_DIRECTORY = "give each fit() a directory of its own, such as checkpoints/fold3"

#: For each directory, the number of fits that this process has completed, and their last step.
completed_fits: dict[str, tuple[int, int]] = {}
#: The checkpointer of the last fit by its directory, if that fit raised an exception.
_abandoned: dict[str, Checkpointer] = {}


@dataclass
class FitPosition:
    """How far one call of ``fit`` has come."""

    number: int
    """The number of earlier fits with this directory."""
    first_step: int
    """The steps of those fits, whose count this one continues."""
    first_epoch: int
    step: int
    steps: int | None = None
    """The number of batches per epoch, if Keras knows it."""
    lengths: list[int] = field(default_factory=list)
    """The number of batches in each completed epoch."""
    batch: int = 0
    """The number of completed batches in the current epoch."""
    is_stopped: bool = False
    """Whether a callback has ended the training."""
    logs: dict[str, Any] = field(default_factory=dict)
    """The logs of the last batch or epoch."""

    @property
    def epoch(self) -> int:
        """The current epoch."""
        return self.first_epoch + len(self.lengths)


class ResumableFit:
    """Connects one call of ``model.fit`` to a `Checkpointer` of its own.

    It wraps the hooks of the whole ``CallbackList``, so the order of the callbacks does not matter.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        options: Mapping[str, Any],
        replay_batches: bool,
        model: Any,
        arguments: Mapping[str, Any],
    ):
        if (rehearsal := current_rehearsal()) is not None:
            directory = rehearsal.directory(directory)
        self._key, self._model, self._replay = os.path.abspath(directory), model, replay_batches
        number, step = completed_fits.get(self._key, (0, 0))
        self._start = partial(FitPosition, number, step, arguments.get("initial_epoch", 0), step)
        self._position = self._start()
        self._folder = identity.fit_folder(Path(directory), number)
        self._arguments = arguments
        self._share = share_of(arguments.get("x"))
        samples = None if self._share is None else self._share.samples
        self._arrays = identity.array_digest(arguments if samples is None else samples.arguments)
        self.validation: dict[str, int] = {}
        """The digest of the validation samples, if ``hvd.fit`` has found one."""
        self._settings: identity.Settings = {}
        self._initial_weights = ""
        self._last_weights: str | None = None
        """The digest of the weights in the last checkpoint, once no step follows it."""
        if (abandoned := _abandoned.pop(self._key, None)) is not None and not abandoned.stopping:
            # A background save keeps the directory locked. New elastic ranks cannot join this wait.
            if abandoned.elastic is None:
                with suppress(CheckpointError):
                    abandoned.wait()
            abandoned.close()
        _abandoned.clear()
        if _has_process_workers(arguments):
            # A fork of TensorFlow can deadlock before it runs any Python, and so ignore the SIGTERM
            # of its pool once the checkpointer handles that signal. Protected workers get SIGKILL.
            protect_children()
        self._checkpoint = Checkpointer(self._folder, **options)
        self._initial_states: States | None = None
        """The attributes of the callbacks before the first attempt, if there may be rollbacks."""
        self._setup: States | None = None
        """The attributes that ``on_train_begin`` set in the first attempt, kept for rollbacks."""
        self._optimizers = UnsavedOptimizers(model)
        self._is_tracking = False
        self._skipped: int | None = None
        """While the completed batches of an epoch are skipped, their number so far."""
        self._train: Any = None
        """The model's own training function during that time."""

    def run(self, fit: Callable[[], Any]) -> Any:
        """Call ``fit``, again after each rollback, and return its result."""
        checkpoint = self._checkpoint
        checkpoint.can_rewind = checkpoint.keeps_ranks = True
        checkpoint.saves_start = False  # The callbacks have not begun when it restores.
        with checkpoint, self._optimizers.observing():
            while True:
                try:
                    history = self._fit_or_roll_back(fit)
                    break
                except RolledBack:
                    if self._share is not None:  # Keras reads the length of the first epoch again.
                        self._share.start_before(self._position.first_epoch)
                    continue
                except BaseException:
                    _abandoned[self._key] = checkpoint
                    raise
                finally:
                    self._detach()
            self._save_result()
        self._record(is_finished=True)
        completed_fits[self._key] = self._position.number + 1, self._position.step
        return history

    def _save_result(self) -> None:
        """Save the weights that ``fit`` has ended with, if its last checkpoint has other ones."""
        if self._last_weights is None:
            return
        step = self._position.step
        is_changed = self._last_weights != identity.weight_digest(self._model)
        # The weights of a sharded model have no digest.
        is_due = is_changed or is_model_parallel()
        is_saved = _is_first_rank() and step_of_name(self._folder, END_OF_FIT) == step
        agreed = all_maxima(self._checkpoint._session.group, "result", [is_due, is_saved])
        is_due, is_saved = map(bool, agreed)
        # An earlier start has saved it, unless this one has trained to the same step again.
        if (is_due and not is_saved) or (is_saved and self._has_trained):
            self._checkpoint.save(step, name=END_OF_FIT)

    def _record(self, is_finished: bool) -> None:
        if self._position.number and _is_first_rank():
            identity.record_fit(self._folder, self._settings, is_finished)

    def _fit_or_roll_back(self, fit: Callable[[], Any]) -> Any:
        """Call ``fit``. An exception that follows a divergence becomes ``RolledBack``."""
        try:
            return fit()
        except Exception as error:
            self._checkpoint.check_error(error)
            raise

    def attach(self, callbacks: Any, source: Any) -> None:
        """Wrap the hooks of a ``CallbackList``, whose ``fit`` takes its batches from ``source``."""
        self._callbacks, self._position = callbacks, self._start()
        self._source = source
        self._data = DataPosition(self._model, source, self._replay, self._share, self._arguments)
        self._losses = BatchLosses()
        self._loss: SupportsFloat | None = None
        self._saved: dict[str, Any] = {}
        """The restored state of the fit, until training continues."""
        self._generators: dict[str, Any] = {}
        """The restored states of the global RNGs, which are loaded after the replay."""
        self._has_trained = self._is_step_due = self._is_saved = False
        self._has_same_steps = self._has_same_start = True
        """Whether the length of an epoch, and the steps of earlier fits, are as they were saved."""
        for event in ("train", "epoch", "train_batch"):
            for name in (f"on_{event}_begin", f"on_{event}_end"):
                hook = partial(getattr(self, f"_{name}"), getattr(callbacks, name))
                setattr(callbacks, name, hook)

    def _detach(self) -> None:
        """Leave nothing in the model that would affect another ``fit``."""
        model, progress = self._model, fit_progress(self._model)
        progress.running, progress.is_restored = lambda: None, False
        progress.state = progress.rank_state = None
        if not is_keras2(model):
            model._initial_epoch = None
        if self._skipped is not None:
            model.train_function = self._train
            self._skipped = None

    def state(self) -> dict[str, Any]:
        """Return the position, the state of the callbacks, and what identifies the fit."""
        finish_calls(self._callbacks)
        self._optimizers.check()
        position = {name: x for name, x in vars(self._position).items() if name != "logs"}
        return {
            "position": list(position.items()),
            "callbacks": self._states.read(),
            "setup": self._states.setup(),
            "settings": json.dumps(self._settings),
            "epochs": self._callbacks.params["epochs"],
            "size": _size(),
            "backend": NAME,
            "validation": list(self.validation.items()),
            "trainable": self._frozen.state(),
            "is_shuffled_by_rank": is_shuffled_by_rank(self._source),
            "log_lengths": log_lengths(self._callbacks.callbacks, self._model),
        }

    def rank_state(self) -> dict[str, Any]:
        """Return this rank's metrics and its record of the data."""
        logs = {name: _host_value(value) for name, value in self._position.logs.items()}
        metrics = self._metric_variables() if self._position.batch else []
        return {
            "data": self._data.state(),
            "arrays": self._arrays,
            "initial_weights": self._initial_weights,
            "logs": logs,
            # Each rank may have a log of its own. After a resize, only those of rank 0 are known.
            "log_lengths": log_lengths(self._callbacks.callbacks, self._model),
            "metrics": list(map(to_numpy, metrics)),
        }

    # --- hooks ------------------------------------------------------------------------

    def _on_train_begin(self, callbacks: Hook, logs: Logs = None) -> None:
        checkpoint = self._checkpoint
        model = self._model
        self._prepare()
        initial_generators = generators().rank_state()
        # A rollback keeps what the callbacks have set up, so it does not need the variables.
        is_needed = self._states.has_custom_setup and self._setup is None
        initial_values = _read_variables(model) if is_needed else []
        step = checkpoint.restore()
        if fit_progress(model).is_restored:
            self._generators = generators().rank_state()
            generators().load_rank_states([initial_generators], 0, 1)
            self._resume(step or 0, partial(callbacks, logs), initial_values)
        else:
            callbacks(logs)
            self._states.note_setup()
            self._record(is_finished=False)
        self._states.read()  # It warns now of what a restart would lose.
        if checkpoint.policy.rolls_back and self._setup is None:
            self._setup = self._states.copy_setup()
        fit_progress(model).running = weakref.ref(self)
        if checkpoint.policy.rolls_back and not fit_progress(model).is_restored:
            if not is_built(model):
                raise OptionError(
                    "on_divergence='rollback' saves the initial weights, but the model has none "
                    "yet; give it an Input, or call it on some data before fit()"
                )
            checkpoint.save(self._position.step)
        checkpoint.monitor.watch_gradients()

    def _on_epoch_begin(self, callbacks: Hook, epoch: int, logs: Logs = None) -> None:
        position, self._losses = self._position, BatchLosses()
        if position.batch:
            with _preserved(self._model):
                callbacks(epoch, logs)
            self._skip_completed_batches()
            return
        if self._has_trained:
            self._checkpoint.change_ranks(position.step)
        callbacks(epoch, logs)
        if not self._has_trained:
            self._states.read()  # It notes attributes that each epoch sets, and later resets.
        self._data.record_generators()

    def _on_train_batch_begin(self, callbacks: Hook, batch: int, logs: Logs = None) -> None:
        if self._skipped is None:
            self._frozen.before_step()
            callbacks(batch, logs)
            if self._checkpoint.skips(self._position.step + 1):
                skip_next_batch(self._model, self._losses.skip())
            self._data.record_batch(self._position.epoch, is_first=batch == 0)
            self._optimizers.begin_step()

    def _on_train_batch_end(self, callbacks: Hook, batch: int, logs: Logs = None) -> None:
        """Count the batches up to ``batch``, which may exceed the length of the epoch."""
        position = self._position
        done = min(batch + 1, position.steps or batch + 1)
        if self._skipped is None:
            self._optimizers.end_step()
            callbacks(batch, logs)
        self._loss = self._losses.add(logs or {})
        if self._skipped is not None:
            self._skipped = done
            if done >= position.batch:
                self._continue_epoch()
            return
        if (rehearsal := current_rehearsal()) is not None and not position.lengths:
            may_have_state = self._arrays is None and not self._data.is_stream
            has_more_epochs = position.epoch + 1 < self._callbacks.params["epochs"]
            rehearsal.replays_all = may_have_state and has_more_epochs
        position.step += done - position.batch
        position.batch, position.logs = done, logs or {}
        self._has_trained, self._is_step_due, self._is_saved = True, True, False
        # The last step of an epoch waits for the validation, which a restart then does not repeat.
        if done != position.steps and not self._model.stop_training:
            self._report_step()

    def _on_epoch_end(self, callbacks: Hook, epoch: int, logs: Logs = None) -> None:
        if self._skipped is not None:  # The data has become shorter.
            self._data.is_exact = False
            self._continue_epoch()
        position = self._position
        callbacks(epoch, logs)
        position.lengths.append(position.batch)
        position.batch, position.logs = 0, dict(logs or {})
        position.is_stopped = bool(self._model.stop_training)
        if position.is_stopped or epoch + 1 >= self._callbacks.params["epochs"]:
            self._save_last()
        elif self._is_step_due:
            self._report_step()

    def _on_train_end(self, callbacks: Hook, logs: Logs = None) -> None:
        if self._has_trained and not self._is_saved:  # Keras 2 has run out of data.
            self._position.is_stopped = True
            self._save_last()
        callbacks(logs or self._position.logs)

    # --- saving -----------------------------------------------------------------------

    def _report_step(self, at_once: bool = False) -> None:
        self._is_step_due = False
        self._checkpoint.step(self._position.step, at_once, loss=self._loss)

    def _save_last(self) -> None:
        checkpoint = self._checkpoint
        if self._is_step_due:
            checkpoint.holds_saves = True
            try:  # A stop signal would be forgotten when the checkpointer closes.
                self._report_step(at_once=not checkpoint.policy.rolls_back)
            finally:
                checkpoint.holds_saves = False
        checkpoint.save(self._position.step)
        self._is_saved = True
        self._last_weights = identity.weight_digest(self._model)

    def _metric_variables(self) -> list[Any]:
        return [variable for metric in model_metrics(self._model) for variable in metric.variables]

    # --- resuming ---------------------------------------------------------------------

    def _prepare(self) -> None:
        """Track the model, and note the initial state of the callbacks."""
        model = self._model
        callbacks = self._callbacks.callbacks
        if any(isinstance(x, keras_of(model).callbacks.BackupAndRestore) for x in callbacks):
            raise OptionError(
                "both CheckpointCallback and BackupAndRestore would restore the model; remove "
                "BackupAndRestore"
            )
        self._position.steps = self._callbacks.params.get("steps")
        self._states = CallbackStates(callbacks, model)
        self._optimizers.begin_training(callbacks)
        fit_progress(model).is_restored = False
        if not self._is_tracking:
            self._is_tracking, self._settings = True, identity.read_settings(model)
            self._initial_weights = identity.weight_digest(model)
            _use_savable_generators(model)
            self._frozen = FrozenLayers(model)
            self._checkpoint.track(model=model)
        if self._initial_states is not None:
            self._states.load(self._initial_states, is_saved=False)
        elif self._checkpoint.policy.rolls_back:
            self._initial_states = self._states.copy()
        self._states.before_setup()

    def _resume(self, step: int, begin_training: Callable[[], None], initial: Values) -> None:
        """Begin the training from a restored checkpoint, and replay the completed epochs."""
        model, progress = self._model, fit_progress(self._model)
        shared, own = progress.state or {}, progress.rank_state or {}
        # JAX has the metrics of all ranks in each, and shuffles arrays in another order.
        if (shared.get("backend") == "jax") != (NAME == "jax"):
            own = {}
        self._saved = {"callbacks": {}, "metrics": []} | shared | own
        self._position = position = self._restored_position(step)
        stops = position.is_stopped or position.epoch >= self._callbacks.params["epochs"]
        if not stops and self._has_other_validation():
            details = (
                "This fit() validates on other samples than before, so it may have trained on "
                "them. If the data is split at random, the split needs a seed: call "
                "keras.utils.set_random_seed(0) first, or pass a seed such as random_state=0 to "
                "the function that splits it. Then train from the start."
            )
            raise CheckpointError(describe_refusal(self._folder, [FIT], details))
        skip_broadcasts(self._callbacks.callbacks)
        if not shared.get("is_shuffled_by_rank"):
            keep_common_order(self._source)
        if not position.is_stopped and position.epoch < shared.get("epochs", 0):
            cut_logs(self._callbacks.callbacks, model, self._saved.get("log_lengths", ()))
        loggers = append_to_logs(self._callbacks.callbacks, model)
        with _preserved(model):
            _assign(initial)
            begin_training()
        for logger in loggers:
            logger.append = False
        self._saved["callbacks"] = self._states.keep_setup(self._saved, self._setup)
        self._states.load(self._saved["callbacks"])
        self._frozen.load(self._saved)
        self._data.load(own.get("data") if self._data.is_exact else None)
        self._data.reads_first_epoch = not (stops or position.batch) and len(position.lengths) == 1
        self._data.replay_epochs(position.first_epoch, position.lengths, position.is_stopped)
        model.stop_training = position.is_stopped
        if stops:
            self._last_weights = identity.weight_digest(model)
        if stops or not position.batch:
            self._end_replay(is_training=not stops)

    def _has_other_validation(self) -> bool:
        """Return whether the validation samples have changed, and the user has not accepted it."""
        saved = self._saved.get("validation", ())
        differs = any(self.validation.get(key, digest) != digest for key, digest in saved)
        return differs and not self._checkpoint._decision.accepts(FIT)

    def _restored_position(self, step: int) -> FitPosition:
        """Return the saved position, adjusted to the current length of an epoch.

        Raises:
            OptionError: ``initial_epoch`` has changed.
            CheckpointError: The position is unknown, or belongs to another fit.
        """
        now = self._position
        steps = self._position.steps
        if "position" in self._saved:
            saved = FitPosition(**dict(self._saved["position"]), logs=self._saved.get("logs", {}))
        elif steps:  # It was saved with `CheckpointCallback(checkpointer, done)`.
            epochs, batch = divmod(step - now.first_epoch * steps, steps)
            saved = FitPosition(0, 0, now.first_epoch, step, steps, [steps] * epochs, batch)
        else:
            raise CheckpointError(
                f"the checkpoint in {self._folder} has only a step count; pass steps_per_epoch to "
                "fit(), from which its epoch follows"
            )
        if saved.number != now.number:
            raise CheckpointError(
                f"this is call {now.number + 1} of fit() with {self._key}, but the restored state "
                f"is that of call {saved.number + 1}. In an elastic job, new ranks can only enter "
                "the first fit(); use hvd.elastic.run for several"
            )
        if saved.first_epoch != now.first_epoch:
            raise OptionError(
                f"initial_epoch={now.first_epoch}, but the fit() in {self._folder} began with "
                f"{saved.first_epoch}; pass that, because CheckpointCallback finds the epoch "
                f"itself. If that was another fit(), {_OWN_DIRECTORY}"
            )
        self._has_same_steps = saved.steps == steps
        self._has_same_start = saved.first_step == now.first_step
        if saved.steps != steps:
            self._data.is_exact = False
            if saved.steps and steps:
                saved.lengths = [steps] * len(saved.lengths)
                if saved.batch:
                    saved.batch = max(1, saved.batch * steps // saved.steps)
            saved.steps = steps
        return saved

    def _skip_completed_batches(self) -> None:
        """Make ``fit`` read the next batches without training, until `_continue_epoch`."""
        position = self._position
        self._train = self._model.train_function

        def skip(*arguments: Any) -> Any:
            self._data.skip(position.epoch, self._skipped or 0, arguments[-1])
            return result_without_training(arguments, position.logs)

        self._skipped = 0
        self._model.train_function = skip
        self._data.resume_epoch(position.epoch)

    def _continue_epoch(self) -> None:
        self._position.batch, self._skipped = self._skipped or 0, None
        self._model.train_function = self._train
        sync_variables(self._model)
        self._states.load(self._saved["callbacks"])
        self._load_metrics(self._saved["metrics"])
        self._frozen.load(self._saved)  # `on_epoch_begin` has run once more.
        self._end_replay(is_training=True)

    def _load_metrics(self, values: list[Any]) -> None:
        model = self._model
        batch = self._data.last_batch
        if len(self._metric_variables()) < len(values) and batch is not None:
            # On TensorFlow, the first step creates the compiled metrics.
            with suppress(Exception), _preserved(model):  # A custom model may have no test step.
                model.test_step(batch)
            model.reset_metrics()
        variables = self._metric_variables()
        if [tuple(v.shape) for v in variables] == [np.shape(x) for x in values]:
            for variable, value in zip(variables, values, strict=True):
                variable.assign(value)
        else:
            _warn("the training metrics of this epoch cover only the batches after the restart")

    def _end_replay(self, is_training: bool) -> None:
        self._data.restore_generators(self._generators)
        is_exact = self._check_identity(is_training)
        is_resized = self._saved.get("size", _size()) != _size()
        self._data.last_batch = None
        self._saved = {}
        if is_training:
            self._record(is_finished=False)
        if is_training and is_resized and self._share is not None:
            if not self._has_same_steps and _is_first_rank():
                log.info(
                    "the global batch has changed with the number of ranks; the epoch continues "
                    "at the same fraction of its data"
                )
        elif is_training and not is_exact:
            _warn(
                "the order of the batches is not reproducible, so this run will differ from an "
                "uninterrupted one"
                + (", and its stream of batches starts over" if self._data.is_stream else "")
                + ". An exact resume needs seeded data, only stateless random operations in "
                "Dataset.map, no thread workers, the same number of ranks and "
                f"replay_batches=True. If another fit() has saved the checkpoint, {_OWN_DIRECTORY}"
            )

    def _check_identity(self, is_training: bool) -> bool:
        """Compare this fit with the saved one, and return whether all ranks have replayed exactly.

        A script cannot have skipped a fit that was interrupted, so a restart always resumes that.

        Raises:
            CheckpointError: The saved fit may have been another one.
        """
        saved, position, change = self._saved, self._position, self._changed_setting()
        is_same_data = self._data.is_exact
        if self._arrays is not None and saved.get("arrays") is not None:
            is_same_data = self._arrays == saved["arrays"] and self._has_same_steps
        if not is_training and self._has_other_validation():
            is_same_data = False  # Unshuffled folds may all begin with the same training batch.
        is_comparable = self._replay and "arrays" in saved
        is_doubtful = is_comparable and not is_same_data and not is_training
        # Only one rank reads the directories; the other ranks agree with it below.
        is_excused = not _is_first_rank() or (
            not is_training
            and identity.is_before_interrupted_fit(Path(self._key), position.number, self._settings)
        )
        # Unseeded weights differ in every start, so that only justifies a warning.
        is_same_start = saved.get("initial_weights", self._initial_weights) == self._initial_weights
        flags = [self._data.is_exact, is_same_data, not change, not is_doubtful, is_excused]
        agreed = np.array([*flags, is_same_start], np.int32)
        # A new rank of an elastic job resumes alone.
        if is_initialized() and self._checkpoint.elastic is None:
            allreduce_now(agreed, Op.MIN, 1.0, None, global_process_set)
        is_exact, is_same_data, is_unchanged, is_certain, is_excused, is_same_start = map(
            bool, agreed
        )
        change = change or "the settings of another rank have changed"
        was_finished = not is_training or position.epoch >= saved.get("epochs", np.inf)
        decision = self._checkpoint._decision
        # A script that skips finished work arrives at an earlier fit's result in any kind of start.
        is_restart = decision.start == Relation.RESTART and not was_finished
        is_explained = is_training and (is_restart or decision.start == Relation.ACCEPTED)
        if not (is_unchanged or is_explained or decision.accepts(FIT)):
            details = (
                f"In this fit(), {change}. If the script skips finished folds, trials or stages, "
                f"{_OWN_DIRECTORY}."
            )
            raise CheckpointError(describe_refusal(self._folder, [FIT], details))
        if not (self._has_same_start or is_same_start or decision.accepts(FIT)):
            details = (
                "An earlier fit() has taken more or fewer steps since then, and this fit() begins "
                f"with other weights. If it builds on the earlier one, delete {self._folder}."
            )
            raise CheckpointError(describe_refusal(self._folder, [FIT], details))
        if not (is_certain or is_excused):
            raise CheckpointError(
                f"{self._folder} holds the result of a fit() on other data. If the script skips "
                f"finished folds, trials or stages, {_OWN_DIRECTORY}. If this is the same fit(), "
                "and its data is not seeded, pass replay_batches=False to accept that result"
            )
        if not is_unchanged:
            warn_of_omission(
                "overridden",
                f"this fit() differs from the one that it resumes: {change}. It continues from "
                f"the weights in {self._folder}; if that is not meant, {_OWN_DIRECTORY}",
                _rank(),
            )
        if not (is_training or is_excused or (is_same_data and is_same_start)):
            _warn(
                f"fit() returns the finished result in {self._folder}, but cannot confirm that it "
                "had the same data and initial weights. If the script skips finished folds, trials "
                f"or stages, that is the wrong model: {_OWN_DIRECTORY}"
            )
        return is_exact and is_same_data

    def _changed_setting(self) -> str:
        """Describe a setting that differs from the saved one, if there is any."""
        saved = self._saved
        groups = [identity.MODEL]
        if "settings" not in saved:  # It is from an earlier release, or from a `Checkpointer`.
            return ""
        # An earlier fit that has been extended may have left another learning rate.
        if saved["size"] == _size() and self._has_same_start:
            groups.append(identity.OPTIMIZER)
            if saved["epochs"] == self._callbacks.params["epochs"]:
                groups.append(identity.SCHEDULE)
        return identity.changed_setting(json.loads(saved["settings"]), self._settings, groups)


def _has_process_workers(arguments: Mapping[str, Any]) -> bool:
    """Return whether Keras reads the training or validation data of a fit in other processes."""
    datasets = [arguments.get(name) for name in ("x", "validation_data")]
    options = [arguments, *map(worker_options, datasets)]  # Keras 2 has the option in fit().
    return any(x.get("use_multiprocessing") for x in options)


def finish_calls(callback_list: Any) -> None:
    """Wait for the callbacks that Keras 3 runs on another thread."""
    if getattr(callback_list, "_async_train", False):
        callback_list._flush_futures()


def skip_broadcasts(callbacks: list[Any]) -> None:
    """Keep broadcast callbacks from overwriting restored per-rank state with that of one rank."""
    for callback in callbacks:
        if isinstance(callback, BroadcastGlobalVariablesCallback):
            callback.broadcast_done = True


@contextmanager
def _preserved(model: Any) -> Iterator[None]:
    """Undo all changes to the variables of a model and its optimizer."""
    values = _read_variables(model)
    try:
        yield
    finally:
        _assign(values)


def _read_variables(model: Any) -> Values:
    optimizer = model.optimizer
    variables = [] if is_model_parallel() else model_variables(model)
    if is_distributed(optimizer):
        variables += optimizer.distribution.replicated_state
    elif optimizer is not None and not is_model_parallel():
        variables += optimizer_variables(optimizer)
    return [(variable, np.array(to_numpy(variable))) for variable in variables]


def _assign(values: Values) -> None:
    for variable, value in values:
        variable.assign(value)


def _use_savable_generators(model: Any) -> None:
    """Switch Keras 2 layers such as ``Dropout`` to ``tf.random.Generator``.

    By default their state is inside the operations of a graph, where it cannot be read.
    """
    for layer in model._flatten_layers() if is_keras2(model) else ():
        source = getattr(layer, "_random_generator", None)
        if source is None:
            continue
        if source._rng_type == source.RNG_LEGACY_STATEFUL:
            source._rng_type = source.RNG_STATEFUL
            source._built = False
            if model.train_function is not None:
                model.make_train_function(force=True)
        source._maybe_init()


def _host_value(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _host_value(x) for name, x in value.items()}
    return np.array(to_numpy(value))[()] if keras.ops.is_tensor(value) else value


def _size() -> int:
    return size() if is_initialized() else 1


def _rank() -> int:
    return rank() if is_initialized() else 0


def _is_first_rank() -> bool:
    return _rank() == 0


def _warn(message: str) -> None:
    if _is_first_rank():
        log.warning("%s", message)
