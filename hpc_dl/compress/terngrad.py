"""TernGrad: stochastic quantization to -1, 0 or 1, times a scale that all ranks share.

Values are packed into lanes of a few bits, wide enough that the sum over the ranks never carries
into the next lane. A lane holds the value plus one, so sums are never negative.
"""

from collections.abc import Generator, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from hpc_dl.compress.base import (
    AllReduced,
    Array,
    Floats,
    Reduction,
    Round,
    Segment,
    State,
    Step,
    Unit,
)
from hpc_dl.compress.numerics import LIMIT, TINY
from hpc_dl.compress.random import key_of, uniform, uniform_of
from hpc_dl.core.compiled import Kernel
from hpc_dl.errors import OptionError

#: The number of values that are packed together. A word holds values that are ``part`` apart.
BLOCK = 1024
#: The number of partial sums of squares.
LANES = 8
_ONE, _NOTHING = np.float32(1), np.float32(0)


def lane_bits(size: int) -> int:
    """Return the lane width that holds the sum of 0, 1 or 2 over ``size`` ranks.

    Raises:
        OptionError: The sum does not fit into 16 bits.

    >>> lane_bits(4), lane_bits(8)
    (4, 8)
    """
    for bits in (2, 4, 8, 16):
        if 2 * size < 1 << bits:
            return bits
    raise OptionError(
        f"terngrad on {size} ranks; it supports at most 32767, so choose another compressor"
    )


@dataclass(frozen=True)
class TernGrad(AllReduced):
    """Quantize to unbiased ternary values, which are all-reduced in lanes of a few bits.

    The scale is the largest magnitude of each parameter on any rank. Gradients are clipped before
    that, at ``clip`` standard deviations (about zero, so constant gradients stay); 0 does not clip.
    Wen et al., "TernGrad: ternary gradients to reduce communication in distributed deep learning",
    NeurIPS 2017.
    """

    clip: float = 2.5

    name: ClassVar[str] = "terngrad"
    reduction: ClassVar[Reduction] = Reduction.GLOBAL_SCALE
    summary: ClassVar[str] = "-1, 0 or 1 at random, times the largest magnitude of a parameter"

    def __post_init__(self) -> None:
        if not 0 <= self.clip < float("inf"):
            raise OptionError(
                f"clip={self.clip}; give a number of standard deviations, 0 for no clipping"
            )

    def payload_bytes(self, unit: Unit, size: int) -> float:
        """Return the payload size: a float32 per parameter, a lane per value, and padding."""
        return 4 * len(unit.segments) + _nbytes(unit, lane_bits(size))

    def rounds(
        self, x: Floats, out: Floats, residual: Floats | None, state: State, unit: Unit, step: Step
    ) -> Generator[Round]:
        """Agree on the scales, then sum ternary values."""
        scales = np.array([self._scale(x[s.offset : s.stop]) for s in unit.segments], np.float32)
        yield Round(scales, "max")
        if not np.isfinite(scales).all():
            out.fill(np.nan)
            return
        bits = lane_bits(step.size)
        key = np.uint32(key_of("terngrad", step.seed, unit.label, step.number, step.rank))
        # All communicators sum int32; as no lane carries, this sums each lane.
        buffer = np.zeros(_nbytes(unit, bits) // 4, np.int32)
        words = buffer.view(np.uint16 if bits == 16 else np.uint8)
        for segment, scale, packed in _parts(unit, scales, words, bits):
            part = slice(segment.offset, segment.stop)
            error = x[part] if residual is None else residual[part]
            use_residual = residual is not None
            encode(x[part], error, use_residual, scale, bits, segment.offset, key, packed)
        yield Round(buffer, "sum")
        out.fill(0)
        for segment, scale, packed in _parts(unit, scales, words, bits):
            decode(packed, bits, step.size, scale, out[segment.offset : segment.stop])

    def _scale(self, x: Floats) -> float:
        """Return the largest magnitude after clipping, infinity where ``x`` is not finite."""
        if len(x) == 0:
            return 0.0
        found = np.empty(2)
        measure(x, found)
        largest, squares = map(float, found)
        if not np.isfinite(largest):
            return float("inf")
        bound = self.clip * float(np.sqrt(squares / len(x))) if self.clip else largest
        return min(largest, bound, float(LIMIT))


def _nbytes(unit: Unit, bits: int) -> int:
    """Return the bytes of all lanes, padded to a multiple of four."""
    words = sum(_length(segment, bits) for segment in unit.segments)
    return -(-words * max(8, bits) // 32) * 4


def _length(segment: Segment, bits: int) -> int:
    """Return the number of words for a parameter, which always starts at a word boundary."""
    per = max(1, 8 // bits)
    return -(-segment.size // per)


def _parts(
    unit: Unit, scales: Floats, words: Array, bits: int
) -> Iterator[tuple[Segment, np.float32, Array]]:
    """Yield each parameter with its scale and its words."""
    start = 0
    for segment, scale in zip(unit.segments, scales, strict=True):
        stop = start + _length(segment, bits)
        yield segment, scale, words[start:stop]
        start = stop


def _measure(x: Any, found: Any) -> None:
    size = len(x)
    lanes = np.zeros(LANES, np.float64)
    bits = x.view(np.int32)
    top = np.int32(0)
    for i in range(size):
        top = max(top, np.int32(bits[i] & np.int32(0x7FFFFFFF)))
    whole = size // LANES * LANES
    for i in range(0, whole, LANES):
        for lane in range(LANES):
            wide = np.float64(x[i + lane])
            lanes[lane] += wide * wide
    for i in range(whole, size):
        wide = np.float64(x[i])
        lanes[i - whole] += wide * wide
    total = 0.0
    for lane in range(LANES):
        total += lanes[lane]
    word = np.full(1, top, np.int32)
    found[0] = np.float64(word.view(np.float32)[0])
    found[1] = total


def _measure_reference(x: Floats, found: Array) -> None:
    padded = np.zeros(-(-len(x) // LANES) * LANES)
    padded[: len(x)] = x
    squares = np.add.accumulate((padded * padded).reshape(-1, LANES))[-1]
    found[:] = np.abs(x).max(), np.add.accumulate(squares)[-1]


def _encode(
    x: Any,
    residual: Any,
    use_residual: bool,
    scale: Any,
    bits: int,
    first: int,
    key: Any,
    packed: Any,
) -> None:
    size, per = len(x), max(1, 8 // bits)
    inverse = _ONE / scale if scale > TINY else _NOTHING
    draws = np.zeros(BLOCK, np.float32)
    coded = np.zeros(BLOCK, np.uint8)
    for start in range(0, size, BLOCK):
        count = min(BLOCK, size - start)
        values = x[start : start + count]
        for i in range(count):
            draws[i] = uniform_of(key, first + start + i)
        for i in range(count):
            v = values[i] * inverse
            coded[i] = np.uint8(1) + np.uint8(draws[i] < v) - np.uint8(draws[i] < -v)
        if use_residual:
            rest = residual[start : start + count]
            for i in range(count):
                rest[i] = values[i] - scale * (np.float32(coded[i]) - _ONE)
        part = (count + per - 1) // per
        for i in range(count, part * per):
            coded[i] = np.uint8(1)
        words = packed[start // per : start // per + part]
        for i in range(part):
            words[i] = coded[i]
        for k in range(1, per):
            piece = coded[k * part : (k + 1) * part]
            factor = np.uint8(1 << (k * bits))
            for i in range(part):
                words[i] = words[i] | np.uint8(piece[i] * factor)


def _encode_reference(
    x: Floats,
    residual: Floats,
    use_residual: bool,
    scale: np.float32,
    bits: int,
    first: int,
    key: np.uint32,
    packed: Array,
) -> None:
    per = max(1, 8 // bits)
    shifts = (np.arange(per) * bits).astype(packed.dtype)[:, None]
    v = x * (_ONE / scale if scale > TINY else _NOTHING)
    draws = uniform(int(key), len(x), first)
    coded = (1 + (draws < v) - (draws < -v).astype(np.int8)).astype(packed.dtype)
    for start in range(0, len(x), BLOCK):
        piece = coded[start : start + BLOCK]
        part = -(-len(piece) // per)
        padded = np.ones(part * per, packed.dtype)
        padded[: len(piece)] = piece
        words = np.bitwise_or.reduce(padded.reshape(per, part) << shifts, axis=0)
        packed[start // per :][:part] = words
    if use_residual:
        np.subtract(x, scale * (coded.astype(np.float32) - _ONE), out=residual)


def _decode(packed: Any, bits: int, ranks: int, scale: Any, out: Any) -> None:
    size, per = len(out), max(1, 8 // bits)
    mask = np.uint32((1 << bits) - 1)
    middle = np.float32(ranks)
    step = scale / middle
    for start in range(0, size, BLOCK):
        count = min(BLOCK, size - start)
        part = (count + per - 1) // per
        words = packed[start // per : start // per + part]
        for k in range(per):
            values = out[start + k * part : min(start + (k + 1) * part, start + count)]
            shift = np.uint32(k * bits)
            for i in range(len(values)):
                level = np.uint32(np.uint32(np.uint32(words[i]) >> shift) & mask)
                values[i] = step * (np.float32(np.int32(level)) - middle)


def _decode_reference(packed: Array, bits: int, ranks: int, scale: np.float32, out: Floats) -> None:
    per = max(1, 8 // bits)
    shifts = (np.arange(per) * bits).astype(packed.dtype)[:, None]
    mask = packed.dtype.type((1 << bits) - 1)
    middle = np.float32(ranks)
    for start in range(0, len(out), BLOCK):
        values = out[start : start + BLOCK]
        words = packed[start // per :][: -(-len(values) // per)]
        levels = ((words >> shifts) & mask).reshape(-1)[: len(values)]
        values[:] = scale / middle * (levels.astype(np.float32) - middle)


#: (x, found): the largest magnitude, and the sum of squares.
measure = Kernel(_measure, _measure_reference)
#: (x, residual, use_residual, scale, bits, first, key, packed): draw values whose expectation is
#: ``x / scale``, with the random numbers from ``first`` on. If ``use_residual``, ``residual``
#: becomes the error.
encode = Kernel(_encode, _encode_reference)
#: (packed, bits, ranks, scale, out): write the mean over ``ranks`` ranks from their sum.
decode = Kernel(_decode, _decode_reference)
