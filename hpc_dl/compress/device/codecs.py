"""``Codec`` compressors on tensors, and residuals in the memory of a device.

Each class produces the same bytes as the kernels of its codec on the host.
"""

from typing import Any

import torch

from hpc_dl.compress.device.base import (
    DeviceCodec,
    Encoded,
    blocks_of,
    divide,
    pack_bits,
    repeat_per_block,
    square_root,
    sum_in_lanes,
    unpack_bits,
)
from hpc_dl.compress.fp8 import LARGEST_E4M3, Float8
from hpc_dl.compress.levels import L2, MIN_MAX, Levels
from hpc_dl.compress.natural import SMALLEST
from hpc_dl.compress.numerics import FLOAT32_MAX, INFINITE_FROM, LIMIT, TINY
from hpc_dl.compress.residual import BLOCK as RESIDUAL_BLOCK
from hpc_dl.compress.residual import Residual
from hpc_dl.compress.signs import BLOCK

_LIMIT = float(LIMIT)
_INFINITE_FROM = float(INFINITE_FROM)
_TINY = float(TINY)
_LARGEST = float(FLOAT32_MAX)
_MAGNITUDE = 0x7FFFFFFF
_SMALLEST = float(SMALLEST)
_LARGEST_E4M3 = float(LARGEST_E4M3)


class DeviceLevels(DeviceCodec):
    """Uniform quantization on a device: ``int8``, ``int4`` and ``qsgd``."""

    def __init__(self, codec: Levels):
        super().__init__(codec)
        self.block = codec.block
        self.width = codec.width
        self.random = codec.random
        self.numbers = 2 if codec.has_middle else 1
        self._kind = codec.kind
        self._has_middle = codec.has_middle
        self._per = 8 // codec.width
        self._half = ((1 << codec.width) - (1 if codec.kind == MIN_MAX else 2)) / 2

    def _encode(self, values: torch.Tensor, draws: torch.Tensor) -> Encoded:
        middles = []
        steps = []
        codes = []
        drawn = draws.view(-1)
        for rows in blocks_of(values, self.block):
            count = rows.numel()
            middle, step, reach, shifted = self._range(rows)
            inverse = torch.where(step > _TINY, divide(1.0, step), 0.0)
            step = torch.where(step > _TINY, step, 0.0)
            if shifted is None:
                v = (rows * inverse[:, None]).add_(self._half)
            else:
                origin = middle.masked_fill(shifted, 0.0)
                zero_point = (self._half - middle * inverse).round_()
                origin_code = torch.where(shifted, zero_point, self._half)
                middle = torch.where(shifted, step * (self._half - zero_point), middle)
                v = (rows - origin[:, None]).mul_(inverse[:, None]).add_(origin_code[:, None])
            v.clamp_(self._half - reach[:, None], self._half + reach[:, None])
            floor = v.floor()
            if self.random:
                bound = drawn[:count].view_as(rows).to(torch.float32).mul_(2.0**-24)
                drawn = drawn[count:]
                up = bound < v.sub_(floor)
            else:
                up = v.sub_(floor) > 0.5
            coded = floor.to(torch.uint8).add_(up)
            middles.append(middle)
            steps.append(step)
            codes.append(self._pack(coded))
        kinds = [middles, steps] if self._has_middle else [steps]
        return Encoded(torch.stack([torch.cat(kind) for kind in kinds]), torch.cat(codes))

    def _range(
        self, rows: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor | None]:
        """Return each block's midpoint, step size, levels per side, and whether to shift them.

        The last is None for symmetric ranges, whose middle level is already zero.
        """
        # Compare as integers, since torch does not define the order of -0.0 and 0.0.
        places = _order(rows.view(torch.int32))
        least = _order(places.amin(1)).view(torch.float32).clamp(min=-_LIMIT)
        largest = _order(places.amax(1)).view(torch.float32).clamp(max=_LIMIT)
        if self._kind == MIN_MAX:
            high, low = largest * 0.5, least * 0.5
            radius = high - low
            shifted = (least <= 0) & (largest >= 0) & (radius < _INFINITE_FROM)
            reach = torch.full_like(radius, self._half)
            covered = reach.masked_fill(shifted, self._half - 0.5) if self.random else reach
            return high + low, divide(radius, covered), reach, shifted
        largest = torch.maximum(largest, -least)
        step = divide(largest, self._half)
        reach = torch.full_like(step, self._half)
        if self._kind == L2:
            scaled = rows * divide(1.0, largest)[:, None]
            ratio = divide(square_root(sum_in_lanes(scaled * scaled)), self._half)
            beyond = (ratio > 1) & (largest > divide(_LIMIT, ratio))
            wide = torch.where(beyond, _LIMIT, largest * ratio)
            within = divide(_LARGEST, wide).floor().clamp(max=self._half)
            reach = torch.where(step > _TINY, within, reach)
            step = torch.where(step > _TINY, wide, step)
        return torch.zeros_like(step), step, reach, None

    def _pack(self, coded: torch.Tensor) -> torch.Tensor:
        short = -coded.shape[1] % self._per
        if short:
            coded = torch.nn.functional.pad(coded, (0, short))
        pieces = coded.view(len(coded), self._per, -1)
        packed = pieces[:, 0]
        for k in range(1, self._per):
            packed = packed | (pieces[:, k] << (k * self.width))
        return packed.reshape(-1)

    def _unpack(self, packed: torch.Tensor) -> torch.Tensor:
        """Undo ``_pack``; both the argument and the result have a row for each block."""
        if self._per == 1:
            return packed
        shifts = torch.arange(0, 8, self.width, dtype=torch.uint8, device=packed.device)
        coded = (packed[:, None] >> shifts[:, None]) & ((1 << self.width) - 1)
        return coded.view(len(packed), -1)

    def _pad_last_block(self, codes: torch.Tensor, count: int) -> torch.Tensor:
        # Which codes share a byte depends on the length of the block.
        part = -(-count // self._per)
        last = self._unpack(codes[None, -part:])[:, :count]
        padded = torch.nn.functional.pad(last, (0, self.block - count))
        return torch.cat([codes[:-part], self._pack(padded)])

    def _decode(self, encoded: Encoded, size: int) -> torch.Tensor:
        whole = size // self.block
        values = []
        for blocks, count in ((slice(whole), self.block), (slice(whole, None), size % self.block)):
            steps = encoded.numbers[-1, blocks]
            if count == 0 or len(steps) == 0:
                continue
            start = 0 if blocks.start is None else whole * self.block // self._per
            part = -(-count // self._per)
            packed = encoded.codes[start : start + len(steps) * part].view(-1, part)
            decoded = self._unpack(packed)[:, :count].to(torch.float32).sub_(self._half)
            decoded.mul_(steps[:, None])
            # Add even a zero midpoint, since that changes the sign of a negative zero.
            decoded.add_(encoded.numbers[0, blocks, None] if self._has_middle else 0.0)
            values.append(decoded.view(-1))
        return values[0] if len(values) == 1 else torch.cat(values)


def _order(words: torch.Tensor) -> torch.Tensor:
    """Map the bits of floats to integers that sort like them. This is its own inverse."""
    return words ^ ((words >> 31) & _MAGNITUDE)


class DeviceNatural(DeviceCodec):
    """Natural compression on a device: a sign and seven exponent bits, rounded stochastically."""

    block = 1024
    width = 8
    random = True

    def _encode(self, values: torch.Tensor, draws: torch.Tensor) -> Encoded:
        drawn = draws.to(torch.int32)
        words = values.view(torch.int32)
        magnitudes = words & 0x7FFFFFFF
        carried = (magnitudes + (drawn >> 1)) >> 23
        normal = (carried - (127 - 64)).clamp_(max=127)
        # A product with a power of two is exact, except for large values, where it is not used.
        tiny = drawn.to(torch.float32).mul_(2.0**-24) < values.abs().mul_(2.0**63)
        codes = torch.where(values.abs() >= _SMALLEST, normal, tiny.to(torch.int32))
        codes = torch.where(words < 0, codes + 128, codes)
        return Encoded(values.new_empty(0), codes.to(torch.uint8))

    def _decode(self, encoded: Encoded, size: int) -> torch.Tensor:
        codes = encoded.codes.to(torch.int32)
        exponents = codes & 127
        words = torch.where(exponents > 0, (exponents + (127 - 64)) << 23, 0)
        powers = words.view(torch.float32)
        return torch.where(codes > 127, -powers, powers)


class DeviceOneBit(DeviceCodec):
    """``onebit`` on a device: signs, and the mean magnitude of each block."""

    block = BLOCK
    width = 1
    numbers = 1

    def _encode(self, values: torch.Tensor, draws: torch.Tensor) -> Encoded:
        scales = [
            divide(sum_in_lanes(rows.abs()), float(rows.shape[1]))
            for rows in blocks_of(values, BLOCK)
        ]
        return Encoded(torch.cat(scales)[None], pack_bits((values < 0).view(torch.uint8)))

    def _decode(self, encoded: Encoded, size: int) -> torch.Tensor:
        scales = repeat_per_block(encoded.numbers[0], BLOCK, size)
        return torch.where(unpack_bits(encoded.codes, size), -scales, scales)


class DeviceSignSgd(DeviceCodec):
    """``signsgd`` on a device: signs without a scale."""

    block = 8
    width = 1
    random = True
    values_per_draw = 8

    def _encode(self, values: torch.Tensor, draws: torch.Tensor) -> Encoded:
        zero = pack_bits((values == 0).view(torch.uint8)) & (draws >> 16).to(torch.uint8)
        return Encoded(values.new_empty(0), pack_bits((values < 0).view(torch.uint8)) | zero)

    def _decode(self, encoded: Encoded, size: int) -> torch.Tensor:
        scale = torch.full(
            (size,), self._codec.scale, dtype=torch.float32, device=encoded.codes.device
        )
        return torch.where(unpack_bits(encoded.codes, size), -scale, scale)


class DeviceFloat8(DeviceCodec):
    """``fp8`` on a device: e4m3 rounded to nearest, with a scale per block."""

    width = 8
    numbers = 1

    def __init__(self, codec: Float8):
        super().__init__(codec)
        self.block = codec.block

    def _encode(self, values: torch.Tensor, draws: torch.Tensor) -> Encoded:
        scales = []
        codes = []
        for rows in blocks_of(values, self.block):
            scale = divide(rows.abs().amax(1).clamp_(max=_LIMIT), _LARGEST_E4M3)
            inverse = torch.where(scale > _TINY, divide(1.0, scale), 0.0)
            scaled = (rows * inverse[:, None]).clamp_(-_LARGEST_E4M3, _LARGEST_E4M3)
            scales.append(torch.where(scale > _TINY, scale, 0.0))
            codes.append(scaled.to(torch.float8_e4m3fn).view(torch.uint8).view(-1))
        return Encoded(torch.cat(scales)[None], torch.cat(codes))

    def _decode(self, encoded: Encoded, size: int) -> torch.Tensor:
        values = encoded.codes.view(torch.float8_e4m3fn).to(torch.float32)
        return values.mul_(repeat_per_block(encoded.numbers[0], self.block, size))


class DeviceResidual(Residual):
    """A residual that is stored as a tensor of float32 or bfloat16."""

    def __init__(self, kind: str, size: int, device: torch.device):
        dtype = torch.bfloat16 if kind == "bf16" else torch.float32
        self._values = torch.zeros(size, dtype=dtype, device=device)

    def load(self) -> Any:
        """Return a copy of the values."""
        return self._values.to(torch.float32, copy=True)

    def store(self, values: Any) -> None:
        """Store these values, taking ownership of the tensor."""
        self._values = values.to(self._values.dtype)

    def store_if(self, flag: torch.Tensor, values: torch.Tensor) -> None:
        """Overwrite the values in place if ``flag``, a boolean on the device, is true."""
        torch.where(flag, values.to(self._values.dtype), self._values, out=self._values)

    def rescale(self, factor: float | torch.Tensor) -> None:
        """Multiply the values in place by a positive factor."""
        self._values.mul_(factor)

    @property
    def nbytes(self) -> int:
        """The memory used: four or two bytes per value."""
        return self._values.numel() * self._values.element_size()


class DeviceInt8Residual(DeviceResidual):
    """A residual that is stored as int8: 127 steps up to the largest magnitude of each block."""

    def __init__(self, size: int, device: torch.device):
        self._size = size
        self._levels = torch.zeros(size, dtype=torch.int8, device=device)
        self._scales = torch.zeros(-(-size // RESIDUAL_BLOCK), dtype=torch.float32, device=device)

    def load(self) -> Any:
        """Return the values as float32."""
        scales = repeat_per_block(self._scales, RESIDUAL_BLOCK, self._size)
        return self._levels.float().mul_(scales)

    def store(self, values: Any) -> None:
        """Round to the nearest step."""
        if self._size:
            self._scales, self._levels = self._rounded(values)

    def store_if(self, flag: torch.Tensor, values: torch.Tensor) -> None:
        """Overwrite the values in place if ``flag``, a boolean on the device, is true."""
        if self._size:
            for new, kept in zip(self._rounded(values), (self._scales, self._levels), strict=True):
                torch.where(flag, new, kept, out=kept)

    def rescale(self, factor: float | torch.Tensor) -> None:
        """Multiply the scales, so that no value is rounded again."""
        self._scales.mul_(factor)

    def _rounded(self, values: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        scales = []
        levels = []
        for rows in blocks_of(values, RESIDUAL_BLOCK):
            scale = divide(rows.abs().amax(1), 127.0)
            inverse = torch.where(scale > _TINY, divide(1.0, scale), 0.0)
            scales.append(scale)
            levels.append((rows * inverse[:, None]).round_().to(torch.int8).view(-1))
        return torch.cat(scales), torch.cat(levels)

    @property
    def nbytes(self) -> int:
        """The memory used: one byte per value and four per block."""
        return self._size + 4 * self._scales.numel()


def make_residual(kind: str, size: int, device: torch.device) -> DeviceResidual | None:
    """Create a zeroed residual on a device, or return None for ``off``."""
    if kind == "off":
        return None
    if kind == "int8":
        return DeviceInt8Residual(size, device)
    return DeviceResidual(kind, size, device)
