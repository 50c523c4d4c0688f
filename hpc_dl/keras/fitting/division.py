"""Turn the data arguments of one process into those of this rank, after comparing the ranks'."""

import itertools
import logging
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from types import TracebackType
from typing import Any

import keras
import numpy as np

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.core.lazy import is_instance
from hpc_dl.errors import MismatchError, OptionError
from hpc_dl.keras.backend import NAME
from hpc_dl.keras.callbacks.batches import digest_as_number
from hpc_dl.keras.fitting.arrays import Nested, Samples, are_arrays, lists_as_arrays
from hpc_dl.keras.fitting.dealing import (
    FUNCTION,
    Dealt,
    DealtBatches,
    DealtRows,
    DealtValidation,
    too_small,
)
from hpc_dl.keras.fitting.readers import (
    IndexedReader,
    IterableReader,
    PipelineReader,
    Reader,
    set_epoch,
)
from hpc_dl.keras.fitting.shares import (
    ENDLESS,
    VALIDATION,
    BatchShare,
    CommonBatchShare,
    Continuation,
    Order,
    Rereader,
    RowShare,
    Share,
    ValidationShare,
    as_py_dataset,
    count_batches,
    is_pipeline,
    is_py_dataset,
    seeded,
    worker_options,
)
from hpc_dl.keras.sync_batch_norm import refuse_virtual_batches
from hpc_dl.training.keras_api import keras_of, steps_per_execution
from hpc_dl.world import global_process_set, rank, size
from hpc_dl.world.collectives import allreduce_now

log = logging.getLogger("hpc_dl")

#: The ranks compare this many rows of their arrays, which may be files that are too large to read.
_COMPARED_ROWS = 128
#: The arguments of Keras 2's ``fit`` that a ``PyDataset`` of Keras 3 has itself.
WORKER_OPTIONS = ("workers", "use_multiprocessing", "max_queue_size")
_SEED_IT = "call keras.utils.set_random_seed(0) before the data is created, shuffled or split"
TAKE_FIRST = (
    "If each rank has computed it, and GPUs round differently, pass hvd.broadcast_object(data)"
)


@dataclass(frozen=True)
class Settings:
    """The model, and the arguments of ``fit`` that decide how the data is divided."""

    model: Any
    batch_size: int | None = None
    steps: int | None = None
    """``steps_per_epoch`` or ``validation_steps``, in batches of one process."""
    global_batch: bool = True
    shuffle: bool = False
    seed: tuple[int, ...] = (0,)
    options: Mapping[str, Any] = field(default_factory=dict)
    """Further arguments of ``fit``. In Keras 2, they select the workers."""
    keeps_old_steps: bool = False
    """Whether a stored run has begun with ``steps`` that are rounded down, and wrap around."""
    initial_epoch: int = 0


@dataclass
class Divided:
    """This rank's training or validation data, as a context that releases it. Collective."""

    data: Any
    """A `Share`, or something that Keras accepts."""
    steps: int | None = None
    """The number of batches per epoch, unless Keras can find it."""
    count: Callable[[], int | None] = lambda: None
    """Returns the batches of all ranks in the last validation, or None if no rank is spare."""
    class_weight: Mapping[int, float] | None = None
    """The class weights, unless the batches have them already."""

    def for_keras(self, package: Any) -> Any:
        """Return the data as an argument for the ``fit`` of ``keras`` or ``tf_keras``."""
        if isinstance(self.data, Dealt):
            return self.data.for_keras()
        return as_py_dataset(self.data, package) if isinstance(self.data, Share) else self.data

    def __enter__(self) -> "Divided":
        return self

    def __exit__(
        self, kind: object, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if isinstance(self.data, Share):
            self.data.close(error)


def parse_data(
    x: Any, y: Nested, sample_weight: Nested, class_weight: Mapping[int, float] | None = None
) -> Any:
    """Return arrays as `Samples`, and other data as it is.

    Raises:
        OptionError: Only some of the arguments are arrays.
    """
    x, y, sample_weight = map(lists_as_arrays, (x, y, sample_weight))
    if are_arrays(x) and are_arrays((x, y, sample_weight)):
        return Samples(x, y, sample_weight, class_weight)
    if y is not None or sample_weight is not None:
        raise OptionError(
            f"hvd.fit got a {type(x).__name__} with targets of type {type(y).__name__}. Pass "
            "arrays for both, or put the targets and weights into the batches of a dataset"
        )
    if not (is_py_dataset(x) or isinstance(x, Iterable) or callable(x)):
        raise OptionError(
            f"hvd.fit cannot read batches from a {type(x).__name__}. Pass arrays, a PyDataset, a "
            f"tf.data.Dataset, a DataLoader, a generator, or {FUNCTION}"
        )
    return x


def is_function(data: object) -> bool:
    """Return whether the data is a function of the rank and the world size."""
    return callable(data) and not (is_py_dataset(data) or isinstance(data, Iterable))


def divide_training(
    data: Any, settings: Settings, class_weight: Mapping[int, float] | None
) -> Divided:
    """Return this rank's training data, with as many batches as every other rank. Collective."""
    if is_function(data):
        _inform("each rank trains on the batches that the function returns for it")
        divided = _own_training_data(data, settings, class_weight)
        has_weights = isinstance(divided.data, RowShare)
        return replace(divided, class_weight=None if has_weights else class_weight)
    _refuse_stateful_layers(settings.model, "training")
    if settings.global_batch and size() > 1:
        refuse_virtual_batches(settings.model)
    if isinstance(data, Samples):
        _compare_samples(data, "training")
        return Divided(_divide_samples(data, settings))
    _refuse_shards(data, "training")
    if size() == 1 and is_pipeline(data) and settings.global_batch:
        return Divided(data, settings.steps, class_weight=class_weight)
    if is_py_dataset(data):
        return _divide_py_dataset(data, settings, class_weight)
    package = keras_of(settings.model)
    if settings.global_batch:
        _inform("rank 0 reads the data, and the ranks divide each batch")
        rows = DealtRows(_reader(data, settings), settings.model, package, class_weight)
        return Divided(rows, settings.steps)
    _inform(f"rank 0 reads the data, and each step takes {size()} whole batches")
    count = count_batches(data)
    steps = settings.steps and _divide_steps(settings, count)
    if steps and is_pipeline(data):
        data = data.repeat()
    return Divided(
        DealtBatches(_reader(data, settings), settings.model, package, class_weight), steps
    )


def divide_validation(data: Any, settings: Settings) -> Divided:
    """Return this rank's whole validation batches, so that each is on one rank. Collective."""
    if is_function(data):
        return _own_validation_data(data, settings)
    _refuse_stateful_layers(settings.model, "validation")
    if isinstance(data, Samples):
        _compare_samples(data, "validation")
        batches = _validation_batches(data, settings)
        divided = _every_nth(batches, len(batches), None)
        divided.data.samples = data
        return divided
    _refuse_shards(data, "validation")
    package = keras_of(settings.model)
    if is_py_dataset(data):
        counts = [x for x in (count_batches(data), _steps_taken(settings)) if x]
        if not counts:
            raise OptionError("the validation data is endless; pass validation_steps")
        seed = None if _has_threads(data, settings) else settings.seed[0]
        if size() == 1 or not settings.global_batch:
            compare_orders(data, "validation")
            return _every_nth(data, min(counts), seed)
        reader: Reader = _indexed_reader(ValidationShare(data, range(min(counts)), seed), settings)
    else:
        reader = _reader(data, replace(settings, seed=(settings.seed[0], VALIDATION, 0)))
    dealt = DealtValidation(reader, settings.model, package, _steps_taken(settings))
    return Divided(dealt, count=lambda: dealt.total)


def compare_orders(dataset: Any, what: str) -> None:
    """Check that the ranks' copies of a ``PyDataset`` begin with the same samples. Collective.

    Raises:
        MismatchError: A part of the first batch, such as its labels, differs between ranks although
            it is not random.
    """
    if size() == 1:
        return
    _compare_lengths(count_batches(dataset), "batches", what)
    digests = _digests(dataset, 0, 0)
    least, most = _extremes(digests)
    if (least == most).all():
        return
    # With a generator of its own, a dataset's augmentation differs even from itself.
    is_repeatable, _ = _extremes(_digests(dataset, 0, 0) == digests)
    if (is_repeatable.astype(bool) & (least != most)).any():
        raise MismatchError(
            f"with global_batch=False, each rank reads its own batches of the {what} data, but "
            "the ranks have them in different orders, so they would use some samples twice and "
            "others never. Remove the option, so that only rank 0 reads the data. Or shuffle with "
            f"the global generator of NumPy, and {_SEED_IT}"
        )


# --- data that every rank has in full -------------------------------------------------------


def _divide_samples(samples: Samples, settings: Settings) -> Share:
    batch_size = _batch_size(len(samples), settings)
    if not settings.global_batch:
        per_step = batch_size * size()
        steps = _divide_steps(settings, -(-len(samples) // batch_size))
        manner = f"{batch_size} for each rank"
    elif batch_size < size():
        raise too_small(batch_size, size())
    else:
        per_step = batch_size
        steps = _steps_taken(settings)
        manner = "which the ranks divide"
    order = _order(len(samples), per_step, settings.shuffle, steps, settings, in_keras2="wrap")
    _inform(f"{order.steps} steps per epoch, each with a batch of {per_step} samples, {manner}")
    return RowShare(samples, order, rank(), size(), settings.global_batch)


def _divide_py_dataset(
    dataset: Any, settings: Settings, class_weight: Mapping[int, float] | None
) -> Divided:
    count = count_batches(dataset)
    has_threads = _has_threads(dataset, settings)
    shuffle = settings.shuffle and bool(count)
    if size() > 1 and not settings.global_batch:
        _inform(f"each step takes {size()} whole batches, of which each rank reads its own")
        _refuse_ignored_index(dataset, count)
        order = Order(
            count or ENDLESS, size(), shuffle, settings.seed, _divide_steps(settings, count)
        )
        return Divided(CommonBatchShare(dataset, order, rank(), has_threads, class_weight))
    if count is None and settings.steps is None:
        raise OptionError("the training data is endless; pass steps_per_epoch")
    steps = _steps_taken(settings)
    order = _order(count or ENDLESS, 1, shuffle, steps, settings, in_keras2="restart")
    whole = BatchShare(dataset, order, 0, has_threads, fills=False)
    if size() == 1:
        return Divided(whole, class_weight=class_weight)
    _inform("rank 0 reads the data, and the ranks divide each batch")
    reader = _indexed_reader(whole, settings)
    return Divided(DealtRows(reader, settings.model, keras_of(settings.model), class_weight))


def _order(
    count: int,
    per_step: int,
    shuffle: bool,
    steps: int | None,
    settings: Settings,
    in_keras2: Continuation,
) -> Order:
    """Return an order whose epochs are those of ``model.fit``, unless the batch has grown."""
    if settings.keeps_old_steps or not settings.global_batch:
        return Order(count, per_step, shuffle, settings.seed, steps)
    continuation: Continuation = "cut" if keras_of(settings.model) is keras else in_keras2
    return Order(
        count, per_step, shuffle, settings.seed, steps, None, continuation, settings.initial_epoch
    )


def _reader(data: Any, settings: Settings) -> Reader:
    if is_pipeline(data):
        return PipelineReader(data)
    return IterableReader(data, settings.seed, keras_of(settings.model) is not keras)


def _indexed_reader(share: Share, settings: Settings) -> Reader:
    workers = {name: x for name, x in settings.options.items() if name in WORKER_OPTIONS}
    return IndexedReader(share, keras_of(settings.model) is not keras, workers)


def _batch_size(count: int, settings: Settings) -> int:
    """Return the batch size, with Keras' defaults."""
    if settings.batch_size:
        return settings.batch_size
    return -(-count // settings.steps) if settings.steps else 32


def _steps_taken(settings: Settings) -> int | None:
    """Return the batches that one process takes for ``steps``. Keras 3 completes an execution."""
    if not settings.steps or settings.keeps_old_steps or keras_of(settings.model) is not keras:
        return settings.steps
    per_execution = steps_per_execution(settings.model)
    return -(-settings.steps // per_execution) * per_execution


def _divide_steps(settings: Settings, count: int | None) -> int | None:
    """Return the steps in which the ranks take an epoch's batches, or None for all ``count``."""
    steps = settings.steps
    if not steps and count is None:
        raise OptionError(
            "the length of the training data is unknown, so the ranks could not take equally many "
            "steps; pass steps_per_epoch, with the number of batches that one process would take"
        )
    if not steps or (count is not None and steps >= count):
        return None
    return max(1, steps // size()) if settings.keeps_old_steps else -(-steps // size())


def _validation_batches(samples: Samples, settings: Settings) -> Share:
    """Return all batches of validation arrays, of which ``steps`` limits the rows."""
    batch_size = _batch_size(len(samples), settings)
    steps = _steps_taken(settings)
    rows = min(len(samples), batch_size * steps) if steps else len(samples)
    return RowShare(samples, Order(rows, batch_size, False, ()))


def _every_nth(batches: Any, count: int, seed: int | None) -> Divided:
    own = range(rank(), count, size())
    # Keras cannot evaluate without a batch.
    return Divided(ValidationShare(batches, own or range(1), seed), count=lambda: count)


def _refuse_stateful_layers(model: Any, what: str) -> None:
    for layer in model._flatten_layers() if size() > 1 else ():
        if getattr(layer, "stateful", False) and hasattr(layer, "states"):
            raise OptionError(
                f"the stateful layer {layer.name!r} continues each row from the previous batch, so "
                f"the rows of the {what} data must stay on their ranks. Give each rank its own "
                f"series, with {FUNCTION}"
            )


def _refuse_shards(data: Any, what: str) -> None:
    """Refuse data of which rank 0 is known to have only a part."""
    if is_pipeline(data):
        from hpc_dl.keras.fitting import pipelines

        places: list[Any] = pipelines.shards_of(data)
    else:
        batch_sampler = getattr(data, "batch_sampler", None)
        samplers = [getattr(x, "sampler", None) for x in (data, batch_sampler)]
        places = [getattr(x, "rank", None) for x in (batch_sampler, *samplers)]
        places = [x for x in places if isinstance(x, int)]
        is_ours = is_instance(data, "hpc_dl.torch.loading.loader", "DataLoader")
        if is_ours and data._sampler.size > 1:
            places.append(rank())
    if _differs(zlib.crc32(repr(places).encode())):
        raise MismatchError(
            f"hvd.fit divides the data, but the {what} data is sharded already, by a distributed "
            f"sampler or by shard(). Pass all of it, or {FUNCTION}"
        )
    _compare_lengths(count_batches(data), "batches", what)


def _refuse_ignored_index(dataset: Any, count: int | None) -> None:
    """Refuse a ``PyDataset`` that would give all ranks the same sequence of batches."""
    if count is not None and count < 2:
        return
    index = rank() % (count or size())
    first = _digests(dataset, index, rank())
    least, most = _extremes(first)
    # If another read gives the same again, the batches are merely equal.
    if (least == most).all() and _extremes(_digests(dataset, index, rank()) != first)[1].any():
        raise OptionError(
            "with global_batch=False, each rank reads its own batches of the PyDataset, but its "
            "__getitem__ ignores the index, so all ranks would get the same ones. Remove the "
            f"option, or pass {FUNCTION}"
        )


def _digests(dataset: Any, index: int, seed: int) -> Array:
    """Return a digest of each array in a batch."""
    with seeded(seed):
        return np.array([digest_as_number(x) for x in keras.tree.flatten(dataset[index])], np.int64)


def _compare_samples(samples: Samples, what: str) -> None:
    _compare_lengths(len(samples), "samples", what)
    if samples_differ(samples):
        raise _different_data(what, "rows")


def samples_differ(samples: Samples) -> bool:
    """Return whether the ranks' arrays differ in length, or in some rows. Collective."""
    if size() == 1:
        return False
    count = len(samples)
    rows = np.unique(np.linspace(0, count - 1, min(count, _COMPARED_ROWS)).astype(int))
    return _differs(digest_as_number([count, samples.batch(rows)]))


def _compare_lengths(count: int | None, unit: str, what: str) -> None:
    least, most = _bounds(-1 if count is None else count)
    if least != most:
        raise _different_data(what, f"lengths, from {least} to {most} {unit}")
    if count == 0:
        raise OptionError(f"the {what} data is empty; pass at least one sample")


def _different_data(what: str, difference: str) -> MismatchError:
    return MismatchError(
        f"hvd.fit divides the data, so all ranks must pass the same, but their {what} data has "
        f"different {difference}. If it is random, {_SEED_IT}. If the script has divided it "
        f"already, pass all of it, or {FUNCTION}. {TAKE_FIRST}"
    )


# --- data that a function has divided -------------------------------------------------------


def _call(function: Callable[[int, int], Any], class_weight: Any = None) -> Any:
    data = function(rank(), size())
    if not isinstance(data, list) and are_arrays(data):  # A list holds batches.
        x, y, sample_weight = keras.utils.unpack_x_y_sample_weight(data)
        return Samples(x, y, sample_weight, class_weight)
    if not isinstance(data, Iterable):
        raise OptionError(
            f"the function for the data has returned a {type(data).__name__}; return this rank's "
            "(x, y), PyDataset, tf.data.Dataset, DataLoader or generator"
        )
    return data


def _own_training_data(
    function: Callable[[int, int], Any], settings: Settings, class_weight: Any
) -> Divided:
    data = _call(function, class_weight)
    unit = "samples" if isinstance(data, Samples) else "batches"
    count = count_batches(data)
    least, most = _bounds(-1 if count is None else count)
    if least == 0:
        raise OptionError("the share of a rank is empty; use fewer ranks, or more files")
    if 0 < least < most:
        _inform(
            f"the ranks' shares have {least} to {most} {unit}, so each epoch ends with the shortest"
        )
    shortest = least if least > 0 else None
    seed = settings.seed  # A dataset may shuffle all samples, and then take this rank's.
    if isinstance(data, Samples):
        batch_size = _batch_size(least * size(), settings)
        steps = _divide_steps(settings, size() * -(-least // batch_size))
        order = Order(len(data), batch_size, settings.shuffle, seed, steps, least)
        return Divided(RowShare(data, order))
    steps = _divide_steps(settings, shortest and shortest * size())
    if is_py_dataset(data):
        order = Order(count or ENDLESS, 1, settings.shuffle and bool(count), seed, steps, shortest)
        fills = NAME == "jax"
        return Divided(BatchShare(data, order, rank(), _has_threads(data, settings), fills))
    if shortest is None:
        _inform(f"each rank takes {steps} batches per epoch, and starts over if its share ends")
    if is_pipeline(data):
        from hpc_dl.keras.fitting import pipelines

        data = pipelines.fill_short_batches(data) if size() > 1 else data
        if steps is not None:
            return Divided(data.repeat(), steps)
        return Divided(data if count == shortest else data.take(shortest))
    return Divided(_repeated(data, function, None if steps else shortest), steps or shortest)


def _repeated(data: Any, function: Callable[[int, int], Any], limit: int | None) -> Iterator[Any]:
    """Yield up to ``limit`` batches of each pass over the data, endlessly."""
    for epoch in itertools.count(1):
        set_epoch(data, epoch)
        is_empty = True
        for batch in itertools.islice(data, limit):
            is_empty = False
            yield tuple(batch) if isinstance(batch, list) else batch
        if is_empty:
            raise OptionError(
                f"the share of rank {rank()} has no further batch; let the function create a new "
                "generator in each call, with at least one batch"
            )
        if isinstance(data, Iterator):
            data = function(rank(), size())


def _own_validation_data(function: Callable[[int, int], Any], settings: Settings) -> Divided:
    data = _call(function)
    limit = None
    if settings.steps:
        limit = len(range(rank(), settings.steps, size()))
    if isinstance(data, Samples):
        whole = replace(settings, steps=None)
        batches: Any = _validation_batches(data, whole) if len(data) else ()
    elif is_py_dataset(data) or is_pipeline(data):
        batches = data
    else:
        batches = Rereader(lambda: function(rank(), size()))
    count = count_batches(batches if isinstance(data, Samples) else data)
    if count is None and is_pipeline(data):
        count = ENDLESS if list(data.take(1)) else 0
    elif count is None:
        count = sum(1 for _ in itertools.islice(data, None if limit is None else limit or 1))
    least, _ = _bounds(count)
    if least == 0:
        raise OptionError(
            "the validation share of a rank is empty; pass the undivided validation data, which "
            "may have fewer batches than there are ranks"
        )
    if limit is not None:
        count = min(count, limit or 1)
    # Ranks are spare only if `validation_steps` leaves them no batch.
    total = settings.steps if settings.steps and settings.steps < size() else None
    if is_pipeline(data):
        return Divided(data if limit is None else data.take(count), count=lambda: total)
    is_seeded = is_py_dataset(data) and not _has_threads(data, settings)
    share = ValidationShare(batches, range(count), settings.seed[0] if is_seeded else None)
    share.samples = data if isinstance(data, Samples) else None
    return Divided(share, count=lambda: total)


def _has_threads(dataset: Any, settings: Settings) -> bool:
    options = {**worker_options(dataset), **settings.options}
    return options.get("workers", 1) > 1 and not options.get("use_multiprocessing")


# --- collectives ----------------------------------------------------------------------------


def _extremes(numbers: Array) -> tuple[Array, Array]:
    """Return the elementwise minimum and maximum of the ranks' integers."""
    both = np.stack([numbers, numbers]).astype(np.int64) * np.array([[1], [-1]])
    allreduce_now(both, Op.MIN, 1.0, None, global_process_set)
    return both[0], -both[1]


def _bounds(number: int) -> tuple[int, int]:
    least, most = _extremes(np.array([number]))
    return int(least[0]), int(most[0])


def _differs(number: int) -> bool:
    least, most = _bounds(number)
    return least != most


def _inform(message: str) -> None:
    if rank() == 0 and size() > 1:
        log.info("hvd.fit on %d ranks: %s", size(), message)
