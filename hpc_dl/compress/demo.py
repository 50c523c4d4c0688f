"""Decoupled momentum (DeMo): send the largest DCT coefficients of each rank's momentum."""

import functools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_dl.compress.base import Floats, FusedSparsifier, Sparse, Step, Unit
from hpc_dl.core.compiled import Kernel
from hpc_dl.errors import OptionError

#: The number of chunks that are transformed at once: one megabyte, which stays in the cache.
_CHUNKS_AT_ONCE = 4096
#: The length of the DCT.
CHUNK = 64


@functools.cache
def dct_basis() -> Floats:
    """Return the basis of the orthonormal DCT-II, one cosine in each row."""
    k, n = np.mgrid[:CHUNK, :CHUNK]
    waves = np.sqrt(2 / CHUNK) * np.cos(np.pi * (2 * n + 1) * k / (2 * CHUNK))
    waves[0] /= np.sqrt(2)
    return np.ascontiguousarray(waves, np.float32)


class _Range(NamedTuple):
    """A range of a flat array: either complete chunks, or a tail shorter than a chunk."""

    start: int
    stop: int

    @property
    def whole(self) -> bool:
        return (self.stop - self.start) % CHUNK == 0


@functools.lru_cache(maxsize=1024)
def _ranges(unit: Unit) -> tuple[_Range, ...]:
    found = []
    for segment in unit.segments:
        tail = segment.stop - segment.size % CHUNK
        found += [_Range(segment.offset, tail), _Range(tail, segment.stop)]
    return tuple(part for part in found if part.start < part.stop)


def _pieces(unit: Unit) -> Iterator[_Range]:
    """Yield the ranges of a unit, split into cache-sized pieces."""
    length = _CHUNKS_AT_ONCE * CHUNK
    for start, stop in _ranges(unit):
        for lo in range(start, stop, length):
            yield _Range(lo, min(stop, lo + length))


@dataclass(frozen=True)
class Demo(FusedSparsifier):
    """Send the largest DCT coefficients of each chunk of 64 momentum values.

    The residual is the momentum: it decays, gradients are added to it, and the coefficients that
    are sent are subtracted. The optimizer must have no momentum of its own; without error feedback
    there is none at all. A parameter's tail that does not fill a chunk is not transformed. Peng,
    Quesnelle, Kingma: "DeMo: decoupled momentum optimization", 2024.

    The paper's learning rates and results do not carry over, because its optimizer does more: it
    steps with the sign of the average, averages a coefficient only over the ranks that sent it, and
    transforms matrices in tiles of up to 64 x 64 rather than in rows of 64.

    Args:
        k: The number of coefficients that are sent per chunk.
        decay: The factor on the momentum in each step; 1 disables the decay.
    """

    k: int = 4
    decay: float = 0.999

    name: ClassVar[str] = "demo"
    summary: ClassVar[str] = "largest cosine coefficients of a momentum: DeMo without signs"
    owns_momentum: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not 1 <= self.k <= CHUNK:
            raise OptionError(
                f"k={self.k}; give the number of coefficients per chunk, from 1 to {CHUNK}"
            )
        if not 0 <= self.decay <= 1:
            raise OptionError(f"decay={self.decay}; give a number from 0 to 1")

    def payload_bytes(self, unit: Unit, size: int) -> float:
        """Return the payload size: an int32 and a float32 per coefficient."""
        return 8 * self._capacity(_ranges(unit))

    def restore(self, total: Floats, out: Floats, unit: Unit) -> None:
        """Apply the inverse DCT to summed coefficients. ``out`` must not alias ``total``."""
        np.copyto(out, total)
        for piece in _pieces(unit):
            if piece.whole:
                part = slice(*piece)
                np.matmul(_chunks(total[part]), dct_basis(), out=_chunks(out[part]))

    def _capacity(self, ranges: tuple[_Range, ...]) -> int:
        """Return the maximum number of coefficients that are sent; zeros are skipped."""
        return sum(
            (stop - start) // CHUNK * self.k + min(self.k, (stop - start) % CHUNK)
            for start, stop in ranges
        )

    def _select(self, x: Floats, residual: Floats | None, unit: Unit, step: Step) -> Sparse:
        """Select from ``x``, or from ``decay * residual + x``."""
        capacity = self._capacity(_ranges(unit))
        indices, values = np.empty(capacity, np.int32), np.empty(capacity, np.float32)
        waves, ends, found = dct_basis(), np.eye(CHUNK, dtype=np.float32), 0
        scratch = np.empty(_CHUNKS_AT_ONCE * CHUNK, np.float32)
        for piece in _pieces(unit):
            part = slice(*piece)
            whole = x[part]
            if residual is not None:
                whole = residual[part]
                whole *= np.float32(self.decay)
                whole += x[part]
            if piece.whole:
                coefficients = scratch[: len(whole)]
                np.matmul(_chunks(whole), waves.T, out=_chunks(coefficients))
                basis = waves
                rest = whole
            else:
                coefficients = np.zeros(CHUNK, np.float32)
                coefficients[: len(whole)] = whole
                basis, rest = ends, coefficients.copy()
            count = select_coefficients(
                coefficients,
                basis,
                self.k,
                rest,
                residual is not None,
                indices[found:],
                values[found:],
            )
            if residual is not None and not piece.whole:
                whole[:] = rest[: len(whole)]
            indices[found : found + count] += piece.start
            found += count
        return Sparse(indices[:found].copy(), values[:found].copy())


def _chunks(flat: Floats) -> Floats:
    return flat.reshape(-1, CHUNK)


def _select_loop(
    coefficients: Any,
    basis: Any,
    count: int,
    residual: Any,
    use_residual: bool,
    indices: Any,
    values: Any,
) -> int:
    found = 0
    width = basis.shape[0]  # Not a constant, so that loops are vectorized, not unrolled.
    ranks = np.empty(width, np.uint32)
    places = np.empty(width, np.int64)
    for start in range(0, len(coefficients), width):
        chunk = coefficients[start : start + width]
        bits = chunk.view(np.uint32)
        # A sort key that is unique within the chunk: the magnitude, with its lowest six bits
        # replaced by the position.
        for j in range(width):
            ranks[j] = (bits[j] & np.uint32(0x7FFFFFC0)) | (np.uint32(63) - np.uint32(j))
        selected = 0
        for _ in range(count):
            top = np.uint32(0)
            for j in range(width):
                top = max(top, ranks[j])
            if top < np.uint32(CHUNK):
                break
            place = np.int64(63) - np.int64(top & np.uint32(63))
            ranks[place] = 0
            slot = selected
            while slot > 0 and places[slot - 1] > place:
                places[slot] = places[slot - 1]
                slot -= 1
            places[slot] = place
            selected += 1
        rest = residual[start : start + width]
        for slot in range(selected):
            place = places[slot]
            value = chunk[place]
            indices[found] = start + place
            values[found] = value
            found += 1
            if use_residual:
                wave = basis[place]
                for j in range(width):
                    rest[j] -= value * wave[j]
    return found


def _select_loop_reference(
    coefficients: Floats,
    basis: Floats,
    count: int,
    residual: Floats,
    use_residual: bool,
    indices: NDArray[np.int32],
    values: Floats,
) -> int:
    chunks, rest = coefficients.reshape(-1, CHUNK), residual.reshape(-1, CHUNK)
    ranks = chunks.view(np.uint32) & np.uint32(0x7FFFFFC0)
    order = np.sort(np.argsort(~ranks, axis=1, kind="stable")[:, :count], axis=1)
    selected = np.take_along_axis(chunks, order, axis=1)
    sent = np.take_along_axis(ranks, order, axis=1) != 0
    starts = np.arange(0, len(coefficients), CHUNK)
    found = int(sent.sum())
    indices[:found] = (order + starts[:, None])[sent]
    values[:found] = selected[sent]
    if use_residual:
        for number in range(order.shape[1]):
            rows = sent[:, number]
            rest[rows] -= selected[rows, number, None] * basis[order[rows, number]]
    return found


#: (coefficients, basis, count, residual, use_residual, indices, values) -> number of entries:
#: select the ``count`` largest coefficients of each full chunk, without zeros; if
#: ``use_residual``, subtract their basis vectors from ``residual``. Magnitudes whose relative
#: difference is below 2**-17 count as equal.
select_coefficients = Kernel(_select_loop, _select_loop_reference)
