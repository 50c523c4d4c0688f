"""A rank's share of arrays or of a ``PyDataset``, as a dataset that Keras can read.

Each batch depends only on the seed, the epoch and its index. A resumed ``fit`` therefore finds the
same batches, and so does a worker process.
"""

import functools
import itertools
import os
import random
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Literal

import keras
import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.keras.backend import NAME
from hpc_dl.keras.fitting.arrays import Nested, Samples, with_class_weights
from hpc_dl.keras.fitting.marks import mark_batch, mark_rows, rows_of_rank

#: The kinds of random numbers that a seed is derived for.
_ORDER, _BATCH, _EPOCH_BEGIN, _EPOCH_END, VALIDATION = range(5)
#: The number of batches of an endless ``PyDataset``.
ENDLESS = 2**62
#: What an epoch does if the last one has left a pass over the data unfinished: continue into the
#: next pass, continue to the end of this pass, or begin a new pass.
Continuation = Literal["wrap", "cut", "restart"]

#: Held while the global generators have a temporary seed. On TensorFlow, training and validation
#: data are read by threads.
_lock = threading.RLock()


def _renew_lock() -> None:
    global _lock
    _lock = threading.RLock()


os.register_at_fork(after_in_child=_renew_lock)


@contextmanager
def seeded(*key: int, with_torch: bool = NAME == "torch") -> Iterator[None]:
    """Seed the global generators of Python, NumPy and torch on CPUs, and then restore them."""
    torch = sys.modules["torch"].default_generator if with_torch else None
    with _lock, generators_kept():
        torch_state = None if torch is None else torch.get_state()
        random.seed(str(key))
        np.random.seed(random.getrandbits(32))
        if torch is not None:
            torch.manual_seed(random.getrandbits(32))
        try:
            yield
        finally:
            if torch is not None:
                torch.set_state(torch_state)


@contextmanager
def generators_kept() -> Iterator[None]:
    """Restore the global generators of Python and NumPy afterwards."""
    python_state = random.getstate()
    numpy_state = np.random.get_state(legacy=False)
    try:
        yield
    finally:
        with _lock:
            random.setstate(python_state)
            np.random.set_state(numpy_state)


class Order:
    """The rows or batches of each step, for all ranks together.

    Args:
        count: The number of rows or batches.
        per_step: The number of them in a full step.
        seed: The seed of the shuffle and of each batch's random numbers.
        steps: The most steps of an epoch.
        used: The number of rows or batches of a pass, if that is less than ``count``.
        continuation: What follows an epoch that has fewer steps than a pass over the data.
        first_epoch: The epoch that begins the first pass.
    """

    def __init__(
        self,
        count: int,
        per_step: int,
        shuffle: bool,
        seed: Sequence[int],
        steps: int | None = None,
        used: int | None = None,
        continuation: Continuation = "wrap",
        first_epoch: int = 0,
    ):
        self.seed = tuple(seed)
        self._count = count
        self._per_step = per_step
        self._shuffle = shuffle
        self._arguments = per_step, shuffle, seed, steps, used, continuation, first_epoch
        self._is_fixed = bool(used)
        self._continuation = continuation
        self._first_epoch = first_epoch
        self._used = used or count
        self._steps_per_pass = -(-self._used // per_step)
        self.steps = min(steps or self._steps_per_pass, self._steps_per_pass)
        self._last: tuple[int, Array] | None = None
        """The number and the permutation of the pass that was read last."""

    def resized(self, count: int) -> "Order":
        """Return this order for another number of items, unless a pass uses a fixed number."""
        return self if self._is_fixed or count == self._count else Order(count, *self._arguments)

    def steps_in(self, epoch: int) -> int:
        """Return the number of steps in an epoch."""
        if self._continuation != "cut":
            return self.steps
        return min(self.steps, self._steps_per_pass - self._start(epoch) % self._steps_per_pass)

    def _start(self, epoch: int) -> int:
        """Return the position of an epoch's first step in the sequence of all passes."""
        elapsed = max(epoch - self._first_epoch, 0)
        if self._continuation == "wrap":
            passes = 0
            epochs = elapsed
        elif self._continuation == "cut":
            passes, epochs = divmod(elapsed, -(-self._steps_per_pass // self.steps))
        else:
            passes = elapsed
            epochs = 0
        # The number of a pass seeds its shuffle, so a later `initial_epoch` gets other orders.
        return (self._first_epoch + passes) * self._steps_per_pass + epochs * self.steps

    def items(self, epoch: int, step: int) -> Array:
        """Return the indices of one step."""
        number, step = divmod(self._start(epoch) + step, self._steps_per_pass)
        start = step * self._per_step
        stop = min(start + self._per_step, self._used)
        if not self._shuffle:
            return np.arange(start, stop)
        last = self._last
        if last is None or last[0] != number:
            generator = np.random.default_rng([*self.seed, _ORDER, number])
            last = self._last = number, generator.permutation(self._count)
        return last[1][start:stop]


class Share:
    """Base class of one rank's batches."""

    #: The epoch whose batches are read. ``hvd.fit`` sets it, and so does the replay of a resume.
    epoch = -1
    #: The arrays from which the batches come, if any.
    samples: Samples | None = None
    #: The script's ``PyDataset`` or ``Sequence``, if the batches come from one.
    dataset: Any = None
    #: Whether the steps are those of one process, and so the same on any number of ranks.
    is_divided = False

    def __len__(self) -> int:
        raise NotImplementedError

    def __getitem__(self, step: int) -> Nested:
        raise NotImplementedError

    def start_before(self, epoch: int) -> None:
        """Set the first epoch. Keras 3 ends the one before it, when it starts."""
        self.epoch = epoch - 1

    def on_epoch_begin(self) -> None:
        """Prepare for an epoch."""

    def on_epoch_end(self) -> None:
        """End an epoch."""

    def skip_pass(self) -> None:
        """Advance the data as if a pass over it had been read. The replay of a resume calls it."""

    def close(self, error: BaseException | None = None) -> None:
        """Release what the share holds, at the end of a fit or after its ``error``. Collective."""


class RowShare(Share):
    """This rank's part of the rows of each step.

    Args:
        size: The number of ranks that share these rows.
    """

    samples: Samples

    def __init__(
        self, samples: Samples, order: Order, rank: int = 0, size: int = 1, is_divided: bool = False
    ):
        self.samples = samples
        self.is_divided = is_divided
        self._order = order
        self._rank = rank
        self._size = size

    def __len__(self) -> int:
        return self._order.steps_in(self.epoch)

    def __getitem__(self, step: int) -> Nested:
        rows = self._order.items(self.epoch, step)
        if self._size == 1:
            return self.samples.batch(rows)
        own = self.samples.batch(rows[rows_of_rank(len(rows), self._rank, self._size)])
        return mark_rows(own, len(rows), is_divided=self.is_divided)


class BatchShare(Share):
    """One batch of each step from a ``PyDataset``, whose length may change between epochs.

    Args:
        has_threads: Whether several threads read batches. They share the global generators, which
            therefore cannot be seeded for each batch.
        fills: Repeat the rows of short batches, because JAX needs one shape on all ranks.
    """

    def __init__(self, dataset: Any, order: Order, rank: int, has_threads: bool, fills: bool):
        self.dataset = dataset
        self._order = order
        self._rank = rank
        self._has_threads = has_threads
        self._last_calls: dict[int, int] = {}
        """The epoch in which each hook was last called."""
        self._rows = None
        if fills:
            with seeded(*order.seed):
                self._rows = len(keras.tree.flatten(dataset[0])[0])

    def __len__(self) -> int:
        self._order = self._order.resized(count_batches(self.dataset) or ENDLESS)
        return self._order.steps_in(self.epoch)

    def __getitem__(self, step: int) -> Nested:
        indices = self._order.items(self.epoch, step)
        with self._seeded(_BATCH, step, self._rank):
            batch = self.dataset[int(indices[self._rank % len(indices)])]
        return batch if self._rows is None else filled(batch, self._rows)

    def on_epoch_begin(self) -> None:
        self._call_once(_EPOCH_BEGIN, getattr(self.dataset, "on_epoch_begin", None))

    def on_epoch_end(self) -> None:
        self._call_once(_EPOCH_END, self.dataset.on_epoch_end)

    def _call_once(self, kind: int, hook: Callable[[], None] | None) -> None:
        # Keras repeats a call in some epochs, and with workers not equally often on all ranks.
        if hook is not None and self._last_calls.get(kind) != self.epoch:
            self._last_calls[kind] = self.epoch
            with seeded(*self._order.seed, kind, self.epoch):
                hook()

    def _seeded(self, *key: int) -> AbstractContextManager[None]:
        return nullcontext() if self._has_threads else seeded(*self._order.seed, self.epoch, *key)


class CommonBatchShare(BatchShare):
    """This rank's whole batches of a ``PyDataset`` that all ranks read in the same order."""

    def __init__(
        self,
        dataset: Any,
        order: Order,
        rank: int,
        has_threads: bool,
        class_weight: Mapping[int, float] | None,
    ):
        super().__init__(dataset, order, rank, has_threads, fills=NAME == "jax")
        self._class_weight = class_weight

    def __getitem__(self, step: int) -> Nested:
        batch = as_step_argument(super().__getitem__(step), is_of_keras2(self.dataset))
        batch = with_class_weights(batch, self._class_weight)
        return mark_batch(batch, len(self._order.items(self.epoch, step)))


def as_step_argument(batch: Nested, is_keras2: bool) -> Nested:
    """Give a batch from Python the structure in which Keras' adapters pass it to a step."""
    if is_keras2:
        batch = keras.utils.pack_x_y_sample_weight(*keras.utils.unpack_x_y_sample_weight(batch))
    elif isinstance(batch, np.ndarray):
        batch = (batch,)
    elif isinstance(batch, list):
        batch = tuple(batch)
    return keras.tree.lists_to_tuples(batch) if NAME == "tensorflow" else batch


def filled(batch: Nested, rows: int) -> Nested:
    """Repeat the rows of a batch that has fewer than ``rows``."""
    length = len(keras.tree.flatten(batch)[0])
    if length >= rows:
        return batch
    indices = np.arange(rows) % length
    return keras.tree.map_structure(lambda x: None if x is None else np.asarray(x)[indices], batch)


class ValidationShare(Share):
    """Some batches of the validation data, which are the same in every epoch.

    The hooks of a ``PyDataset`` are not called, so a resume need not replay them.

    Args:
        batches: Returns a batch for its index.
        indices: The indices of this rank's batches.
        seed: The seed of the batches' random numbers, or None to leave the generators alone.
    """

    def __init__(self, batches: Any, indices: Sequence[int], seed: int | None):
        self.dataset = batches
        self._indices = indices
        self._seed = seed

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, step: int) -> Nested:
        index = self._indices[step]
        with nullcontext() if self._seed is None else seeded(self._seed + VALIDATION, index):
            return self.dataset[index]


class Rereader:
    """Indexed access to the batches of an iterable, which is cheap if they are read in order."""

    def __init__(self, start: Callable[[], Iterable[Nested]]):
        self._start = start
        self._batches: Iterator[Nested] | None = None
        self._next = 0

    def __getitem__(self, index: int) -> Nested:
        if self._batches is None or index < self._next:
            self._batches = iter(self._start())
            self._next = 0
        batch = next(itertools.islice(self._batches, index - self._next, None))
        self._next = index + 1
        return batch


class _Forwarding:
    """The methods that Keras calls on a dataset."""

    share: Share

    def __len__(self) -> int:
        return len(self.share)

    def __getitem__(self, index: int) -> Nested:
        return self.share[index]

    def on_epoch_begin(self) -> None:
        self.share.on_epoch_begin()

    def on_epoch_end(self) -> None:
        self.share.on_epoch_end()


class _PyDataset(_Forwarding, keras.utils.PyDataset):
    pass


@functools.cache
def _sequence_class() -> Any:
    import tf_keras

    class Keras2Sequence(_Forwarding, tf_keras.utils.Sequence):
        def __reduce__(self) -> tuple[Any, ...]:
            # Worker processes that are not forked cannot look up a local class.
            return _as_sequence, (self.share,)

    return Keras2Sequence


def _as_sequence(share: Share) -> Any:
    data = _sequence_class()()
    data.share = share
    return data


@functools.cache
def plain_adapter_class() -> Any:
    """Return a data adapter that passes the batches of a ``PyDataset`` on as they are."""
    from keras.src.trainers.data_adapters.py_dataset_adapter import PyDatasetAdapter

    class PlainAdapter(PyDatasetAdapter):
        def _standardize_batch(self, batch: Nested) -> Nested:
            return batch

    return PlainAdapter


def worker_options(dataset: Any) -> dict[str, Any]:
    """Return the options for workers that a ``PyDataset`` has."""
    # The properties would warn about a constructor that has not called that of Keras.
    names = ("workers", "use_multiprocessing", "max_queue_size")
    attributes = getattr(dataset, "__dict__", {})
    return {name: getattr(dataset, name) for name in names if f"_{name}" in attributes}


def is_py_dataset(data: object) -> bool:
    """Return whether the data is a ``PyDataset`` of Keras 3, or a ``Sequence`` of Keras 2."""
    return isinstance(data, keras.utils.PyDataset) or is_of_keras2(data)


def is_of_keras2(data: object) -> bool:
    """Return whether the data is a ``Sequence`` of Keras 2."""
    package = sys.modules.get("tf_keras")
    return package is not None and isinstance(data, package.utils.Sequence)


def is_pipeline(data: object) -> bool:
    """Return whether the data is a ``tf.data.Dataset``, without importing TensorFlow."""
    tf = sys.modules.get("tensorflow")
    return tf is not None and isinstance(data, tf.data.Dataset)


def count_batches(data: Any) -> int | None:
    """Return the length of the data, or None if it is infinite or unknown."""
    if is_pipeline(data):
        count = int(data.cardinality())
        return count if count >= 0 else None
    if isinstance(data, keras.utils.PyDataset) and hasattr(type(data), "num_batches"):
        return None if data.num_batches is None else int(data.num_batches)
    try:
        return len(data)
    except TypeError:
        return None


def as_py_dataset(share: Share, package: Any = keras, **workers: Any) -> Any:
    """Return an indexed share as an argument for the ``fit`` of ``keras`` or ``tf_keras``."""
    if package is not keras:
        return _as_sequence(share)
    data = _PyDataset(**worker_options(share.dataset) | workers)
    data.share = share
    if share.samples is not None and not share.samples.has_targets:
        # The step of an autoencoder would otherwise receive its inputs in a tuple.
        return plain_adapter_class()(data)
    return data


def share_of(data: object) -> Share | None:
    """Return the share behind an argument that ``hvd.fit`` has given to Keras, or else None."""
    share = getattr(getattr(data, "py_dataset", data), "share", None)
    return share if isinstance(share, Share) else None
