"""Tell a training step which part of the whole batch it has received.

The number of rows of the whole batch travels with each share, as the length of an empty array. A
shape is known on the host without waiting for the device, is static under ``jax.jit``, and passes
through the prefetching of every data adapter together with its batch.
"""

from typing import Any, NamedTuple

import keras
import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.keras.backend import NAME

#: An array or tensor, or a list, tuple or dict of those.
type Nested = Any

#: The keys of the mark, for a batch of one process and for one that has grown with the ranks.
_DIVIDED = "hpc_dl_divided"
_JOINED = "hpc_dl_joined"


class Marked(NamedTuple):
    """The contents of a marked batch."""

    share: Nested
    mark: Any
    """An empty array with a row for each row of the whole batch, or None if there is no mark."""
    is_divided: bool
    """Whether the whole batch is that of one process."""


def rows_of_rank(rows: int, rank: int, size: int) -> Array:
    """Return the positions of a rank's rows in a batch, including filler rows.

    JAX needs one shape on all ranks, so the last ones are filled up. On the other backends, the
    shares differ by at most one row, and only a rank that has none gets a filler row.
    """
    if NAME == "jax":
        length = -(-rows // size)
        return np.arange(rank * length, (rank + 1) * length) % rows
    start = rank * (rows // size) + min(rank, rows % size)
    return np.arange(start, start + max(1, count_own_rows(rows, rank, size))) % rows


def count_own_rows(rows: Any, rank: int, size: int) -> Any:
    """Return the number of a rank's real rows on TensorFlow and torch, for a number or a tensor."""
    return (rows + size - 1 - rank) // size


def mark_rows(share: Nested, rows: Any, *, is_divided: bool = True) -> Nested:
    """Return a batch for Keras' data adapters, from which the step recovers ``share``.

    Args:
        share: The rows that `rows_of_rank` has selected, in the form that ``train_step`` expects.
        rows: The number of rows of the whole batch, or a scalar tensor in a ``tf.data`` pipeline.
        is_divided: Whether the whole batch is that of one process, so that batch norm must see it.
    """
    if isinstance(rows, int | np.integer):
        mark = np.zeros((rows, 0), np.float32)
    else:
        import tensorflow as tf

        mark = tf.zeros((rows, 0))
    return ({"batch": share, _DIVIDED if is_divided else _JOINED: mark},)


def mark_batch(batch: Nested, ranks: int) -> Nested:
    """Mark a rank's own batch, in a step in which the first ``ranks`` ranks have a real one."""
    # Only JAX cuts off rows. The other backends need just each rank's fraction of the step.
    rows = ranks
    if NAME == "jax":
        rows *= len(next(x for x in keras.tree.flatten(batch) if x is not None))
    return mark_rows(batch, rows, is_divided=False)


def read_mark(data: Nested) -> Marked:
    """Take a batch apart, whether or not it has a mark."""
    # Keras 2 removes the tuple around a single input.
    inner = data[0] if isinstance(data, tuple | list) and len(data) == 1 else data
    if isinstance(inner, dict):
        for key in (_DIVIDED, _JOINED):
            if key in inner:
                return Marked(inner["batch"], inner[key], key == _DIVIDED)
    return Marked(data, None, False)


def unmark(data: Nested) -> Nested:
    """Return the share in a marked batch, and any other batch unchanged."""
    return read_mark(data).share
