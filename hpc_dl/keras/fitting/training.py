"""``hvd.fit``, and the callbacks that it adds to those of the script."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, Literal

import keras
import numpy as np

from hpc_dl.checkpoint.parts.on_keras import model_optimizers
from hpc_dl.checkpoint.rehearsal import current_rehearsal
from hpc_dl.core.keras_api import inner_optimizer, is_keras2, keras_of, steps_per_execution
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.keras.backend import NAME, to_numpy
from hpc_dl.keras.callbacks import (
    BestModelCheckpoint,
    BroadcastGlobalVariablesCallback,
    MetricAverageCallback,
)
from hpc_dl.keras.fitting.arrays import Samples
from hpc_dl.keras.fitting.division import (
    Divided,
    Settings,
    compare_orders,
    divide_training,
    divide_validation,
    parse_data,
)
from hpc_dl.keras.fitting.seeds import SeparateLayerSeeds, separate_global_generators
from hpc_dl.keras.fitting.shares import Share, for_keras, generators_kept
from hpc_dl.keras.keras2 import Callback
from hpc_dl.keras.omissions import warn_of_summed_loss
from hpc_dl.keras.optimizer import (
    DistributedOptimizer,
    distribute_outermost,
    distributions_of,
    is_distributed,
)
from hpc_dl.world import broadcast_object, current, global_process_set, rank, size

#: Keras' callbacks that only write files or progress.
_WRITERS = ("ModelCheckpoint", "CSVLogger", "TensorBoard", "ProgbarLogger")

Logs = dict[str, Any] | None


def fit(
    model: keras.Model,
    x: Any = None,
    y: Any = None,
    batch_size: int | None = None,
    epochs: int = 1,
    verbose: int | str = "auto",
    callbacks: Sequence[keras.callbacks.Callback] | None = None,
    validation_split: float = 0.0,
    validation_data: Any = None,
    shuffle: bool | Literal["batch"] = True,
    class_weight: Mapping[int, float] | None = None,
    sample_weight: Any = None,
    initial_epoch: int = 0,
    steps_per_epoch: int | None = None,
    validation_steps: int | None = None,
    validation_batch_size: int | None = None,
    validation_freq: int | Sequence[int] = 1,
    *,
    global_batch: bool = False,
    seed: int = 0,
    **options: Any,
) -> keras.callbacks.History:
    """Train a compiled model on all ranks, with the arguments of ``model.fit`` in one process.

    Every rank passes all the data, and each step takes the next batch for each rank. The function
    wraps the optimizers unless the script has, broadcasts the model, gives each rank its own
    dropout masks, and computes the metrics for the data of all ranks. Progress bars,
    ``ModelCheckpoint``, ``CSVLogger`` and ``TensorBoard`` run on rank 0, and their files are
    complete when it returns. It does not change the learning rate. Collective.

    Args:
        model: A compiled model of Keras 3 or Keras 2.
        x: Arrays, tensors, data frames, a ``PyDataset`` or a ``tf.data.Dataset``, the same on all
            ranks. For large data, TFRecords and generators, a function of the rank and the world
            size, which returns that rank's share.
        y: The targets, for arrays.
        batch_size: The samples of one rank in a step, for arrays.
        epochs: As in Keras.
        verbose: As in Keras, for rank 0.
        callbacks: A list of callbacks, the same on all ranks.
        validation_split: As in Keras.
        validation_data: Data of any kind that ``x`` accepts. Each sample is evaluated on one rank.
        shuffle: Shuffle the rows of arrays, or the batches of a ``PyDataset``, in each epoch.
        class_weight: As in Keras.
        sample_weight: As in Keras.
        initial_epoch: As in Keras.
        steps_per_epoch: The batches of an epoch in one process, which are divided among the ranks.
            It is required if the length of the data is unknown.
        validation_steps: The batches of a validation in one process, which are divided likewise.
        validation_batch_size: As ``batch_size``, which is its default.
        validation_freq: As in Keras.
        global_batch: For arrays, divide each batch of ``batch_size`` samples among the ranks. The
            steps are then those of one process, on any number of ranks.
        seed: The seed of the shuffle, and of the random numbers that a ``PyDataset`` draws.
        **options: Passed to ``model.fit``, such as the ``workers`` of Keras 2.

    Returns:
        The history, with the same metrics on every rank.

    Raises:
        MismatchError: The ranks have passed different data. Raised on every rank.
        OptionError: The model is not compiled, the data cannot be divided, or a callback is
            ``BackupAndRestore``.
        UnsupportedError: The job is elastic, an optimizer has a process set, or a
            ``keras.distribution`` is active.

    >>> import keras, numpy as np, hpc_dl.keras as hvd
    >>> hvd.init()
    >>> model = keras.Sequential([keras.layers.Dense(1)])
    >>> model.compile("sgd", "mse")
    >>> history = hvd.fit(model, np.eye(10), np.ones(10), validation_split=0.2, verbose=0)
    >>> sorted(history.history)
    ['loss', 'val_loss']
    >>> hvd.shutdown()
    """
    _check_model(model)
    package = keras_of(model)
    given_callbacks = _check_callbacks(callbacks, package)
    batch_size = _check_count("batch_size", batch_size)
    steps_per_epoch = _check_count("steps_per_epoch", steps_per_epoch)
    validation_steps = _check_count("validation_steps", validation_steps)
    validation_batch_size = _check_count("validation_batch_size", validation_batch_size)
    _distribute_optimizers(model)

    settings = Settings(
        batch_size,
        steps_per_epoch,
        global_batch,
        shuffle=bool(shuffle) and shuffle != "batch",  # The order within a batch has no effect.
        seed=(seed % 2**63, _earlier_steps(model, initial_epoch)),
        takes_weights=type(model).train_step is package.Model.train_step,
        worker_options=options,
    )
    data = parse_data(x, y, sample_weight, class_weight)
    held_out = None
    if validation_data is not None:
        held_out = parse_data(*keras.utils.unpack_x_y_sample_weight(validation_data))
    elif validation_split and isinstance(data, Samples):
        data, held_out = data.split(validation_split)
    elif validation_split:
        raise OptionError("validation_split needs arrays; for other data, pass validation_data")
    training = divide_training(data, settings, class_weight)
    if (rehearsal := current_rehearsal()) is not None:
        rehearsal.is_divided = not callable(data)
    validation = Divided(None)
    if held_out is not None:
        rows = validation_batch_size or batch_size
        validation = divide_validation(
            held_out, replace(settings, batch_size=rows, steps=validation_steps)
        )

    shares = [x.data for x in (training, validation) if isinstance(x.data, Share)]
    if isinstance(training.data, Share):
        training.data.epoch = initial_epoch - 1  # Keras ends an epoch before it begins the first.
        if training.data.samples is not None:
            class_weight = None  # The batches have them.
    with ExitStack() as stack:
        stack.enter_context(separate_global_generators(model))
        if any(share.samples is None for share in shares):
            # A checkpoint may have caught them with a temporary seed, which differs between ranks.
            stack.enter_context(generators_kept())
        history = model.fit(
            _for_keras(training.data, package),
            epochs=epochs,
            verbose=0 if rank() else verbose,
            callbacks=_callbacks_of_rank(model, given_callbacks, training, validation),
            validation_data=_for_keras(validation.data, package),
            shuffle=False,
            class_weight=class_weight,
            initial_epoch=initial_epoch,
            steps_per_epoch=training.steps,
            validation_freq=validation_freq,
            **options,
        )
    _consolidate(model)  # With shard=, rank 0 can then save the model.
    broadcast_object(None)  # The other ranks wait here for the files of rank 0.
    return history


def _for_keras(data: Any, package: Any) -> Any:
    return for_keras(data, package) if isinstance(data, Share) else data


def _check_model(model: Any) -> None:
    package = keras_of(model)
    if package is None or not isinstance(model, package.Model):
        raise OptionError(
            f"hvd.fit takes the model first, but got a {type(model).__name__}; write "
            "hvd.fit(model, x, y, ...)"
        )
    is_compiled = model._is_compiled if is_keras2(model) else model.compiled
    if not is_compiled:
        raise OptionError(f"model {model.name!r} is not compiled; call model.compile() first")
    obstacle = ""
    if current().group.is_elastic:
        obstacle = "in an elastic job"
    elif keras.distribution.distribution() is not None:
        obstacle = "under a keras.distribution"
    elif any(x.process_set is not global_process_set for x in distributions_of(model)):
        obstacle = "with a process set"
    if obstacle:
        raise UnsupportedError(
            f"hvd.fit divides the data among all ranks of the job, so it does not work {obstacle}; "
            "give each rank its share, and call model.fit()"
        )


def _check_count(name: str, value: float | None) -> int | None:
    """Return a number of samples or batches, which scripts often compute with ``np.ceil``."""
    if value is not None and (value < 1 or value != int(value)):
        raise OptionError(f"{name}={value}; valid: a whole number of at least 1, or None")
    return None if value is None else int(value)


def _check_callbacks(callbacks: Any, package: Any) -> list[Any]:
    """Return the script's callbacks as a flat list."""
    if isinstance(callbacks, package.callbacks.CallbackList):
        raise OptionError("hvd.fit adds callbacks of its own; pass a list, not a CallbackList")
    flat = [x for x in keras.tree.flatten(callbacks) if x is not None]
    if any(isinstance(x, package.callbacks.BackupAndRestore) for x in flat):
        raise OptionError(
            "BackupAndRestore would write the same files on every rank; replace it with "
            "hvd.callbacks.CheckpointCallback(directory), which also resumes within an epoch"
        )
    return flat


def _distribute_optimizers(model: Any) -> None:
    """Wrap the compiled optimizer, and those in attributes that a ``train_step`` may call."""
    distribute_outermost(model)
    optimizers = list(model_optimizers(model).values())
    if model.optimizer is not None and not distributions_of(model):
        optimizers.append(model.optimizer)
        if size() > 1 and NAME != "jax":  # There, the loss is that of the global batch.
            warn_of_summed_loss(model)
    for optimizer in optimizers:
        if not (is_distributed(optimizer) or is_distributed(inner_optimizer(optimizer))):
            DistributedOptimizer(optimizer)
            model.train_function = None  # An earlier fit() may have traced the plain optimizer.


def _earlier_steps(model: Any, initial_epoch: int) -> int:
    """Return a number that tells apart fits which all begin with epoch 0, as in a loop of them."""
    steps = sum(int(to_numpy(x.optimizer.iterations)) for x in distributions_of(model))
    return 0 if initial_epoch else int(broadcast_object(steps))


def _consolidate(model: Any) -> None:
    for distribution in distributions_of(model):
        distribution.consolidate_state()


def _callbacks_of_rank(
    model: Any, given: list[Any], training: Divided, validation: Divided
) -> list[Any]:
    """Return the callbacks of this rank, in the order in which they must run."""
    kinds = keras_of(model).callbacks
    broadcasts = [x for x in given if isinstance(x, BroadcastGlobalVariablesCallback)]
    others = [x for x in given if x not in broadcasts and type(x) is not MetricAverageCallback]
    if not broadcasts:
        trained = [(d, v) for d in distributions_of(model) for v in d.trained]
        local = [v for distribution, v in trained if distribution.is_local(v)]
        broadcasts = [BroadcastGlobalVariablesCallback(0, local_variables=local)]
    own: list[Any] = [SeparateLayerSeeds(), _CombineMetrics(validation.is_spare)]
    own.append(_FollowData(training))
    # BestModelCheckpoint is collective, and writes on rank 0 by itself.
    writers = [
        x
        for x in others
        if isinstance(x, tuple(getattr(kinds, name) for name in _WRITERS))
        if not isinstance(x, BestModelCheckpoint)
    ]
    if any(hasattr(x.optimizer, "sharded_variables") for x in distributions_of(model)):
        # A script in Horovod's style has them on rank 0 only.
        savers = [x for x in writers if isinstance(x, kinds.ModelCheckpoint)]
        own.append(_ConsolidateForSaving(savers))
    return [*broadcasts, *own, *(x for x in others if rank() == 0 or x not in writers)]


class _CombineMetrics(MetricAverageCallback):
    """Computes the metrics for all ranks' data, without the validation batch of a spare rank."""

    def __init__(self, is_spare: bool):
        super().__init__()
        self._is_spare = is_spare

    def on_test_end(self, logs: Logs = None) -> None:
        super().on_test_end(logs)
        if self._is_spare:
            self._metric_states = [
                x._replace(values=list(map(np.zeros_like, x.values))) if x.prefix else x
                for x in self._metric_states
            ]


class _FollowData(Callback):
    """Tells a share the epoch, and compares the first batches of the ranks' pipelines."""

    async_safe = NAME == "jax"

    def __init__(self, training: Divided):
        super().__init__()
        self._data = training.data
        self._digests = training.first_batches

    def on_epoch_begin(self, epoch: int, logs: Logs = None) -> None:
        if isinstance(self._data, Share):
            self._data.epoch = epoch

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        # With a strategy, the ranks meet only at the end of an epoch.
        if self._digests and not any(x.strategy_steps for x in distributions_of(self._model)):
            self._compare()

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        self._compare()

    def _compare(self) -> None:
        digests, self._digests = self._digests, None
        if digests:
            compare_orders(digests[0], "training")


class _ConsolidateForSaving(Callback):
    """Gathers a sharded optimizer's state on rank 0 before a ``ModelCheckpoint`` may save it."""

    def __init__(self, savers: list[Any]):
        super().__init__()
        self._by_batch = [x for x in savers if x.save_freq != "epoch"]
        kinds = len(savers) > len(self._by_batch), bool(self._by_batch)
        self._saves_epochs, self._saves_batches = broadcast_object(kinds)

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        if self._saves_batches:  # Only rank 0 runs the callbacks that count the batches.
            steps = steps_per_execution(self.model)
            counts = [(x._batches_seen_since_last_saving, x.save_freq) for x in self._by_batch]
            if broadcast_object(any(seen + steps >= interval for seen, interval in counts)):
                _consolidate(self.model)

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        if self._saves_epochs:
            _consolidate(self.model)
