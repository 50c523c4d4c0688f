"""Read the batches of one process on rank 0, from each kind of data that is not an array.

Whatever a source draws from the global generators depends only on the seed, the epoch and the
batch. So reading ahead changes nothing, a resume repeats the batches, and the generators of rank 0
stay equal to those of the other ranks.
"""

import itertools
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

import keras
import numpy as np

from hpc_dl.keras.backend import NAME
from hpc_dl.keras.fitting.arrays import Nested, is_sparse_tensor, library, sparse_batch
from hpc_dl.keras.fitting.shares import (
    Share,
    as_py_dataset,
    as_step_argument,
    count_batches,
    plain_adapter_class,
    seeded,
)

#: Keras derives the signature of batches from this many.
_PEEKED = 2
_DONE = object()


class Reader:
    """Base class of the sources of batches. Only `read` and `peek` are limited to rank 0."""

    #: The signature of the batches, if the data states it.
    spec: Nested = None
    #: The indexed data whose hooks and epoch all ranks keep up to date, if any.
    share: Share | None = None

    def count(self) -> int | None:
        """Return the number of batches in a pass, or None if it is infinite or unknown."""
        raise NotImplementedError

    def read(self, epoch: int) -> Iterator[Nested]:
        """Begin a pass, whose batches are on the host and are not modified later."""
        raise NotImplementedError

    def peek(self) -> list[Nested]:
        """Return the first batches, without using them up."""
        return list(itertools.islice(self.read(-1), _PEEKED))

    def skip(self, epoch: int, limit: int | None) -> None:
        """Advance the data as if a pass of up to ``limit`` batches had been read."""


class PipelineReader(Reader):
    """Reads a ``tf.data.Dataset``, whose ``shuffle`` gives each new iterator another order."""

    def __init__(self, data: Any):
        self._data = data
        self._skips_next = False
        self._may_fill_cache = True
        self.spec = data.element_spec

    def count(self) -> int | None:
        return count_batches(self._data)

    def read(self, epoch: int) -> Iterator[Nested]:
        if self._skips_next:
            self._skips_next = False
            self._advance()
            return self._read_lazily(epoch)
        return (keras.tree.map_structure(on_host, batch) for batch in self._data)

    def skip(self, epoch: int, limit: int | None) -> None:
        self._may_fill_cache &= limit is None  # A partial pass discards its cache.
        if NAME == "tensorflow":  # There, Keras begins the pass even if it reads nothing.
            self._skips_next = True
        else:
            self._advance()

    def _read_lazily(self, epoch: int) -> Iterator[Nested]:
        yield from self.read(epoch)

    def _advance(self) -> None:
        """Give each ``shuffle`` its next order, and let a ``cache`` after one keep the first."""
        from hpc_dl.keras.fitting.pipelines import has_cached_shuffle, has_nested_shuffles

        batches = iter(self._data)
        # A pipeline of unknown length may never end.
        if self._may_fill_cache and self.count() is not None and has_cached_shuffle(self._data):
            self._may_fill_cache = False
            for _ in batches:
                pass
        # A shuffle opens its input only when it fills its buffer, which may take long.
        elif has_nested_shuffles(self._data):
            next(batches, None)


class IndexedReader(Reader):
    """Reads the share of a single rank of a ``PyDataset``, with the workers that it asks for."""

    share: Share

    def __init__(self, share: Share, is_keras2: bool, workers: Mapping[str, Any]):
        self.share = share
        self._is_keras2 = is_keras2
        self._workers = workers

    def count(self) -> int:
        return len(self.share)

    def peek(self) -> list[Nested]:
        return [_copied(self.share[i], self._is_keras2) for i in range(min(_PEEKED, self.count()))]

    def read(self, epoch: int) -> Iterator[Nested]:
        adapter = plain_adapter_class()(as_py_dataset(self.share, **self._workers))
        try:
            with closing(adapter._get_iterator()) as batches:
                yield from (_copied(batch, self._is_keras2) for batch in batches)
        finally:
            if adapter.enqueuer is not None:
                adapter.enqueuer.stop()


class IterableReader(Reader):
    """Reads a ``DataLoader``, a generator, or any other iterable of batches.

    Args:
        seed: The seed of the batches' random numbers.
    """

    def __init__(self, data: Iterable[Nested], seed: Sequence[int], is_keras2: bool):
        self._data = data
        self._seed = seed
        self._is_keras2 = is_keras2
        self._first: list[Nested] | None = None
        """The first batches of a generator, which cannot start over."""

    def count(self) -> int | None:
        return count_batches(self._data)

    def read(self, epoch: int) -> Iterator[Nested]:
        if not isinstance(self._data, Iterator):
            set_epoch(self._data, epoch + 1)  # Keras ends an epoch before it begins the first.
            yield from self._seeded(epoch)
            return
        first = self.peek()
        if self._is_keras2:  # Keras 3 begins every pass with these.
            self._first = []
        yield from first
        yield from self._seeded(epoch)

    def peek(self) -> list[Nested]:
        if not isinstance(self._data, Iterator):
            return super().peek()
        if self._first is None:
            self._first = list(itertools.islice(self._seeded(-2), _PEEKED))
        return self._first

    def skip(self, epoch: int, limit: int | None) -> None:
        if isinstance(self._data, Iterator) and limit is not None:
            for _ in itertools.islice(self.read(epoch), limit):
                pass

    def _seeded(self, epoch: int) -> Iterator[Nested]:
        with_torch = "torch" in sys.modules
        with seeded(*self._seed, epoch, with_torch=with_torch):
            batches = iter(self._data)
        for number in itertools.count():
            with seeded(*self._seed, epoch, number, with_torch=with_torch):
                batch = next(batches, _DONE)
            if batch is _DONE:
                return
            yield _copied(batch, self._is_keras2)


def set_epoch(data: object, epoch: int) -> None:
    """Tell the sampler of a ``DataLoader`` the epoch, as Keras does."""
    if method := getattr(getattr(data, "sampler", None), "set_epoch", None):
        method(epoch)


def _copied(batch: Nested, is_keras2: bool) -> Nested:
    """Return a copy of a batch from Python, since a generator may fill the same arrays again."""

    def copy(leaf: Any) -> Any:
        leaf = on_host(leaf)
        if not isinstance(leaf, np.ndarray):
            return leaf
        return leaf.astype(
            keras.config.floatx() if is_keras2 and leaf.dtype.kind == "f" else leaf.dtype
        )

    return keras.tree.map_structure(copy, as_step_argument(batch, is_keras2))


def on_host(leaf: Any) -> Any:
    """Convert a tensor to NumPy, unless it is ragged or sparse and TensorFlow trains on it."""
    if hasattr(leaf, "tocsr"):
        return sparse_batch(leaf.tocsr())
    if library(leaf) == "torch":
        import ml_dtypes
        import torch

        leaf = leaf.detach().cpu().to_dense()
        if leaf.dtype == torch.bfloat16:
            return leaf.view(torch.int16).numpy().view(ml_dtypes.bfloat16)
        return leaf.numpy()
    if is_sparse_tensor(leaf) and NAME != "tensorflow":
        tf = sys.modules["tensorflow"]
        return tf.sparse.to_dense(tf.sparse.reorder(leaf)).numpy()
    is_composite = library(leaf) == "tensorflow" and not hasattr(leaf, "__array__")
    if leaf is None or is_composite or type(leaf).__name__ == "RaggedTensor":
        return leaf
    return np.asarray(leaf.todense() if hasattr(leaf, "todense") else leaf)
