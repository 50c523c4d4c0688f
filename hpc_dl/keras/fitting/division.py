"""Turn the data arguments of one process into those of this rank, after comparing the ranks'."""

import itertools
import logging
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import keras
import numpy as np

from hpc_dl.comm import Op
from hpc_dl.core.omissions import warn_of_omission
from hpc_dl.errors import MismatchError, OptionError
from hpc_dl.keras.callbacks.batches import digest_as_number
from hpc_dl.keras.fitting.arrays import Nested, Samples, are_arrays
from hpc_dl.keras.fitting.shares import (
    BatchShare,
    Order,
    Rereader,
    RowShare,
    Share,
    ValidationShare,
    seeded,
    worker_options,
)
from hpc_dl.world import global_process_set, rank, size
from hpc_dl.world.collectives import allreduce_now

log = logging.getLogger("hpc_dl")

#: The ranks compare this many rows of their arrays, which may be files that are too large to read.
_COMPARED_ROWS = 128
#: The number of batches of an endless ``PyDataset``.
_ENDLESS = 2**62
_SEED_IT = "call keras.utils.set_random_seed(0) before the data is created, shuffled or split"
_FUNCTION = "a function that returns each rank's share: hvd.fit(model, lambda rank, size: ...)"


@dataclass(frozen=True)
class Settings:
    """The arguments of ``fit`` that decide how the data is divided."""

    batch_size: int | None
    steps: int | None
    """``steps_per_epoch`` or ``validation_steps``, in batches of one process."""
    global_batch: bool
    shuffle: bool
    seed: tuple[int, ...]
    takes_weights: bool
    """Whether the model has Keras' own ``train_step``, which accepts sample weights."""
    worker_options: Mapping[str, Any]
    """Further arguments of ``fit``. In Keras 2, they select the workers."""


class Divided(NamedTuple):
    """This rank's training or validation data."""

    data: Any
    """A `Share`, or something that Keras accepts."""
    steps: int | None = None
    """The number of batches per epoch, unless Keras can find it."""
    is_spare: bool = False
    """Whether no validation batch is left for this rank, so that its result must not count."""
    first_batches: list[int] | None = None
    """Receives the digest of a pipeline's first batch once it is read, for `compare_orders`."""


def parse_data(
    x: Any, y: Nested, sample_weight: Nested, class_weight: Mapping[int, float] | None = None
) -> Any:
    """Return arrays as `Samples`, and other data as it is.

    Raises:
        OptionError: Only some of the arguments are arrays.
    """
    if are_arrays(x) and are_arrays((x, y, sample_weight)):
        return Samples(x, y, sample_weight, class_weight)
    if y is not None or sample_weight is not None:
        raise OptionError(
            f"hvd.fit got a {type(x).__name__} with targets of type {type(y).__name__}. Pass "
            "arrays for both, converting lists with np.asarray(), or put the targets and weights "
            "into the batches of a dataset"
        )
    return x


def divide_training(
    data: Any, settings: Settings, class_weight: Mapping[int, float] | None
) -> Divided:
    """Return this rank's training data, with as many batches as every other rank. Collective."""
    if isinstance(data, Samples):
        _compare_samples(data, "training")
        return Divided(_divide_samples(data, settings))
    if settings.global_batch:
        raise OptionError(
            "global_batch=True divides the batches of arrays, but this data is already in "
            "batches; remove the option, and batch the data by batch_size // hvd.size()"
        )
    if _is_py_dataset(data):
        _compare_py_datasets(data, "training")
        count = _count_batches(data)
        steps = _divide_steps(settings.steps, count)
        order = Order(
            count or _ENDLESS, size(), settings.shuffle and bool(count), settings.seed, steps
        )
        return Divided(BatchShare(data, order, rank(), _has_threads(data, settings)))
    if _is_pipeline(data):
        return _divide_pipeline(data, settings.steps)
    if callable(data):
        return _own_training_data(data, settings, class_weight)
    raise _indivisible(data)


def divide_validation(data: Any, settings: Settings) -> Divided:
    """Return this rank's validation batches, so that each is on one rank. Collective."""
    if isinstance(data, Samples):
        _compare_samples(data, "validation")
        batches = _validation_batches(data, settings)
        divided = _deal(batches, len(batches), is_seeded=False)
        divided.data.samples = data
        return divided
    if _is_py_dataset(data):
        _compare_py_datasets(data, "validation")
        counts = [x for x in (_count_batches(data), settings.steps) if x]
        if not counts:
            raise OptionError("the validation data is endless; pass validation_steps")
        return _deal(data, min(counts), is_seeded=not _has_threads(data, settings))
    if _is_pipeline(data):
        return _divide_validation_pipeline(data, settings.steps)
    if callable(data):
        return _own_validation_data(data, settings)
    raise _indivisible(data)


def compare_orders(digest: int, what: str) -> None:
    """Warn if the ranks' pipelines begin with different batches. Collective."""
    if _differs(digest):
        warn_of_omission(
            "order",
            f"the {what} data begins with another batch on each rank. Unless only its "
            "augmentation differs, the ranks use some samples twice and others never, and a split "
            f"may put validation samples into training. To prevent that, {_SEED_IT}, and leave "
            "`deterministic` on",
            rank(),
        )


# --- data that every rank has in full -------------------------------------------------------


def _divide_samples(samples: Samples, settings: Settings) -> Share:
    batch_size = _batch_size(len(samples), settings)
    may_weight = settings.takes_weights and samples.has_targets
    if not settings.global_batch:
        per_step = batch_size * size()
        steps = _divide_steps(settings.steps, -(-len(samples) // batch_size))
    elif batch_size % size() and not may_weight:
        raise OptionError(
            f"global_batch=True cannot divide batch_size={batch_size} among {size()} ranks. "
            "Unequal shares need sample weights, and so targets and Keras' own train_step; choose "
            f"a multiple of {size()}"
        )
    else:
        per_step = batch_size
        steps = settings.steps
    order = Order(len(samples), per_step, settings.shuffle, settings.seed, steps)
    _inform(f"{order.steps} steps per epoch, each with a global batch of {per_step} samples")
    return RowShare(samples, order, rank(), size(), may_weight)


def _batch_size(count: int, settings: Settings) -> int:
    """Return the batch size, with Keras' defaults."""
    if settings.batch_size:
        return settings.batch_size
    return -(-count // settings.steps) if settings.steps else 32


def _divide_steps(steps: int | None, count: int | None) -> int | None:
    """Return the steps of an epoch, or None if it is one pass over ``count`` batches."""
    if not steps and count is None:
        raise OptionError(
            "the length of the training data is unknown, so the ranks could not take equally many "
            "steps; pass steps_per_epoch, with the number of batches that one process would take"
        )
    if not steps or (count is not None and steps >= count):
        return None
    return max(1, steps // size())


def _validation_batches(samples: Samples, settings: Settings) -> Share:
    """Return all batches of validation arrays, of which ``steps`` limits the rows."""
    batch_size = _batch_size(len(samples), settings)
    rows = min(len(samples), batch_size * settings.steps) if settings.steps else len(samples)
    if settings.global_batch:
        batch_size = -(-batch_size // size())
    return RowShare(samples, Order(rows, batch_size, False, ()), 0, 1, may_weight=False)


def _deal(batches: Any, count: int, is_seeded: bool) -> Divided:
    own = range(rank(), count, size())
    # Keras cannot evaluate without a batch.
    return Divided(ValidationShare(batches, own or range(1), is_seeded), is_spare=not own)


def _divide_pipeline(data: Any, steps: int | None) -> Divided:
    from hpc_dl.keras.fitting import pipelines

    count = _count_batches(data)
    _compare_lengths(count, "batches", "training")
    steps = _divide_steps(steps, count)
    digests: list[int] = []
    if size() > 1:
        _inform(
            "each rank reads all of the tf.data.Dataset and keeps its own batches. If that is "
            f"slow, pass {_FUNCTION}"
        )

        def observe(batch: Nested) -> None:
            if not digests:
                digests.append(digest_as_number(batch))

        data = pipelines.fill_short_batches(pipelines.observe_first_batch(data, observe))
    if steps is None and count is not None:
        own = pipelines.share_of_epoch(data, count, rank(), size())
    else:
        own = pipelines.prefetched(data.repeat().shard(size(), rank()))
    return Divided(own, steps, first_batches=digests)


def _divide_validation_pipeline(data: Any, steps: int | None) -> Divided:
    from hpc_dl.keras.fitting import pipelines

    _compare_lengths(_count_batches(data), "batches", "validation")
    if steps:
        data = data.take(steps)
    if size() == 1:
        return Divided(data)
    compare_orders(digest_as_number(list(data.take(1))), "validation")
    count = _count_batches(data) or sum(1 for _ in data.take(rank() + 1))
    if rank() >= count:
        return Divided(data.take(1), is_spare=True)
    return Divided(pipelines.prefetched(data.shard(size(), rank())))


def _compare_samples(samples: Samples, what: str) -> None:
    _compare_lengths(len(samples), "samples", what)
    if size() == 1:
        return
    rows = np.unique(np.linspace(0, len(samples) - 1, _COMPARED_ROWS).astype(int))
    if _differs(digest_as_number(samples.batch(rows))):
        raise _different_data(what, "rows")


def _compare_py_datasets(dataset: Any, what: str) -> None:
    _compare_lengths(_count_batches(dataset), "batches", what)
    if size() == 1:
        return

    def read_first() -> int:
        with seeded(0):
            return digest_as_number(dataset[0])

    digest = read_first()
    if not _differs(digest):
        return
    # A dataset with a generator of its own differs even from itself.
    is_repeatable, _ = _extremes(read_first() == digest)
    if is_repeatable:
        raise _different_data(what, "batches")
    compare_orders(digest, what)


def _compare_lengths(count: int | None, unit: str, what: str) -> None:
    least, most = _extremes(-1 if count is None else count)
    if least != most:
        raise _different_data(what, f"lengths, from {least} to {most} {unit}")
    if count == 0:
        raise OptionError(f"the {what} data is empty; pass at least one sample")


def _different_data(what: str, difference: str) -> MismatchError:
    return MismatchError(
        f"hvd.fit divides the data, so all ranks must pass the same, but their {what} data has "
        f"different {difference}. If it is random, {_SEED_IT}. If the script has divided it "
        f"already, pass all of it, or {_FUNCTION}"
    )


def _indivisible(data: object) -> OptionError:
    return OptionError(
        f"hvd.fit cannot divide a {type(data).__name__} among the ranks. Pass arrays, a PyDataset, "
        f"a tf.data.Dataset, or {_FUNCTION}. For a generator, also pass steps_per_epoch"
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
    count = _count_batches(data)
    least, most = _extremes(-1 if count is None else count)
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
        steps = _divide_steps(settings.steps, size() * -(-least // batch_size))
        order = Order(len(data), batch_size, settings.shuffle, seed, steps, least)
        return Divided(RowShare(data, order, 0, 1, may_weight=False))
    steps = _divide_steps(settings.steps, shortest and shortest * size())
    if _is_py_dataset(data):
        order = Order(count or _ENDLESS, 1, settings.shuffle and bool(count), seed, steps, shortest)
        return Divided(BatchShare(data, order, rank(), _has_threads(data, settings)))
    if shortest is None:
        _inform(f"each rank takes {steps} batches per epoch, and starts over if its share ends")
    if _is_pipeline(data):
        from hpc_dl.keras.fitting import pipelines

        data = pipelines.fill_short_batches(data) if size() > 1 else data
        if steps is not None:
            return Divided(data.repeat(), steps)
        return Divided(data if count == shortest else data.take(shortest))
    return Divided(_repeated(data, function, None if steps else shortest), steps or shortest)


def _repeated(data: Any, function: Callable[[int, int], Any], limit: int | None) -> Iterator[Any]:
    """Yield up to ``limit`` batches of each pass over the data, endlessly."""
    while True:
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
    elif _is_py_dataset(data) or _is_pipeline(data):
        batches = data
    else:
        batches = Rereader(lambda: function(rank(), size()))
    count = _count_batches(batches if isinstance(data, Samples) else data)
    if count is None and _is_pipeline(data):
        count = _ENDLESS if list(data.take(1)) else 0
    elif count is None:
        count = sum(1 for _ in itertools.islice(data, None if limit is None else limit or 1))
    least, _ = _extremes(count)
    if least == 0:
        raise OptionError(
            "the validation share of a rank is empty; pass the undivided validation data, which "
            "may have fewer batches than there are ranks"
        )
    if limit is not None:
        count = min(count, limit or 1)
    if _is_pipeline(data):
        return Divided(data if limit is None else data.take(count), is_spare=limit == 0)
    is_seeded = _is_py_dataset(data) and not _has_threads(data, settings)
    share = ValidationShare(batches, range(count), is_seeded)
    share.samples = data if isinstance(data, Samples) else None
    return Divided(share, is_spare=limit == 0)


# --- kinds of data --------------------------------------------------------------------------


def _is_py_dataset(data: object) -> bool:
    packages = filter(None, map(sys.modules.get, ("keras", "tf_keras")))
    return any(isinstance(data, package.utils.Sequence) for package in packages)


def _is_pipeline(data: object) -> bool:
    tf = sys.modules.get("tensorflow")
    return tf is not None and isinstance(data, tf.data.Dataset)


def _count_batches(data: Any) -> int | None:
    """Return the length of the data, or None if it is infinite or unknown."""
    if _is_pipeline(data):
        count = int(data.cardinality())
        return count if count >= 0 else None
    if isinstance(data, keras.utils.PyDataset) and hasattr(type(data), "num_batches"):
        return None if data.num_batches is None else int(data.num_batches)
    try:
        return len(data)
    except TypeError:
        return None


def _has_threads(dataset: Any, settings: Settings) -> bool:
    options = {**worker_options(dataset), **settings.worker_options}
    return options.get("workers", 1) > 1 and not options.get("use_multiprocessing")


# --- collectives ----------------------------------------------------------------------------


def _extremes(number: int) -> tuple[int, int]:
    """Return the least and the greatest of the ranks' numbers."""
    pair = np.array([int(number), -int(number)], np.int64)
    allreduce_now(pair, Op.MIN, 1.0, None, global_process_set)
    return int(pair[0]), -int(pair[1])


def _differs(number: int) -> bool:
    least, most = _extremes(number)
    return least != most


def _inform(message: str) -> None:
    if rank() == 0 and size() > 1:
        log.info("hvd.fit on %d ranks: %s", size(), message)
