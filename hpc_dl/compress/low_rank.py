"""The matrix operations of PowerSGD on the host; ``device.rounds`` has them for tensors.

NumPy computes the products before an average, which only this rank uses. Results after an average
must have the same bytes on all ranks, whatever their machines, so that replicas stay equal: those
have kernels here.

Thin matrices are stored transposed, a direction in each row, so that loops run along memory. Sums
are taken in float64, where squares of float32 neither overflow nor underflow.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpc_dl.compress.base import Floats
from hpc_dl.compress.random import hash_of, hashed
from hpc_dl.core.compiled import Kernel

#: Rows that are multiplied at once, so that they stay in the cache.
_ROWS = 64
#: Partial sums of a scalar product.
LANES = 16
#: A direction depends on those before it if subtracting these leaves no more than this part of its
#: norm.
DEPENDENT = 1e-6
#: Attempts to find a direction that does not depend on those before it.
_TRIES = 8
#: Columns of a row that stay in the first-level cache while the directions are added up.
_COLUMNS = 512


class MatrixOps:
    """The operations on arrays of the host. P and Q are of shape (rank, length) unless noted."""

    def empty(self, size: int) -> Any:
        """Return a flat array."""
        return np.empty(size, np.float32)

    def to_host(self, x: Any) -> Floats:
        """Return the values as an array on the host, which may be ``x``."""
        values: Floats = x
        return values

    def from_host(self, x: Floats) -> Any:
        """Return the values of ``x``, which may be ``x`` itself."""
        return x

    def join(self, parts: Sequence[Any], out: Any) -> None:
        """Write flat arrays one after the other."""
        np.concatenate(parts, out=out)

    def multiply_m_q(self, m: Any, q: Any, out: Any) -> None:
        """Write M Q, with the columns of Q scaled to norm 1; ``out`` is of shape (height, rank)."""
        rows = _unit(q)
        for start in range(0, len(m), _ROWS):
            out[start : start + _ROWS] = (rows @ m[start : start + _ROWS].T).T

    def multiply_p_m(self, p: Any, m: Any, out: Any) -> None:
        """Write Pᵀ M."""
        np.matmul(p, m, out=out)

    def multiply_p_q(self, p: Any, q: Any, m: Any, out: Any, residual: Any) -> None:
        """Write P Qᵀ, and M - P Qᵀ to ``residual`` if given; the same bytes on all machines."""
        multiply(p, q, m, out, out if residual is None else residual, residual is not None)


def _unit(q: Floats) -> Floats:
    """Scale each row to norm 1, so that products neither overflow nor underflow.

    Only the space that the rows span matters, and it stays the same.
    """
    norms = np.sqrt(np.square(q, dtype=np.float64).sum(axis=1, keepdims=True))
    return np.asarray(q / np.maximum(norms, np.finfo(np.float64).tiny), np.float32)


def _orthonormalise(rows: Any, key: int) -> None:
    rank, size = rows.shape
    lanes = np.empty(LANES, np.float64)
    whole = size // LANES * LANES
    for j in range(rank):
        row = rows[j]
        for attempt in range(_TRIES + 1):
            if attempt == _TRIES:  # There are more directions than dimensions.
                row[:] = 0
                break
            if attempt:
                seed = np.uint32(key) + np.uint32(_TRIES * j + attempt)
                for i in range(size):
                    drawn = hash_of(seed, i) >> np.uint32(8)
                    row[i] = np.float32(np.int32(drawn) - np.int32(1 << 23))
            good = True
            # Scale it to norm 1. Then twice subtract the directions before it and scale it again
            # (twice is enough: Giraud et al., 2005).
            for turn in range(3):
                for k in range(j if turn == 0 else 0, j + 1):
                    other = rows[k]
                    lanes[:] = 0
                    for i in range(0, whole, LANES):
                        for lane in range(LANES):
                            lanes[lane] += np.float64(row[i + lane]) * np.float64(other[i + lane])
                    for i in range(whole, size):
                        lanes[i - whole] += np.float64(row[i]) * np.float64(other[i])
                    total = np.float64(0)
                    for lane in range(LANES):
                        total += lanes[lane]
                    if k < j:
                        part = np.float32(total)
                        for i in range(size):
                            row[i] -= part * other[i]
                    else:
                        norm = np.sqrt(total)
                        bound = DEPENDENT if turn == 1 else 0.0
                        if norm > bound and norm < np.inf:
                            inverse = 1.0 / norm
                            for i in range(size):
                                row[i] = np.float32(np.float64(row[i]) * inverse)
                        else:
                            good = False
                if not good:
                    break
            if good:
                break


def _dot(a: Floats, b: Floats) -> np.float64:
    padded = np.zeros(-(-len(a) // LANES) * LANES, np.float64)
    np.multiply(a, b, out=padded[: len(a)], dtype=np.float64)
    lanes = np.add.accumulate(padded.reshape(-1, LANES), axis=0)[-1]
    total: np.float64 = np.add.accumulate(lanes)[-1]
    return total


def _orthonormalised(rows: Floats, j: int) -> bool:
    row = rows[j]
    for turn in range(3):
        if turn:
            for k in range(j):
                row -= np.float32(_dot(row, rows[k])) * rows[k]
        norm = np.sqrt(_dot(row, row))
        if not (DEPENDENT if turn == 1 else 0.0) < norm < np.inf:
            return False
        row[:] = row.astype(np.float64) * (1.0 / norm)
    return True


def _orthonormalise_reference(rows: Floats, key: int) -> None:
    counters = np.arange(rows.shape[1], dtype=np.uint32)
    for j, row in enumerate(rows):
        attempt = 0
        while not _orthonormalised(rows, j):
            attempt += 1
            if attempt == _TRIES:
                row[:] = 0
                break
            drawn = hashed(key + _TRIES * j + attempt & 0xFFFFFFFF, counters) >> np.uint32(8)
            row[:] = drawn.astype(np.int32) - np.int32(1 << 23)


#: (rows, key): make the rows orthonormal, from the first to the last. A row that is zero, not
#: finite or dependent on those before it is replaced by a random one from this key.
orthonormalise = Kernel(_orthonormalise, _orthonormalise_reference)


def _multiply(p: Any, q: Any, x: Any, out: Any, residual: Any, use_residual: bool) -> None:
    rank, height = p.shape
    width = q.shape[1]
    # ``x`` may be ``out`` or ``residual``, and no loop over arrays that overlap is vectorised.
    row, rest = np.empty(_COLUMNS, np.float32), np.empty(_COLUMNS, np.float32)
    for i in range(height):
        for start in range(0, width, _COLUMNS):
            stop = min(start + _COLUMNS, width)
            # Two directions at a time: fewer memory accesses, the same order of sums.
            a, qa = p[0][i], q[0][start:stop]
            if rank == 1:
                for k in range(stop - start):
                    row[k] = a * qa[k]
            else:
                b, qb = p[1][i], q[1][start:stop]
                for k in range(stop - start):
                    row[k] = a * qa[k] + b * qb[k]
            for j in range(2, rank - 1, 2):
                a, qa, b, qb = p[j][i], q[j][start:stop], p[j + 1][i], q[j + 1][start:stop]
                for k in range(stop - start):
                    row[k] = row[k] + a * qa[k] + b * qb[k]
            if rank > 1 and rank % 2:
                a, qa = p[rank - 1][i], q[rank - 1][start:stop]
                for k in range(stop - start):
                    row[k] += a * qa[k]
            if use_residual:
                given, error = x[i][start:stop], residual[i][start:stop]
                for k in range(stop - start):
                    rest[k] = given[k] - row[k]
                for k in range(stop - start):
                    error[k] = rest[k]
            result = out[i][start:stop]
            for k in range(stop - start):
                result[k] = row[k]


def _multiply_reference(
    p: Floats, q: Floats, x: Floats, out: Floats, residual: Floats, use_residual: bool
) -> None:
    product = p[0][:, None] * q[0]
    for column, row in zip(p[1:], q[1:], strict=True):
        product += column[:, None] * row
    if use_residual:
        np.subtract(x, product, out=residual)
    out[:] = product


#: (p, q, x, out, residual, use_residual): ``out`` becomes the product of the transposed ``p`` and
#: ``q``; if ``use_residual``, ``residual`` becomes ``x - out``. Either may be ``x``.
multiply = Kernel(_multiply, _multiply_reference)
