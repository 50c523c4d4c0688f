"""Compare, reduce or exchange a few numbers across ranks, at a cost that scales to large jobs.

Small groups use an all-gather, which has the lowest latency. Large groups use an all-reduce, so
that no rank receives a row from every other rank.
"""

import math
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from hpc_dl.comm.protocol import FEW_RANKS, Array, Communicator, Op, with_one_size
from hpc_dl.core.arrays import concatenate

#: The room for data in a slot, and in the slots of all ranks. Each slot has at least 8 bytes.
SLOT_BYTES = 1024
TABLE_BYTES = 16 * 1024


def prefers_allgather(comm: Communicator) -> bool:
    """Return whether a few numbers per rank should be gathered rather than all-reduced."""
    return comm.size <= FEW_RANKS


def differs_across_ranks(comm: Communicator, values: Array) -> Array:
    """Return a mask of the int64 ``values`` that are not equal on all ranks. Collective."""

    def compare() -> Array:
        if prefers_allgather(comm):
            table = comm.allgather_into_array(values)
            return np.asarray((table != table[0]).any(axis=0))
        both = np.concatenate([values, ~values])  # The maximum of ~x is ~ of the minimum of x.
        largest, inverted = comm.allreduce(both, Op.MAX).reshape(2, -1)
        return np.asarray(largest != ~inverted)

    return with_one_size(comm, compare)


def sum_over_ranks(comm: Communicator, row: Array) -> Array:
    """Return the elementwise sum of every rank's ``row``. Collective."""

    def add() -> Array:
        with np.errstate(invalid="ignore", over="ignore"):
            if prefers_allgather(comm):
                return np.asarray(comm.allgather_into_array(row).sum(axis=0))
            return comm.allreduce(row.copy())

    return with_one_size(comm, add)


def max_over_ranks(comm: Communicator, row: Array) -> Array:
    """Return the elementwise maximum of every rank's integers. Collective."""

    def maximum() -> Array:
        if not prefers_allgather(comm):
            return comm.allreduce(row.astype(np.int64), Op.MAX)
        largest: Array = comm.allgather_into_array(row).max(axis=0)
        return largest

    return with_one_size(comm, maximum)


# --- rows of unknown number ---------------------------------------------------------------

# A rank does not know how many rows the others send, so an all-gather or an all-to-all begins with
# an exchange of counts. That exchange has slots of a fixed size, with room for data after the
# counts. If the rows of all ranks fit, it is the only one, as in MPI's eager protocol.


class Rows:
    """The rows for or from every rank, as one array or as a list; the other form is made on demand.

    Args:
        counts: The number of rows for each rank, as int64.
        values: A contiguous array with all rows in rank order, or a list with one for each rank.
    """

    def __init__(self, counts: Array, values: Any):
        self.counts = counts
        self._values = values

    @classmethod
    def of_parts(cls, parts: Sequence[Any]) -> "Rows":
        """Wrap one array or device tensor for each rank."""
        return cls(np.array([len(part) for part in parts], np.int64), list(parts))

    @property
    def example(self) -> Any:
        """An array with the dtype and the trailing dimensions of the rows."""
        return self._values[0] if isinstance(self._values, list) else self._values

    def joined(self) -> Any:
        """Return all rows as one array."""
        return concatenate(self._values) if isinstance(self._values, list) else self._values

    def parts(self) -> list[Any]:
        """Return one array for each rank, without a copy."""
        if isinstance(self._values, list):
            return self._values
        bounds = accumulate(self.counts.tolist(), initial=0)
        return [self._values[start:stop] for start, stop in pairwise(bounds)]


def row_bytes(x: Array) -> int:
    """Return the size of one row of an array."""
    return x.itemsize * math.prod(x.shape[1:])


def allgather_slots(
    x: Array, size: int, allgather: Callable[[Array], Array]
) -> tuple[Array, Array | None]:
    """Gather the row counts of all ranks, and their rows too if these are few. Collective.

    Args:
        x: This rank's contiguous rows.
        allgather: Gathers 1-D arrays of one length into a table.

    Returns:
        The counts, and all rows. These are None, on every rank, if some rank's do not fit.
    """
    room = _room(size)
    slot = np.zeros(1 + room // 8, np.int64)
    slot[0] = len(x)
    if x.nbytes <= room:
        slot.view(np.uint8)[8 : 8 + x.nbytes] = x.reshape(-1).view(np.uint8)
    table = allgather(slot)
    counts = table[:, 0]
    longest = int(counts.max()) * row_bytes(x)
    if longest > room:
        return counts, None
    return counts, _unpack(table.view(np.uint8)[:, 8 : 8 + longest], counts, x)


def alltoall_slots(
    sent: Rows, load: int, alltoall: Callable[[Array], Array]
) -> tuple[Array, int, Array | None]:
    """Send each rank its row count, and its rows too if all are few. Collective.

    Args:
        load: A measure of what this rank sends, which is positive unless that is nothing.
        alltoall: Sends row ``i`` of a table to rank ``i``, and returns the received rows.

    Returns:
        The received counts, the largest load of a rank whose rows do not fit, and the received
        rows. These are None, on every rank, if there is such a rank.
    """
    size = len(sent.counts)
    room = _room(size)
    table = np.zeros((size, 2 + room // 8), np.int64)
    table[:, 0] = sent.counts
    lengths = sent.counts * row_bytes(sent.example)
    longest = int(lengths.max())
    if longest > room:
        table[:, 1] = load
    else:
        data = table.view(np.uint8)[:, 16 : 16 + longest]
        values = sent.joined().reshape(-1).view(np.uint8)
        if values.size == data.size:
            data[...] = values.reshape(data.shape)
        else:
            data[_used_bytes(data, lengths)] = values
    table = alltoall(table)
    counts = table[:, 0]
    largest = int(table[:, 1].max())
    if largest:
        return counts, largest, None
    longest = int(counts.max()) * row_bytes(sent.example)
    return counts, 0, _unpack(table.view(np.uint8)[:, 16 : 16 + longest], counts, sent.example)


def _room(size: int) -> int:
    """Return the bytes of data that fit into a slot, which are a multiple of 8."""
    return max(min(SLOT_BYTES, TABLE_BYTES // size) // 8, 1) * 8


def _used_bytes(data: Array, lengths: Array) -> Array:
    return np.arange(data.shape[1]) < lengths[:, None]


def _unpack(data: Array, counts: Array, like: Array) -> Array:
    """Concatenate the rows in the slots of ``data`` into a new array."""
    rows = np.empty((int(counts.sum()), *like.shape[1:]), like.dtype)
    values = rows.reshape(-1).view(np.uint8)
    if values.size == data.size:
        values.reshape(data.shape)[...] = data
    else:
        values[:] = data[_used_bytes(data, counts * row_bytes(like))]
    return rows
