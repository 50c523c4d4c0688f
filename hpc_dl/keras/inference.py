"""``hvd.evaluate`` and ``hvd.predict``: the results of one process, computed by all ranks."""

import itertools
import os
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import keras
import numpy as np

from hpc_dl.checkpoint.parts.generators import fingerprint_of_state
from hpc_dl.checkpoint.parts.keras_layers import without_layer_state
from hpc_dl.checkpoint.parts.on_keras import model_variables, sync_variables
from hpc_dl.checkpoint.ranks.coordination import all_maxima
from hpc_dl.errors import HpcDlError, MismatchError, OptionError, UnsupportedError
from hpc_dl.keras.backend import NAME
from hpc_dl.keras.callbacks.batches import digest_as_number
from hpc_dl.keras.callbacks.broadcast import is_built
from hpc_dl.keras.callbacks.files import runs_on_first_rank
from hpc_dl.keras.callbacks.metrics import MetricAverageCallback
from hpc_dl.keras.fitting.arrays import Nested, Samples
from hpc_dl.keras.fitting.dealing import Dealt
from hpc_dl.keras.fitting.division import (
    TAKE_FIRST,
    WORKER_OPTIONS,
    Settings,
    divide_validation,
    is_function,
    parse_data,
    samples_differ,
)
from hpc_dl.keras.fitting.logs import CombineMetrics
from hpc_dl.keras.fitting.readers import IndexedReader, IterableReader, PipelineReader
from hpc_dl.keras.fitting.seeds import separate_for_inference
from hpc_dl.keras.fitting.shares import (
    ValidationShare,
    count_batches,
    is_pipeline,
    is_py_dataset,
    seeded,
    worker_options,
)
from hpc_dl.keras.fitting.training import check_count
from hpc_dl.training.keras_api import is_keras2, keras_of
from hpc_dl.world import current, rank, size

if TYPE_CHECKING:
    from hpc_dl.prediction import Batch, Indexed, Stream

_calls = itertools.count()


def evaluate(
    model: keras.Model,
    x: Any = None,
    y: Any = None,
    batch_size: int | None = None,
    verbose: int | str = "auto",
    sample_weight: Any = None,
    steps: int | None = None,
    callbacks: Sequence[keras.callbacks.Callback] | None = None,
    return_dict: bool = False,
    **options: Any,
) -> Any:
    """Return the loss and the metrics of ``model.evaluate`` in one process, on every rank.

    Every rank passes all the data, and evaluates every n-th of its batches. Each sample counts
    once, whatever the length of the data. Collective.

    Args:
        model: A compiled model of Keras 3 or Keras 2, with the same weights on all ranks.
        x: Data of any kind that ``hvd.fit`` accepts as ``validation_data``.
        y: The targets, for arrays.
        batch_size: The samples in a batch, for arrays. A batch is not divided.
        verbose: As in Keras, for rank 0.
        sample_weight: As in Keras.
        steps: The number of batches of all ranks together.
        callbacks: A list of callbacks. Those of batches see only this rank's.
        return_dict: As in Keras.
        **options: Passed to ``model.evaluate``, such as the ``workers`` of Keras 2.

    Raises:
        MismatchError: The ranks have different weights or data. Raised on every rank.
        OptionError: The data is empty, or the model has a stateful layer.
        UnsupportedError: The job is elastic, or a ``keras.distribution`` is active.

    >>> import keras, numpy as np, hpc_dl.keras as hvd
    >>> hvd.init()
    >>> model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, None, True, "zeros")])
    >>> model.compile(loss="mse")
    >>> hvd.evaluate(model, np.eye(3), np.ones(3), verbose=0)
    1.0
    >>> hvd.shutdown()
    """
    _check_model(model, "evaluate")
    if current().group.is_elastic:
        raise UnsupportedError(
            "hvd.evaluate does not work in an elastic job; call model.evaluate(), or compute the "
            "metrics from the result of hvd.predict"
        )
    own_callbacks = _callbacks_of_rank(callbacks, model, "evaluate")
    batch_size = check_count("batch_size", batch_size)
    settings = Settings(
        model, batch_size, check_count("steps", steps), seed=(_draw_seed(),), options=options
    )
    was_built = _compare_weights(model, "evaluate")
    try:
        divided = divide_validation(parse_data(x, y, sample_weight), settings)
    except HpcDlError as error:
        error.add_note("hvd.evaluate treats its data as hvd.fit treats validation data")
        raise

    def count_all_batches() -> int | None:
        if isinstance(divided.data, Dealt):  # No rank may still await data in the next collective.
            divided.data.end_pass()
        return divided.count()

    with divided, separate_for_inference(model):
        result = model.evaluate(
            divided.for_keras(keras_of(model)),
            verbose=0 if rank() else verbose,
            callbacks=[_CombineResults(count_all_batches, in_evaluate=True), *own_callbacks],
            return_dict=return_dict,
            **options,
        )
    if not was_built:
        _compare_weights(model, "evaluate")
    _refuse_stop(model, "stop_evaluating")
    return result


class _CombineResults(CombineMetrics):
    """Combines the results of ``model.evaluate``, for which the optimizer does not matter."""

    expects_distributed = False


def predict(
    model: keras.Model,
    x: Any,
    batch_size: int | None = None,
    verbose: int | str = "auto",
    steps: int | None = None,
    callbacks: Sequence[keras.callbacks.Callback] | None = None,
    *,
    to: str | os.PathLike[str] | None = None,
    verify: bool = True,
    may_change: Iterable[str] = (),
    **options: Any,
) -> Any:
    """Return the outputs of ``model.predict`` in one process, on every rank, or write them.

    Every rank passes all the data, and computes some of its batches. The outputs are in input
    order, with each sample once. Of arrays and a ``PyDataset``, a rank reads only its own batches.
    Any other data is read in full by every rank. Collective.

    Args:
        model: A model of Keras 3 or Keras 2, with the same weights on all ranks.
        x: Arrays, tensors, data frames, a ``PyDataset``, a ``tf.data.Dataset``, a ``DataLoader``
            or a generator.
        batch_size: The samples in a batch, for arrays. A batch is not divided.
        verbose: Unless it is 0, rank 0 shows a progress bar.
        steps: The number of batches of all ranks together.
        callbacks: A list of callbacks. They see this rank's batches, which may include one whose
            outputs are dropped.
        to: Write the outputs to this directory of Parquet files, instead of returning them. A job
            that is stopped or killed continues there, on any number of ranks. This needs arrays or
            a ``PyDataset``. Outputs of another checkpoint than this process's are computed again.
        verify: When continuing, compute one stored batch again, and refuse another result. Pass
            False if the model or the data is random.
        may_change: The settings that do not affect the outputs, and may differ in a continuation.
        **options: Keras 2's ``workers``, ``use_multiprocessing`` and ``max_queue_size``.

    Returns:
        NumPy arrays in the structure of the model's outputs, or None with ``to``. An output whose
        shape varies is a ``tf.RaggedTensor`` on TensorFlow, and otherwise a list of arrays.

    Raises:
        MismatchError: The ranks have different weights or data. Raised on every rank.
        DataError: An output does not have one row for each sample, or the result does not fit into
            memory. Raised on every rank.
        OptionError: The data is a function, or cannot be resumed as ``to`` requires, or the model
            has a stateful layer.
        UnsupportedError: A ``keras.distribution`` is active.

    >>> import keras, numpy as np, hpc_dl.keras as hvd
    >>> hvd.init()
    >>> model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(2)])
    >>> hvd.predict(model, np.ones((70, 3)), verbose=0).shape
    (70, 2)
    >>> hvd.shutdown()
    """
    from hpc_dl import prediction  # It loads the checkpoint package.

    _check_model(model, "predict")
    for name in options.keys() - WORKER_OPTIONS:
        raise OptionError.unknown("option", name, WORKER_OPTIONS)
    for layer in model._flatten_layers() if size() > 1 or to is not None else ():
        if getattr(layer, "stateful", False) and hasattr(layer, "states"):
            raise OptionError(
                f"the stateful layer {layer.name!r} continues from the previous batch, so "
                "hvd.predict can neither divide nor resume its batches; call model.predict()"
            )
    own_callbacks = _callbacks_of_rank(callbacks, model, "predict")
    batch_size = check_count("batch_size", batch_size)
    source = _source(model, x, batch_size, check_count("steps", steps), options)
    is_compared = _compare_weights(model, "predict")
    count = source.batches if isinstance(source, prediction.Indexed) else None
    hooks = keras_of(model).callbacks.CallbackList(
        own_callbacks, model=model, verbose=0, epochs=1, steps=count
    )
    run_step = _predict_function(model)
    template = None

    def compute(numbered: tuple[int, Nested], seed: int) -> Any:
        nonlocal is_compared, template
        number, batch = numbered
        hooks.on_predict_batch_begin(number)
        template = outputs = run_step(batch)
        hooks.on_predict_batch_end(number, {"outputs": outputs})
        _refuse_stop(model, "stop_predicting")
        if not is_compared:  # This batch has built the model, and every rank computes one.
            is_compared = True
            _compare_weights(model, "predict")
        return _as_columns(outputs)

    model.stop_predicting = False
    hooks.on_predict_begin()
    with separate_for_inference(model):
        columns = prediction.predict(
            compute,
            source,
            seed=_draw_seed(),
            to=to,
            verify=verify,
            may_change=may_change,
            show=verbose != 0,
        )
    hooks.on_predict_end()
    return None if to is not None else _as_outputs(columns, template)


# --- checks ---------------------------------------------------------------------------------


def _check_model(model: Any, function: str) -> None:
    package = keras_of(model)
    if package is None or not isinstance(model, package.Model):
        raise OptionError(
            f"hvd.{function} takes the model first, but got a {type(model).__name__}; write "
            f"hvd.{function}(model, x, ...)"
        )
    if keras.distribution.distribution() is not None:
        raise UnsupportedError(
            f"hvd.{function} divides the data among the ranks, which a keras.distribution does "
            f"too; call model.{function}()"
        )


def _callbacks_of_rank(callbacks: Any, model: Any, function: str) -> list[Any]:
    package = keras_of(model)
    if isinstance(callbacks, package.callbacks.CallbackList):
        raise OptionError(f"hvd.{function} takes a list of callbacks, not a CallbackList")
    return [
        x
        for x in keras.tree.flatten(callbacks)
        if x is not None and type(x) is not MetricAverageCallback
        if rank() == 0 or not runs_on_first_rank(x, package)
    ]


def _refuse_stop(model: Any, flag: str) -> None:
    if size() > 1 and getattr(model, flag, False):
        raise UnsupportedError(
            f"a callback has set model.{flag}, but the other ranks have gone on to later batches; "
            "limit the batches with steps="
        )


def _compare_weights(model: Any, function: str) -> bool:
    """Check that all ranks have the same weights, and return whether they are all built."""
    if size() == 1:
        return True
    sync_variables(model)
    has_weights = bool(model_variables(model))
    weights = without_layer_state(model, model.weights) if has_weights else []
    if _differs(digest_as_number([keras.ops.convert_to_tensor(x) for x in weights])):
        raise MismatchError(
            f"hvd.{function} divides the data, but the ranks have different weights. Load the "
            "model on every rank, or build it and call hvd.broadcast_global_variables(0, model)"
        )
    return not all_maxima(current().group, "built", [not is_built(model)])[0]


def _differs(digest: int) -> bool:
    """Return whether the ranks have different numbers of up to 52 bits. Collective."""
    highest, lowest = all_maxima(current().group, "inference", [digest, -digest])
    return highest != -lowest


def _different_data() -> MismatchError:
    return MismatchError(
        "hvd.predict divides the data, so all ranks must pass the same, in the same order. Do not "
        "shard or shuffle it. If it is random, call keras.utils.set_random_seed(0) first. "
        f"{TAKE_FIRST}"
    )


# --- batches --------------------------------------------------------------------------------


def _draw_seed() -> int:
    """Return a seed for random data, which follows the script's seed but differs in each call."""
    state = fingerprint_of_state(np.random.get_state(legacy=False))
    return zlib.crc32(f"{next(_calls)} {state}".encode())


def _source(
    model: Any, x: Any, batch_size: int | None, steps: int | None, workers: Mapping[str, Any]
) -> "Indexed | Stream":
    """Return the batches of one process, each together with its number. Collective."""
    from hpc_dl.prediction import Stream

    if is_function(x):
        raise OptionError(
            "hvd.predict returns the outputs in input order, which the shares of a function do not "
            "have; pass all the data, such as a PyDataset, of which each rank reads only its part"
        )
    data = parse_data(x, None, None)
    if isinstance(data, Samples):
        return _batches_of_arrays(data, batch_size, steps)
    if is_py_dataset(data):
        return _batches_of_py_dataset(data, steps, is_keras2(model), workers)

    def read(seed: int) -> Iterator["Batch"]:
        if is_pipeline(data):
            batches = PipelineReader(data).read(0)
        else:
            batches = IterableReader(data, (seed,), is_keras2(model)).read(0)
        return map(_numbered, itertools.count(), itertools.islice(batches, steps))

    return Stream(read)


def _batches_of_arrays(samples: Samples, batch_size: int | None, steps: int | None) -> "Indexed":
    from hpc_dl.prediction import Indexed

    count = len(samples)
    if samples_differ(samples):
        raise _different_data()
    rows = batch_size or (max(1, -(-count // steps)) if steps else 32)  # These are Keras' defaults.
    count = min(count, rows * steps) if steps else count

    def read(numbers: Sequence[int], seed: int) -> Iterator["Batch"]:
        for number in numbers:
            indices = np.arange(number * rows, min((number + 1) * rows, count))
            yield _numbered(number, samples.batch(indices))

    return Indexed(-(-count // rows), read, {"samples": count, "batch_size": rows})


def _batches_of_py_dataset(
    dataset: Any, steps: int | None, in_keras2: bool, workers: Mapping[str, Any]
) -> "Indexed":
    from hpc_dl.prediction import Indexed

    counts = [x for x in (count_batches(dataset), steps) if x is not None]
    if not counts:
        raise OptionError("the data is endless; pass steps")
    count = min(counts)
    if size() > 1 and count:
        first, again = (_first_digest(dataset) for _ in range(2))
        # With a generator of its own, a dataset's augmentation differs even from itself.
        is_random = all_maxima(current().group, "random", [first != again])[0]
        if not is_random and _differs(first):
            raise _different_data()
    options = {**worker_options(dataset), **workers}
    # Threads share the global generators, which therefore cannot be seeded for each batch.
    has_threads = options.get("workers", 1) > 1 and not options.get("use_multiprocessing")

    def read(numbers: Sequence[int], seed: int) -> Iterator["Batch"]:
        share = ValidationShare(dataset, list(numbers), None if has_threads else seed)
        batches = IndexedReader(share, in_keras2, workers).read(0) if numbers else ()
        for number, batch in zip(numbers, batches, strict=True):
            yield _numbered(number, batch)

    return Indexed(count, read, {"batches": count})


def _first_digest(dataset: Any) -> int:
    with seeded(0):
        return digest_as_number(dataset[0])


def _numbered(number: int, batch: Nested) -> "Batch":
    from hpc_dl.prediction import Batch

    inputs, _, _ = keras.utils.unpack_x_y_sample_weight(batch)
    shapes = (tuple(getattr(x, "shape", ())) for x in keras.tree.flatten(inputs) if x is not None)
    lengths = {shape[0] if shape else None for shape in shapes}
    # The parts of a batch of graphs have different lengths, none of which need be the samples.
    return Batch((number, batch), lengths.pop() if len(lengths) == 1 else None)


# --- the model ------------------------------------------------------------------------------


def _predict_function(model: Any) -> Callable[[Nested], Nested]:
    """Return a function that runs ``predict_step`` on one batch, as ``model.predict`` does."""
    if NAME == "jax":
        return lambda batch: model.predict_on_batch(keras.utils.unpack_x_y_sample_weight(batch)[0])
    # Elsewhere, `predict_on_batch` would give a custom step its data in another structure.
    if NAME == "torch":
        model.eval()
    if not is_keras2(model):
        model.make_predict_function()
        return lambda batch: model.predict_function([_as_tensors(batch)])
    step = model.predict_step
    if not model.run_eagerly:
        import tensorflow as tf

        step = tf.function(step, jit_compile=bool(model.jit_compile), reduce_retracing=True)
    return lambda batch: step(_as_tensors(batch))


def _as_tensors(batch: Nested) -> Nested:
    def convert(x: Any) -> Any:
        is_text = isinstance(x, np.ndarray) and x.dtype.kind in "OSU"
        return x if x is None else keras.ops.convert_to_tensor(x.tolist() if is_text else x)

    return keras.tree.map_structure(convert, batch)


def _is_ragged(output: object) -> bool:
    return type(output).__name__ == "RaggedTensor"


def _as_columns(outputs: Nested) -> Nested:
    """Convert a batch's outputs for ``hpc_dl.prediction``, where a list holds samples."""
    if isinstance(outputs, list | tuple):
        return tuple(map(_as_columns, outputs))
    if isinstance(outputs, Mapping):
        return {key: _as_columns(x) for key, x in outputs.items()}
    if _is_ragged(outputs):
        return list(outputs.numpy())
    return None if outputs is None else keras.ops.convert_to_numpy(outputs)


def _as_outputs(columns: Nested, like: Nested) -> Nested:
    """Give the outputs of all samples the structure and the types of those of one batch."""
    if isinstance(like, list | tuple):
        members = [_as_outputs(*pair) for pair in zip(columns, like, strict=True)]
        if isinstance(like, list):
            return members
        return getattr(like, "_make", tuple)(members)
    if isinstance(like, Mapping):
        return {key: _as_outputs(columns[key], x) for key, x in like.items()}
    if not isinstance(columns, list):
        return columns
    if not _is_ragged(like) and keras.ops.convert_to_numpy(like).dtype.hasobject:
        return np.array(columns, object)
    if NAME != "tensorflow":
        return columns
    import tensorflow as tf

    if any(row.dtype.hasobject or row.shape[1:] != columns[0].shape[1:] for row in columns):
        return tf.ragged.constant(columns)
    return tf.RaggedTensor.from_row_lengths(np.concatenate(columns), list(map(len, columns)))
