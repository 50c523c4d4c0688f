"""Encode sparse gradients, which consist of some rows of a table such as an embedding.

A payload holds the unique row indices in ascending order, then the scales if the values are int8,
then the values. The number of rows follows from its length.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_dl.compress import levels
from hpc_dl.compress.base import Array, Bytes
from hpc_dl.compress.casts import narrow, widen
from hpc_dl.compress.policy import Policy
from hpc_dl.core.compiled import Kernel

_FLOAT32, _INT8 = np.dtype(np.float32), np.dtype(np.int8)


class SparseRows(NamedTuple):
    """The nonzero rows of a sparse gradient."""

    numbers: NDArray[np.int64]
    """The unique row indices, in ascending order."""
    values: Array
    """The values, of shape (rows, width)."""


def sum_rows(numbers: Array, values: Array) -> SparseRows:
    """Sum the rows that have the same index. 16-bit values are accumulated in float32.

    Args:
        values: An array of shape (rows, width).
    """
    unique, places = np.unique(numbers, return_inverse=True)
    out = np.zeros((len(unique), values.shape[1]), _wide(values.dtype))
    add_rows(places.reshape(-1), np.ascontiguousarray(values, out.dtype), out)
    return SparseRows(unique.astype(np.int64, copy=False), out)


class RowFormat(NamedTuple):
    """The wire format for the rows of one table; see ``row_format``."""

    width: int
    """The number of values in a row."""
    dtype: np.dtype[Any]
    """The dtype of the gradient."""
    wire: np.dtype[Any]
    """The dtype of the values on the wire; int8 comes with a float32 scale per row."""
    number: np.dtype[Any]
    """The dtype of the row indices on the wire."""

    @property
    def row_bytes(self) -> int:
        """The size of a row on the wire."""
        return self.number.itemsize + _value_bytes(self.width, self.wire)

    @property
    def plain_row_bytes(self) -> int:
        """The size of an uncompressed row, including its int64 index."""
        return 8 + _value_bytes(self.width, self.dtype)

    def describe(self) -> str:
        """Describe the dtypes, for comparison between ranks."""
        return f"{self.dtype.name} as {self.wire.name} by {self.number.name}"

    def encode(self, rows: SparseRows) -> Bytes:
        """Encode rows. With int8, a row that has a non-finite value becomes all NaN."""
        payload = np.empty(len(rows.numbers) * self.row_bytes, np.uint8)
        numbers, scales, values = self._cut(payload)
        numbers[:] = rows.numbers
        if self.wire == _INT8:
            given = np.ascontiguousarray(rows.values, np.float32)
            bad = np.logical_not(np.isfinite(given).all(axis=1))
            if bad.any():
                given = np.where(bad[:, None], np.float32(0), given)
            nothing, flat = np.empty(0, np.float32), given.reshape(-1)
            middles, key, kind = np.empty_like(scales), np.uint32(0), levels.MAX
            levels.encode(
                flat, nothing, False, self.width, 8, kind, False, key, middles, scales, values
            )
            scales[bad] = np.nan
        elif rows.values.dtype == _FLOAT32 and self.wire.itemsize == 2:
            values[:] = narrow(np.ascontiguousarray(rows.values).reshape(-1), self.wire)
        else:
            with np.errstate(over="ignore"):
                values[:] = rows.values.reshape(-1)
        return payload

    def decode(self, payload: Bytes) -> SparseRows:
        """Decode rows. 16-bit and int8 values are returned as float32."""
        numbers, scales, values = self._cut(payload)
        if self.wire.itemsize > 2:
            out = values
        else:
            out = np.empty(len(values), np.float32)
            if self.wire == _INT8:
                middles = np.zeros(len(numbers), np.float32)
                levels.decode(middles, scales.copy(), values, self.width, 8, levels.MAX, out, False)
            else:
                widen(values, out)
        return SparseRows(numbers.astype(np.int64), out.reshape(-1, self.width))

    def _cut(self, payload: Bytes) -> tuple[Array, Array, Array]:
        """Return views of the row numbers, the scales and the values."""
        count = len(payload) // self.row_bytes
        first = count * self.number.itemsize
        second = first + (4 * count if self.wire == _INT8 else 0)
        # The codes of ``levels`` are not negative.
        kind = np.dtype(np.uint8) if self.wire == _INT8 else self.wire
        return (
            payload[:first].view(self.number),
            payload[first:second].view(np.float32),
            payload[second:].view(kind),
        )


def row_format(
    policy: Policy, name: str, shape: Sequence[int], dtype: Any, sparse_dims: int = 1
) -> RowFormat:
    """Return the wire format of a table's rows, from the ``row_dtype`` of the policy's compressor.

    Args:
        shape: The shape of the table.
        sparse_dims: The number of leading dimensions that index the rows.
    """
    dtype = np.dtype(dtype)
    width = math.prod(shape[sparse_dims:])
    wire, scheme = policy.wire_format(name, shape, dtype)
    if scheme is not None:
        wire = dtype if scheme.compressor.row_dtype is None else scheme.compressor.row_dtype
    if _value_bytes(width, wire) >= _value_bytes(width, dtype):
        wire = dtype
    fits = math.prod(shape[:sparse_dims]) <= 2**31
    return RowFormat(width, dtype, wire, np.dtype(np.int32 if fits else np.int64))


def _value_bytes(width: int, wire: np.dtype[Any]) -> int:
    return width * wire.itemsize + (4 if wire == _INT8 else 0)


def _wide(dtype: np.dtype[Any]) -> np.dtype[Any]:
    return _FLOAT32 if dtype.itemsize <= 2 else dtype


def _add_rows(places: Any, values: Any, out: Any) -> None:
    width = values.shape[1]
    for i in range(len(places)):
        row, added = out[places[i]], values[i]
        for j in range(width):
            row[j] += added[j]


def _add_rows_reference(places: Array, values: Array, out: Array) -> None:
    np.add.at(out, places, values)


#: (places, values, out): add each row of ``values`` to the row of ``out`` at its place.
add_rows = Kernel(_add_rows, _add_rows_reference)
