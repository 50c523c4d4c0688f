"""Keep the rows of a gradient exactly zero that are zero on all ranks.

``eden`` has no code for zero, and Adam would turn the noise in an unused row of an embedding into
full-sized updates. So each row has a flag, which is set if any rank has a nonzero value in it. The
flags are spread evenly over the records of the blocks, and need no message of their own.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpc_dl.compress.base import Bytes, Floats, Segment, Unit
from hpc_dl.compress.hadamard import BLOCK
from hpc_dl.core.compiled import Kernel

Bounds = NDArray[np.int64]


def _count_rows(segment: Segment) -> int:
    """Return the length of a parameter's first dimension; a vector is one row."""
    if not segment.size:
        return 0
    return segment.shape[0] if len(segment.shape) > 1 else 1


def flag_bytes(unit: Unit) -> int:
    """Return the bytes of flags that travel with each block."""
    rows = max(1, sum(map(_count_rows, unit.segments)))
    blocks = max(1, -(-unit.size // BLOCK))
    return -(-rows // (8 * blocks))


def row_bounds(unit: Unit) -> Bounds:
    """Return where each row starts, and the unit's size. Padding belongs to an adjacent row."""
    starts = [
        np.arange(segment.offset, segment.stop, segment.size // _count_rows(segment))
        for segment in unit.segments
        if segment.size
    ]
    ordered = np.sort(np.concatenate([np.empty(0, np.int64), *starts]))
    return np.concatenate([[0], ordered[1:], [unit.size]])


class UsedRows:
    """The flags of a bucket on the host. ``DeviceUsedRows`` has them for tensors."""

    def __init__(self, unit: Unit):
        self._bounds = row_bounds(unit)
        self._shape = (-(-unit.size // BLOCK), 8 * flag_bytes(unit))

    def find(self, x: Floats) -> Bytes:
        """Return the flags of a gradient, with a row of bytes for each block."""
        flags = np.zeros(self._shape, np.uint8)
        find(x, self._bounds, flags.reshape(-1))
        return np.packbits(flags, axis=1, bitorder="little")

    def merge(self, flags: Bytes) -> Bytes:
        """Combine flags of the shape (ranks, blocks, bytes) over the ranks."""
        merged: Bytes = np.bitwise_or.reduce(flags, axis=0)
        return merged

    def attach(self, records: Bytes, flags: Bytes) -> Bytes:
        """Return each block's record, followed by its flags."""
        return np.hstack([records, flags])

    def clear_unused(self, flags: Bytes, parts: list[tuple[Floats, int]]) -> None:
        """Zero the rows whose flag is not set, in arrays that start at these bucket offsets."""
        unpacked = np.unpackbits(flags, bitorder="little")
        for x, start in parts:
            clear(x, np.clip(self._bounds - start, 0, len(x)), unpacked)


def _find(x: Any, bounds: Any, flags: Any) -> None:
    for row in range(len(bounds) - 1):
        for value in x[bounds[row] : bounds[row + 1]]:
            if value != 0:
                flags[row] = 1
                break


def _find_reference(x: Floats, bounds: Bounds, flags: Bytes) -> None:
    flags[: len(bounds) - 1] = np.logical_or.reduceat(x != 0, bounds[:-1])


def _clear(x: Any, bounds: Any, flags: Any) -> None:
    for row in range(len(bounds) - 1):
        if not flags[row]:
            x[bounds[row] : bounds[row + 1]] = 0


def _clear_reference(x: Floats, bounds: Bounds, flags: Bytes) -> None:
    x[np.repeat(flags[: len(bounds) - 1] == 0, np.diff(bounds))] = 0


#: (x, bounds, flags): set the zeroed flag of each row that has a nonzero value.
find = Kernel(_find, _find_reference)
#: (x, bounds, flags): zero each row whose flag is not set.
clear = Kernel(_clear, _clear_reference)
