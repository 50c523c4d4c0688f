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
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import keras
import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.keras.backend import NAME
from hpc_dl.keras.fitting.arrays import Nested, Samples

#: The kinds of random numbers that a seed is derived for.
_ORDER, _BATCH, _EPOCH_BEGIN, _EPOCH_END, _VALIDATION = range(5)

#: Held while the global generators have a temporary seed. On TensorFlow, training and validation
#: data are read by threads.
_lock = threading.RLock()


def _renew_lock() -> None:
    global _lock
    _lock = threading.RLock()


os.register_at_fork(after_in_child=_renew_lock)


@contextmanager
def seeded(*key: int) -> Iterator[None]:
    """Seed the global generators of Python, NumPy and torch on CPUs, and then restore them."""
    torch = sys.modules["torch"].default_generator if NAME == "torch" else None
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
        steps: The steps of an epoch. If they are fewer than a pass over the data takes, each epoch
            continues where the last one has ended.
        used: The number of rows or batches of a pass, if that is less than ``count``.
    """

    def __init__(
        self,
        count: int,
        per_step: int,
        shuffle: bool,
        seed: Sequence[int],
        steps: int | None = None,
        used: int | None = None,
    ):
        self.seed = tuple(seed)
        self._count = count
        self._per_step = per_step
        self._shuffle = shuffle
        self._used = used or count
        self._steps_per_pass = -(-self._used // per_step)
        self.steps = min(steps or self._steps_per_pass, self._steps_per_pass)
        self._last: tuple[int, Array] | None = None
        """The number and the permutation of the pass that was read last."""

    def divides_by(self, size: int) -> bool:
        """Return whether every step has a multiple of ``size`` items."""
        return self._used % size == 0 and min(self._per_step, self._used) % size == 0

    def items(self, epoch: int, step: int) -> Array:
        """Return the indices of one step."""
        number, step = divmod(max(epoch, 0) * self.steps + step, self._steps_per_pass)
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

    def __len__(self) -> int:
        raise NotImplementedError

    def __getitem__(self, step: int) -> Nested:
        raise NotImplementedError

    def on_epoch_begin(self) -> None:
        """Prepare for an epoch."""

    def on_epoch_end(self) -> None:
        """End an epoch."""


class RowShare(Share):
    """An equal part of the rows of each step, filled up with repeated rows if necessary.

    Args:
        may_weight: Whether the model accepts sample weights. The repeated rows then get a weight
            of 0, so that the average gradient is that of one process.
    """

    samples: Samples

    def __init__(self, samples: Samples, order: Order, rank: int, size: int, may_weight: bool):
        self.samples = samples
        self._order = order
        self._rank = rank
        self._size = size
        self._is_weighted = may_weight and not order.divides_by(size)

    def __len__(self) -> int:
        return self._order.steps

    def __getitem__(self, step: int) -> Nested:
        rows = self._order.items(self.epoch, step)
        length = -(-len(rows) // self._size)
        places = np.arange(self._rank * length, (self._rank + 1) * length)
        factors = None
        if self._is_weighted:
            factors = (places < len(rows)) * (length * self._size / len(rows))
        return self.samples.batch(rows[places % len(rows)], factors)


class BatchShare(Share):
    """One batch of each step, from a ``PyDataset`` that all ranks read in the same order.

    Args:
        has_threads: Whether several threads read batches. They share the global generators, which
            therefore cannot be seeded for each batch.
    """

    def __init__(self, dataset: Any, order: Order, rank: int, has_threads: bool):
        self.dataset = dataset
        self._order = order
        self._rank = rank
        self._has_threads = has_threads
        self._last_calls: dict[int, int] = {}
        """The epoch in which each hook was last called."""
        self._rows = None
        if NAME == "jax":
            with seeded(*order.seed):
                self._rows = len(keras.tree.flatten(dataset[0])[0])

    def __len__(self) -> int:
        return self._order.steps

    def __getitem__(self, step: int) -> Nested:
        indices = self._order.items(self.epoch, step)
        # In a short last step, some ranks have the same batch, with random numbers of their own.
        with self._seeded(_BATCH, step, self._rank):
            batch = self.dataset[int(indices[self._rank % len(indices)])]
        return batch if self._rows is None else _filled(batch, self._rows)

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


def _filled(batch: Nested, rows: int) -> Nested:
    """Repeat the rows of a short batch, because JAX needs one shape on all ranks."""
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
    """

    def __init__(self, batches: Any, indices: range, is_seeded: bool):
        self.dataset = batches
        self._indices = indices
        self._is_seeded = is_seeded

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, step: int) -> Nested:
        index = self._indices[step]
        with seeded(_VALIDATION, index) if self._is_seeded else nullcontext():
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
def _sequence_class(package: Any) -> Any:
    return type("_Sequence", (_Forwarding, package.utils.Sequence), {})


@functools.cache
def _inputs_adapter_class() -> Any:
    """Return a data adapter that passes a single array on as it is, as Keras does for arrays."""
    from keras.src.trainers.data_adapters.py_dataset_adapter import PyDatasetAdapter

    class InputsAdapter(PyDatasetAdapter):
        def _standardize_batch(self, batch: Nested) -> Nested:
            return batch

    return InputsAdapter


def worker_options(dataset: Any) -> dict[str, Any]:
    """Return the options for workers that a ``PyDataset`` has."""
    # The properties would warn about a constructor that has not called that of Keras.
    names = ("workers", "use_multiprocessing", "max_queue_size")
    attributes = getattr(dataset, "__dict__", {})
    return {name: getattr(dataset, name) for name in names if f"_{name}" in attributes}


def for_keras(share: Share, package: Any) -> Any:
    """Return a share as an argument for the ``fit`` of ``keras`` or ``tf_keras``."""
    if package is keras:
        data = _PyDataset(**worker_options(share.dataset))
    else:
        data = _sequence_class(package)()
    data.share = share
    if package is keras and share.samples is not None and not share.samples.has_targets:
        # The step of an autoencoder would otherwise receive its inputs in a tuple.
        return _inputs_adapter_class()(data)
    return data


def share_of(data: object) -> Share | None:
    """Return the share behind a result of `for_keras`, or None for any other data."""
    data = getattr(data, "py_dataset", data)
    return data.share if isinstance(data, _Forwarding) else None
