"""Blockwise uniform quantization: int8, int4 and QSGD.

A block is encoded as a midpoint, a step size, and a few bits per value. The kernels keep it in the
L1 cache, and their loops have no branches. They find its range on integers that sort like the
floats, since compilers vectorize only integer maxima. Values are measured from the midpoint rather
than from one end, so no difference overflows. A byte holds values that are ``part`` apart, so
packing needs no shuffle.

If a block's range includes zero, its levels are shifted by up to half a step, so that one of them,
the zero point, decodes to exactly zero. Otherwise Adam would turn the rounding error of an unused
embedding into a full-sized update. Stochastic rounding is unbiased only between two levels, so it
leaves half a step of room for that shift at each end.
"""


# The authors' code for CGX, torch_cgx, is under the AGPL: work only from the paper.

from abc import abstractmethod
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from hpc_dl.compress.base import Bytes, Floats, FusedCodec, Unit
from hpc_dl.compress.numerics import FLOAT32_MAX, INFINITE_FROM, LANES, LIMIT, TINY, ordered_sum
from hpc_dl.compress.random import uniform, uniform_of
from hpc_dl.core.compiled import Kernel
from hpc_dl.errors import OptionError

#: The range of a block: from its minimum to its maximum, or symmetric around zero up to its largest
#: magnitude or its Euclidean norm.
MIN_MAX = 0
MAX = 1
L2 = 2
_ONE, _HALF, _NOTHING = np.float32(1), np.float32(0.5), np.float32(0)
_MAGNITUDE = np.int32(0x7FFFFFFF)
_NORMS = {"max": MAX, "l2": L2}
_WIDTHS = (2, 4, 8)


def check_block(block: int) -> None:
    """Check that the codes of a block end at a byte boundary.

    Raises:
        OptionError: ``block`` is not a positive multiple of 8.
    """
    if block <= 0 or block % 8:
        raise OptionError(f"block={block}; give a multiple of 8, above 0")


class Levels(FusedCodec):
    """Base class for uniform quantizers. Subclasses are dataclasses."""

    #: Whether each block's midpoint is sent; otherwise it is zero.
    has_middle: ClassVar[bool]
    #: The number of values that share a step size and a midpoint.
    block: int

    @property
    @abstractmethod
    def width(self) -> int:
        """The number of bits per value: 2, 4 or 8."""

    @property
    @abstractmethod
    def kind(self) -> int:
        """The range of a block: ``MIN_MAX``, ``MAX`` or ``L2``."""

    @property
    @abstractmethod
    def random(self) -> bool:
        """Whether rounding is stochastic."""

    @property
    def align(self) -> int:
        """The block size, since shards consist of full blocks."""
        return self.block

    def payload_bytes(self, unit: Unit, size: int) -> float:
        """Return the payload size: the codes, and four bytes for each step size and midpoint."""
        return self._header(unit.size) + -(-unit.size * self.width // 8)

    def _header(self, size: int) -> int:
        numbers = 2 if self.has_middle else 1
        return 4 * numbers * -(-size // self.block)

    def _parts(self, payload: Bytes, size: int) -> tuple[Floats, Floats, Bytes]:
        """Return views of the midpoints, the step sizes and the codes."""
        header = self._header(size)
        numbers = payload[:header].view(np.float32)
        if self.has_middle:
            middles, steps = numbers[: len(numbers) // 2], numbers[len(numbers) // 2 :]
        else:
            middles, steps = np.zeros_like(numbers), numbers
        return middles, steps, payload[header:]

    def _encode(self, x: Floats, residual: Floats | None, key: int) -> Bytes:
        payload = np.empty(self._header(len(x)) + -(-len(x) * self.width // 8), np.uint8)
        encode(
            x,
            x if residual is None else residual,
            residual is not None,
            self.block,
            self.width,
            self.kind,
            self.random,
            np.uint32(key),
            *self._parts(payload, len(x)),
        )
        return payload

    def _decode(self, payload: Bytes, out: Floats, add: bool) -> None:
        parts = self._parts(payload, len(out))
        decode(*parts, self.block, self.width, self.kind, out, add)


class MinMaxLevels(Levels):
    """A uniform quantizer whose levels span each block from its minimum to its maximum."""

    has_middle: ClassVar[bool] = True
    kind: ClassVar[int] = MIN_MAX
    stochastic: bool

    @property
    def random(self) -> bool:
        """Whether rounding is stochastic."""
        return self.stochastic


@dataclass(frozen=True)
class Int8(MinMaxLevels):
    """Quantize to 256 levels between the minimum and the maximum of each ``block`` values.

    Rounds to the nearest level, or with ``stochastic`` up or down at random, which is unbiased.
    Zeros stay zero. Markov et al., "CGX: adaptive system support for communication-efficient deep
    learning", Middleware 2022.
    """

    block: int = 1024
    stochastic: bool = False

    name: ClassVar[str] = "int8"
    summary: ClassVar[str] = "256 levels between the least and the largest of each 1024"
    width: ClassVar[int] = 8
    row_dtype: ClassVar[np.dtype[np.generic]] = np.dtype(np.int8)
    device_kernels: ClassVar[str] = "codecs.DeviceLevels"

    def __post_init__(self) -> None:
        check_block(self.block)


@dataclass(frozen=True)
class Int4(MinMaxLevels):
    """Quantize to 16 levels between the minimum and the maximum of each ``block`` values.

    At four bits, rounding to the nearest level needs error feedback; ``stochastic`` rounding is
    unbiased and needs none. Zeros stay zero. Markov et al., Middleware 2022.
    """

    block: int = 1024
    stochastic: bool = False

    name: ClassVar[str] = "int4"
    summary: ClassVar[str] = "16 levels between the least and the largest of each 1024"
    width: ClassVar[int] = 4
    device_kernels: ClassVar[str] = "codecs.DeviceLevels"

    def __post_init__(self) -> None:
        check_block(self.block)

    @property
    def needs_feedback(self) -> bool:  # type: ignore[override]
        """Whether rounding is biased."""
        return not self.stochastic


@dataclass(frozen=True)
class Qsgd(Levels):
    """Quantize stochastically to ``bits`` bits, relative to each block's norm; unbiased.

    Four bits encode 7 levels on each side of zero. ``norm=max`` has the smaller error;
    ``norm=l2`` is the paper's, and rounds most values to zero. Alistarh et al., "QSGD:
    communication-efficient SGD via gradient quantization and encoding", NeurIPS 2017.
    """

    bits: int = 4
    norm: str = "max"
    block: int = 1024

    name: ClassVar[str] = "qsgd"
    summary: ClassVar[str] = "sign and level, rounded at random, in 2, 4 or 8 bits"
    has_middle: ClassVar[bool] = False
    random: ClassVar[bool] = True
    device_kernels: ClassVar[str] = "codecs.DeviceLevels"

    def __post_init__(self) -> None:
        if self.bits not in _WIDTHS:
            raise OptionError.unknown("bits", self.bits, _WIDTHS)
        if self.norm not in _NORMS:
            raise OptionError.unknown("norm", self.norm, _NORMS)
        check_block(self.block)

    @property
    def width(self) -> int:
        """The number of bits per value."""
        return self.bits

    @property
    def kind(self) -> int:
        """The range of a block, which is symmetric around zero up to the chosen norm."""
        return _NORMS[self.norm]


def _encode(
    x: Any,
    residual: Any,
    use_residual: bool,
    block: int,
    bits: int,
    kind: int,
    random: bool,
    key: Any,
    middles: Any,
    steps: Any,
    codes: Any,
) -> None:
    size, per = len(x), 8 // bits
    half = np.float32((1 << bits) - (1 if kind == MIN_MAX else 2)) * _HALF
    coded = np.zeros(block, np.uint8)
    draws = np.full(block, _HALF, np.float32)
    lanes = np.zeros(LANES, np.float32)
    ends = np.zeros(2, np.int32)
    bounds = ends.view(np.float32)
    for number in range(len(steps)):
        start = number * block
        count = min(block, size - start)
        values = x[start : start + count]
        if use_residual:
            values = residual[start : start + count]
            added = x[start : start + count]
            for i in range(count):
                values[i] = values[i] + added[i]

        ordered = values.view(np.int32)
        low, high = np.int32(0x7FFFFFFF), np.int32(-0x80000000)
        for i in range(count):
            word = ordered[i]
            place = np.int32(word ^ ((word >> np.int32(31)) & _MAGNITUDE))
            low = min(low, place)
            high = max(high, place)
        ends[0] = low ^ ((low >> np.int32(31)) & _MAGNITUDE)
        ends[1] = high ^ ((high >> np.int32(31)) & _MAGNITUDE)
        least, largest = max(bounds[0], -LIMIT), min(bounds[1], LIMIT)
        middle = _NOTHING
        reach = half
        shifted = False
        if kind == MIN_MAX:
            middle = largest * _HALF + least * _HALF
            radius = largest * _HALF - least * _HALF
            # Near the largest float32, a shifted level could overflow.
            shifted = bool(least <= 0 <= largest and radius < INFINITE_FROM)
            step = radius / (half - _HALF if shifted and random else half)
        else:
            largest = max(largest, -least)
            step = largest / half
        if kind == L2 and step > TINY:
            shrink = _ONE / largest
            lanes[:] = 0
            whole = count // LANES * LANES
            for i in range(0, whole, LANES):
                for lane in range(LANES):
                    part_of = values[i + lane] * shrink
                    lanes[lane] += part_of * part_of
            for i in range(whole, count):
                part_of = values[i] * shrink
                lanes[i - whole] += part_of * part_of
            fold = LANES // 2
            while fold:
                for lane in range(fold):
                    lanes[lane] += lanes[lane + fold]
                fold //= 2
            # Neither the step nor its product with a level may overflow.
            ratio = np.sqrt(lanes[0]) / half
            step = LIMIT if ratio > _ONE and largest > LIMIT / ratio else largest * ratio
            reach = min(half, np.floor(FLOAT32_MAX / step))
        inverse = _NOTHING
        if step > TINY:
            inverse = _ONE / step
        else:
            step = _NOTHING
        origin = middle
        origin_code = half
        if shifted:
            origin, origin_code = _NOTHING, np.rint(half - middle * inverse)
            middle = step * (half - origin_code)
        middles[number] = middle
        steps[number] = step

        if random:
            for i in range(count):
                draws[i] = uniform_of(key, start + i)
        bottom, top = half - reach, half + reach
        for i in range(count):
            v = (values[i] - origin) * inverse + origin_code
            v = min(max(v, bottom), top)
            floor = np.int32(v)
            coded[i] = floor + (draws[i] < v - np.float32(floor))
        if use_residual:
            for i in range(count):
                values[i] = values[i] - (middle + step * (np.float32(coded[i]) - half))

        part = (count + per - 1) // per
        for i in range(count, part * per):
            coded[i] = np.uint8(0)
        packed = codes[start // per : start // per + part]
        for i in range(part):
            packed[i] = coded[i]
        for k in range(1, per):
            piece = coded[k * part : (k + 1) * part]
            factor = np.uint8(1 << (k * bits))
            for i in range(part):
                packed[i] = np.uint8(packed[i] | np.uint8(piece[i] * factor))


def _order(words: NDArray[np.int32]) -> NDArray[np.int32]:
    """Map the bits of floats to integers that sort like them. This is its own inverse."""
    return words ^ ((words >> 31) & _MAGNITUDE)


def _range(
    values: Floats, kind: int, half: np.float32, random: bool
) -> tuple[np.float32, np.float32, np.float32, bool]:
    """Return a block's midpoint, step size, finite levels per side, and whether to shift them."""
    places = _order(values.view(np.int32))
    ends = _order(np.array([places.min(), places.max()], np.int32)).view(np.float32)
    least, largest = max(ends[0], -LIMIT), min(ends[1], LIMIT)
    if kind == MIN_MAX:
        middle = largest * _HALF + least * _HALF
        radius = largest * _HALF - least * _HALF
        shifted = bool(least <= 0 <= largest and radius < INFINITE_FROM)
        return middle, radius / (half - _HALF if shifted and random else half), half, shifted
    largest = max(largest, -least)
    step, reach = largest / half, half
    if kind == L2 and step > TINY:
        ratio = np.sqrt(ordered_sum(np.square(values * (_ONE / largest)))) / half
        step = LIMIT if ratio > _ONE and largest > LIMIT / ratio else largest * ratio
        if step > _ONE:  # Otherwise all levels are finite, and the quotient would overflow.
            reach = min(half, np.floor(FLOAT32_MAX / step))
    return _NOTHING, step, reach, False


def _encode_reference(
    x: Floats,
    residual: Floats,
    use_residual: bool,
    block: int,
    bits: int,
    kind: int,
    random: bool,
    key: np.uint32,
    middles: Floats,
    steps: Floats,
    codes: Bytes,
) -> None:
    per = 8 // bits
    half = np.float32((1 << bits) - (1 if kind == MIN_MAX else 2)) * _HALF
    if use_residual:
        residual += x
    for number in range(len(steps)):
        start = number * block
        values = (residual if use_residual else x)[start : start + block]
        middle, step, reach, shifted = _range(values, kind, half, random)
        inverse = _ONE / step if step > TINY else _NOTHING
        step = step if step > TINY else _NOTHING
        origin = middle
        origin_code = half
        if shifted:
            origin, origin_code = _NOTHING, np.rint(half - middle * inverse)
            middle = step * (half - origin_code)
        middles[number] = middle
        steps[number] = step
        draws = uniform(int(key), len(values), start) if random else _HALF
        v = (values - origin) * inverse + origin_code
        v = np.clip(v, half - reach, half + reach)
        coded = (np.floor(v) + (draws < v - np.floor(v))).astype(np.uint8)
        if use_residual:
            values -= middle + step * (coded.astype(np.float32) - half)
        part = -(-len(values) // per)
        padded = np.zeros(part * per, np.uint8)
        padded[: len(values)] = coded
        shifts = (np.arange(per) * bits).astype(np.uint8)[:, None]
        packed = np.bitwise_or.reduce(padded.reshape(per, part) << shifts, axis=0)
        codes[start // per :][:part] = packed


def _decode(
    middles: Any, steps: Any, codes: Any, block: int, bits: int, kind: int, out: Any, add: bool
) -> None:
    size, per = len(out), 8 // bits
    half = np.float32((1 << bits) - (1 if kind == MIN_MAX else 2)) * _HALF
    mask = np.uint8((1 << bits) - 1)
    coded = np.zeros(block, np.uint8)
    for number in range(len(steps)):
        start = number * block
        count = min(block, size - start)
        part = (count + per - 1) // per
        packed = codes[start // per : start // per + part]
        for k in range(per):
            piece = coded[k * part : (k + 1) * part]
            shift = np.uint8(k * bits)
            for i in range(part):
                piece[i] = (packed[i] >> shift) & mask
        middle, step = middles[number], steps[number]
        values = out[start : start + count]
        if add:
            for i in range(count):
                values[i] = values[i] + (middle + step * (np.float32(coded[i]) - half))
        else:
            for i in range(count):
                values[i] = middle + step * (np.float32(coded[i]) - half)


def _decode_reference(
    middles: Floats,
    steps: Floats,
    codes: Bytes,
    block: int,
    bits: int,
    kind: int,
    out: Floats,
    add: bool,
) -> None:
    per = 8 // bits
    half = np.float32((1 << bits) - (1 if kind == MIN_MAX else 2)) * _HALF
    mask = np.uint8((1 << bits) - 1)
    for number in range(len(steps)):
        start = number * block
        values = out[start : start + block]
        packed = codes[start // per :][: -(-len(values) // per)]
        shifts = (np.arange(per) * bits).astype(np.uint8)[:, None]
        coded = ((packed >> shifts) & mask).reshape(-1)[: len(values)]
        decoded = middles[number] + steps[number] * (coded.astype(np.float32) - half)
        np.copyto(values, values + decoded if add else decoded)


#: (x, residual, use_residual, block, bits, kind, random, key, middles, steps, codes): round ``x``;
#: or, if ``use_residual``, ``x + residual``, where ``residual`` becomes the error. With ``random``
#: rounding is random and unbiased.
encode = Kernel(_encode, _encode_reference)
#: (middles, steps, codes, block, bits, kind, out, add): write or add the decoded values.
decode = Kernel(_decode, _decode_reference)
