"""The parts of ``hvd.fit`` that need TensorFlow: the script's pipelines, and our own."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from hpc_dl.keras.backend import NAME
from hpc_dl.keras.fitting.arrays import Nested
from hpc_dl.keras.fitting.shares import Share

Dataset = Any


def shards_of(data: Dataset) -> list[tuple[int, int]]:
    """Return the arguments of each call of ``shard`` in a pipeline."""
    return [(int(x._num_shards), int(x._index)) for x in _stages(data, "_ShardDataset")]


def has_nested_shuffles(data: Dataset) -> bool:
    """Return whether a ``shuffle`` reads from another one, such as that of ``list_files``."""
    return any(len(_stages(x, "_ShuffleDataset")) > 1 for x in _stages(data, "_ShuffleDataset"))


def has_cached_shuffle(data: Dataset) -> bool:
    """Return whether a ``cache`` reads from a ``shuffle``, and thus keeps its first order."""
    return any(_stages(x, "_ShuffleDataset") for x in _stages(data, "CacheDataset"))


def reshuffling_stages(data: Dataset) -> list[Dataset]:
    """Return the calls of ``shuffle`` in a pipeline that give each iterator another order."""
    return [x for x in _stages(data, "_ShuffleDataset") if x._reshuffle_each_iteration]


def _stages(data: Dataset, class_name: str) -> list[Dataset]:
    found = []
    pending = [data]
    while pending:
        stage = pending.pop()
        pending += stage._inputs()
        if type(stage).__name__ == class_name:
            found.append(stage)
    return found


def fill_short_batches(data: Dataset) -> Dataset:
    """On JAX, which needs one shape on all ranks, repeat the rows of a short batch."""
    if NAME != "jax":
        return data

    def fill(longest: Any, batch: Nested) -> tuple[Any, Nested]:
        length = tf.shape(tf.nest.flatten(batch)[0])[0]
        longest = tf.maximum(longest, length)
        rows = tf.range(longest) % length
        return longest, tf.cond(
            length < longest,
            lambda: tf.nest.map_structure(lambda x: tf.gather(x, rows), batch),
            lambda: batch,
        )

    return data.scan(0, fill)


def common_spec(batches: Sequence[Nested], has_fixed_shapes: bool) -> Nested:
    """Return the signature of batches like these, with any number of rows.

    Args:
        has_fixed_shapes: Assume, as Keras 3 does, that an axis is fixed if these batches agree.
    """

    def spec_of(*values: Any) -> Any:
        if values[0] is None:
            return None
        first, *others = map(_spec_of_value, values)
        spec = first.most_specific_common_supertype(others)
        if not has_fixed_shapes:
            return _with_shape(spec, [None] * spec.shape.rank)
        return with_rows(spec, None)

    return keras.tree.map_structure(spec_of, *batches)


def _spec_of_value(value: Any) -> Any:
    if isinstance(value, np.ndarray):
        return tf.TensorSpec(value.shape, tf.string if value.dtype.kind in "OSU" else value.dtype)
    return tf.type_spec_from_value(value)


def with_rows(spec: Any, rows: int | None) -> Any:
    """Return the signature of a tensor with another length of its first axis, if it has one."""
    shape = getattr(spec, "shape", None)
    return _with_shape(spec, [rows, *shape[1:]]) if shape is not None and shape.rank else spec


def _with_shape(spec: Any, shape: list[int | None]) -> Any:
    if isinstance(spec, tf.RaggedTensorSpec):
        return tf.RaggedTensorSpec(shape, spec.dtype, spec.ragged_rank, spec.row_splits_dtype)
    return type(spec)(shape, spec.dtype)


class DealtDataset(tf.data.Dataset):
    """A dataset whose iterators each begin a pass over dealt data.

    ``from_generator`` calls its function on another thread, and only when a batch is wanted. This
    class begins each pass when Keras creates the iterator, which all ranks do in the same order.

    Args:
        spec: The signature of the batches.
        begin: Ends the previous pass, and returns the batches of the next.
        count: Returns their number, or None if it is unknown.
    """

    def __init__(
        self,
        share: Share,
        spec: Nested,
        begin: Callable[[], Iterator[Nested]],
        count: Callable[[], int | None],
    ):
        self.share = share
        self._begin = begin
        self._count = count
        self._batches: Iterator[Nested] = iter(())
        self._iterator: Any = None
        specs = keras.tree.flatten(spec)
        # `from_generator` cannot yield the None that stands for an optional input.
        places = [i for i, x in enumerate(specs) if not isinstance(x, tf.NoneTensorSpec | None)]

        def flat_batches() -> Iterator[tuple[Any, ...]]:
            for leaves in map(keras.tree.flatten, self._batches):
                yield tuple(leaves[i] for i in places)

        def pack(*tensors: Any) -> Nested:
            found = dict(zip(places, tensors, strict=True))
            return keras.tree.pack_sequence_as(spec, list(map(found.get, range(len(specs)))))

        signature = tuple(specs[i] for i in places)
        flat = tf.data.Dataset.from_generator(flat_batches, output_signature=signature)
        self._data = flat.map(tf.autograph.experimental.do_not_convert(pack)).prefetch(1)
        super().__init__(self._data._variant_tensor)

    def __iter__(self) -> Any:
        self._batches = self._begin()
        # Deleting an iterator waits for its thread, so that must follow the end of its pass.
        self._iterator = iter(self._data)
        return self._iterator

    def release(self) -> None:
        """Delete the last iterator, whose pass has ended."""
        self._iterator = None

    def cardinality(self) -> Any:
        """Return the current number of batches, which Keras 2 reads for each epoch."""
        return tf.constant(self._count() or tf.data.UNKNOWN_CARDINALITY, tf.int64)

    @property
    def element_spec(self) -> Nested:
        """The signature of the batches."""
        return self._data.element_spec

    def _inputs(self) -> list[Dataset]:
        return [self._data]
