"""``eden``: rotate blocks at random, and quantize them to one or two bits without bias.

Vargaftik et al., "DRIVE", NeurIPS 2021, and "EDEN", ICML 2022. After the rotation, the values of a
block are nearly normally distributed. Its scale makes the error orthogonal to the block, so the
error is noise that averages out over ranks and steps. A least-squares scale would have a smaller
error, but would delay a third of the gradient, and momentum does not tolerate delay.

The rotation spreads the error evenly over a block, which would drown its small entries. Each value
is therefore divided by its *magnitude*: a running mean of its size in earlier averages, relative to
the largest value of its block. All ranks know these, and they do not depend on the loss scale.

A block is sent as a *record*. Two bytes select the rotation, two hold the scale in bfloat16, and
the codes follow. The levels are odd integers, so the inverse transform is exact, and all machines
decode a record to the same bits.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from hpc_dl.compress.base import Bytes, Codec, Floats, Unit
from hpc_dl.compress.hadamard import BLOCK, SIDE, butterflies, signs, transform
from hpc_dl.compress.numerics import LANES, TINY, ordered_sum
from hpc_dl.compress.random import hash_of, hashed
from hpc_dl.compress.used_rows import flag_bytes
from hpc_dl.core.compiled import Kernel, called_by_loops
from hpc_dl.errors import OptionError

HEADER_BYTES = 4
#: The signs of a rotation are a window of this table, which starts at a 16-bit index.
SIGNS = signs(0, (1 << 16) // BLOCK + 1).reshape(-1).astype(np.int8)
#: By bits: the levels per mean absolute value that are best for a normal distribution (Max,
#: "Quantizing for minimum distortion", 1960).
GAINS = {1: np.float32(1), 2: np.float32(0.8013), 4: np.float32(2.380)}
#: The share of the residual that is fed back. It cancels slow noise, but is quantized again.
ERROR_DECAY = np.float32(0.6)
#: The magnitude before the first step: that of normal values, relative to the largest of a block.
FIRST_MAGNITUDE = np.float32(0.25)
#: A step sets a magnitude to ``KEPT * magnitude + NEW * relative size + FLOOR``. The last term
#: limits how much a value that has long been small is amplified.
KEPT = np.float32(0.9)
NEW = np.float32(0.1)
FLOOR = np.float32(0.001)
_PER_VALUE = np.float32(1 / BLOCK)
_BFLOAT16_NAN = 0x7FC0


@dataclass(frozen=True)
class Eden(Codec):
    """Unbiased quantization of randomly rotated blocks, in two phases.

    The first 100 steps are sent uncompressed, unless the scheme has a ``warmup`` of its own. A
    resumed run keeps the warm-up that it started with.

    The noise raises the norm of the gradient. If you clip, see how much the norm rises at the end
    of the warm-up, and raise the threshold by as much. Adam takes shorter steps under noise, so
    compare the losses of complete runs. Each rank keeps two float32 values per parameter;
    ``error_feedback=bf16`` or ``off`` shrinks one of them.

    Args:
        bits: Bits per value with which each rank sends its gradient: 1, 2 or 4.
        average_bits: Bits per value with which the average is sent back: 1, 2 or 4. Its error does
            not average out over the ranks.
    """

    bits: int = 1
    average_bits: int = 2

    name: ClassVar[str] = "eden"
    summary: ClassVar[str] = "one or two unbiased bits, after a random rotation"
    needs_feedback: ClassVar[bool] = True
    # The rotation spreads the error of the first, large gradients over their blocks. Adam's second
    # moment would remember that noise for 1 / (1 - beta2) steps, and shorten all of them.
    default_warmup: ClassVar[int] = 100
    point_to_point: ClassVar[bool] = False
    device_kernels: ClassVar[str] = "eden.DeviceEden"

    def __post_init__(self) -> None:
        for option in ("bits", "average_bits"):
            if getattr(self, option) not in GAINS:
                raise OptionError(f"{option}={getattr(self, option)}; give 1, 2 or 4")

    def payload_bytes(self, unit: Unit, size: int) -> float:
        """Return the mean payload of the two phases; for one rank, the length of ``encode``."""
        blocks = -(-unit.size // BLOCK)
        if size == 1:
            return blocks * record_bytes(self.bits)
        both = record_bytes(self.bits) + record_bytes(self.average_bits)
        return blocks * (both / 2 + flag_bytes(unit))

    def encode(self, x: Floats, key: int) -> Bytes:
        """Encode ``x`` as in the first phase, with equal magnitudes."""
        return HostEden().encode(x, None, np.ones_like(x), self.bits, key).reshape(-1)

    def decode(self, payload: Bytes, out: Floats) -> None:
        """Decode the result of ``encode``."""
        HostEden().decode(payload.reshape(-1, record_bytes(self.bits)), np.ones_like(out), out)


def record_bytes(bits: int) -> int:
    """Return the size of one block's record."""
    return HEADER_BYTES + BLOCK * bits // 8


class HostEden:
    """The kernels of ``eden`` for flat NumPy arrays. ``DeviceEden`` has them for tensors."""

    def encode(
        self,
        x: Floats,
        residual: Floats | None,
        magnitudes: Floats,
        bits: int,
        key: int,
        unsent: tuple[int, int] = (0, 0),
    ) -> Bytes:
        """Return the records of ``x`` plus the damped residual, which becomes their error.

        A block with a NaN is decoded to NaN.

        Args:
            unsent: A range of ``x`` whose records nobody reads. Its residual becomes zero.
        """
        records = np.zeros((-(-len(x) // BLOCK), record_bytes(bits)), np.uint8)
        errors = x[:0] if residual is None else residual
        encode(x, errors, magnitudes, SIGNS, GAINS[bits], key, *unsent, records)
        errors[slice(*unsent)] = 0
        return records

    def decode(self, records: Bytes, magnitudes: Floats, out: Floats) -> None:
        """Write the values of records to ``out``."""
        decode(np.ascontiguousarray(records[None]), -1, magnitudes, SIGNS, out)

    def add_others(self, records: Bytes, rank: int, magnitudes: Floats, out: Floats) -> None:
        """Add records of shape (ranks, blocks, bytes) to ``out``, except those of ``rank``."""
        decode(np.ascontiguousarray(records), rank, magnitudes, SIGNS, out)

    def update_magnitudes(self, magnitudes: Floats, average: Floats) -> None:
        """Take in a step's average. Where that is zero or NaN, the magnitudes stay."""
        update(magnitudes, average)

    def checksum(self, magnitudes: Floats) -> NDArray[np.int32]:
        """Return a checksum and its complement, whose maxima show whether the ranks agree."""
        total = magnitudes.view(np.int32).sum(dtype=np.int32)
        return np.array([total, ~total])

    def reset_if(self, flag: bool, magnitudes: Floats) -> None:
        """Forget the earlier averages if ``flag`` is true."""
        if flag:
            magnitudes[:] = FIRST_MAGNITUDE


# --- compiled loops -------------------------------------------------------------------


@called_by_loops
def _sum_of_sizes(values: Any, lanes: Any) -> Any:
    """Sum the absolute values of a block in the order of ``ordered_sum``."""
    for j in range(LANES):
        total = abs(values[j])
        for row in range(1, BLOCK // LANES):
            total += abs(values[row * LANES + j])
        lanes[j] = total
    half = LANES // 2
    while half:
        for j in range(half):
            lanes[j] += lanes[half + j]
        half //= 2
    return lanes[0]


@called_by_loops
def _pack(levels: Any, codes: Any, bits: int) -> None:
    """Pack a block's levels. A byte holds distant values, so that the loop is vectorized."""
    width = len(codes)
    top = np.float32((1 << bits) - 1)
    for k in range(8 // bits):
        part = levels[k * width : (k + 1) * width]
        place = np.float32(1 << (k * bits)) * np.float32(0.5)
        for j in range(width):
            codes[j] |= np.uint8(np.int32((part[j] + top) * place))


@called_by_loops
def _unpack(codes: Any, levels: Any, bits: int) -> None:
    width = len(codes)
    top = np.float32((1 << bits) - 1)
    for k in range(8 // bits):
        part = levels[k * width : (k + 1) * width]
        mask = np.uint8(((1 << bits) - 1) << (k * bits))
        factor = np.float32(2) / np.float32(1 << (k * bits))
        for j in range(width):
            part[j] = np.float32(np.uint8(codes[j] & mask)) * factor - top


def _encode(
    x: Any,
    residual: Any,
    magnitudes: Any,
    table: Any,
    gain: Any,
    key: int,
    skip_from: int,
    skip_to: int,
    records: Any,
) -> None:
    bits = (records.shape[1] - HEADER_BYTES) * 8 // BLOCK
    half = np.float32(1 << (bits - 1))
    a = np.empty(BLOCK, np.float32)
    b = np.empty(BLOCK, np.float32)
    levels = np.empty(BLOCK, np.float32)
    rotated = np.empty(BLOCK, np.float32)
    lanes = np.empty(LANES, np.float32)
    for number in range(len(records)):
        start = number * BLOCK
        if skip_from <= start < skip_to:
            continue
        given = x[start : start + BLOCK]
        error = residual[start : start + BLOCK]
        sizes = magnitudes[start : start + BLOCK]
        window = np.int64(hash_of(key, number) >> np.uint32(16))
        flips = table[window : window + BLOCK]
        if len(residual):
            for j in range(len(given)):
                value = ERROR_DECAY * error[j] + given[j]
                error[j] = value
                a[j] = value / sizes[j] * np.float32(flips[j])
        else:
            for j in range(len(given)):
                a[j] = given[j] / sizes[j] * np.float32(flips[j])
        a[len(given) :] = 0
        butterflies(a, b)

        mean = _sum_of_sizes(b, lanes) * _PER_VALUE
        word = 0
        if not mean < np.inf:
            word = _BFLOAT16_NAN
        elif mean <= TINY:
            error[:] = 0  # It would decay to denormal numbers, which are slow.
        else:
            inverse = np.float32(1) / mean
            for j in range(BLOCK):
                z = b[j] * inverse
                step = min(max(np.floor(z * gain), -half), half - np.float32(1))
                level = step + step + np.float32(1)
                levels[j] = level
                a[j] = z * z
                b[j] = z * level
            scale = _sum_of_sizes(a, lanes) / _sum_of_sizes(b, lanes) * mean * _PER_VALUE
            word = (int(np.float32(scale).view(np.uint32)) + 0x8000) >> 16
            _pack(levels, records[number, HEADER_BYTES:], bits)
            if len(residual):
                scale = np.uint32(word << 16).view(np.float32)
                butterflies(levels, rotated)
                for j in range(len(given)):
                    error[j] -= rotated[j] * np.float32(flips[j]) * scale * sizes[j]
        records[number, 0] = window & 0xFF
        records[number, 1] = window >> 8
        records[number, 2] = word & 0xFF
        records[number, 3] = word >> 8


def _decode(records: Any, own: int, magnitudes: Any, table: Any, out: Any) -> None:
    bits = (records.shape[2] - HEADER_BYTES) * 8 // BLOCK
    levels = np.empty(BLOCK, np.float32)
    rotated = np.empty(BLOCK, np.float32)
    for number in range(records.shape[1]):
        start = number * BLOCK
        values = out[start : start + BLOCK]
        sizes = magnitudes[start : start + BLOCK]
        for rank in range(len(records)):
            if rank == own:
                continue
            record = records[rank, number]
            window = np.int64(record[0]) | np.int64(record[1]) << 8
            word = np.int64(record[2]) | np.int64(record[3]) << 8
            scale = np.uint32(word << 16).view(np.float32)
            flips = table[window : window + BLOCK]
            _unpack(record[HEADER_BYTES:], levels, bits)
            butterflies(levels, rotated)
            if own < 0:
                for j in range(len(values)):
                    values[j] = rotated[j] * np.float32(flips[j]) * scale * sizes[j]
            else:
                for j in range(len(values)):
                    values[j] += rotated[j] * np.float32(flips[j]) * scale * sizes[j]


def _update(magnitudes: Any, average: Any) -> None:
    words = average.view(np.uint32)
    for start in range(0, len(average), BLOCK):
        values = average[start : start + BLOCK]
        sizes = magnitudes[start : start + BLOCK]
        patterns = words[start : start + BLOCK]
        # Only a maximum of integers is vectorized. Their order is that of the absolute values.
        top = np.uint32(0)
        for j in range(len(patterns)):
            top = max(top, np.uint32(patterns[j] & np.uint32(0x7FFFFFFF)))
        largest = np.uint32(top).view(np.float32)
        if largest > TINY:
            weight = NEW / largest
            for j in range(len(values)):
                new = abs(values[j]) * weight
                sizes[j] = new + FLOOR + KEPT * sizes[j] if new > 0 else sizes[j]


# --- the same in NumPy ----------------------------------------------------------------


def _blocks_of(x: Floats) -> Floats:
    return np.pad(x, (0, -len(x) % BLOCK)).reshape(-1, BLOCK)


def _hadamard(blocks: Floats) -> Floats:
    """Return the transform of each row, in the order of ``butterflies``."""
    return transform(blocks).reshape(-1, SIDE, SIDE).swapaxes(1, 2).reshape(-1, BLOCK)


def _sums_of_sizes(blocks: Floats) -> Floats:
    return np.array([ordered_sum(row) for row in np.abs(blocks)], np.float32)[:, None]


def _values_of(records: Bytes, magnitudes: Floats, table: NDArray[np.int8]) -> Floats:
    bits = (records.shape[1] - HEADER_BYTES) * 8 // BLOCK
    top = (1 << bits) - 1
    windows, words = records[:, :HEADER_BYTES].copy().view("<u2").T
    scales = (words.astype(np.uint32) << np.uint32(16)).view(np.float32)
    codes = records[:, None, HEADER_BYTES:] >> np.arange(0, 8, bits, dtype=np.uint8)[:, None] & top
    rotated = _hadamard(2 * codes.reshape(-1, BLOCK).astype(np.float32) - top)
    rotated *= np.lib.stride_tricks.sliding_window_view(table, BLOCK)[windows]
    values: Floats = (rotated * scales[:, None]).reshape(-1)[: len(magnitudes)] * magnitudes
    return values


def _encode_reference(
    x: Floats,
    residual: Floats,
    magnitudes: Floats,
    table: NDArray[np.int8],
    gain: np.float32,
    key: int,
    skip_from: int,
    skip_to: int,
    records: Bytes,
) -> None:
    bits = (records.shape[1] - HEADER_BYTES) * 8 // BLOCK
    half = 1 << (bits - 1)
    if len(residual):
        x = ERROR_DECAY * residual + x
    windows = hashed(key, np.arange(len(records), dtype=np.uint32)) >> np.uint32(16)
    flips = np.lib.stride_tricks.sliding_window_view(table, BLOCK)[windows]
    rotated = _hadamard(_blocks_of(x / magnitudes) * flips)
    mean = _sums_of_sizes(rotated) * _PER_VALUE
    is_coded = (mean > TINY) & (mean < np.inf)
    z = rotated * (np.float32(1) / mean)
    steps = np.clip(np.floor(z * gain), -half, half - 1)
    scales = _sums_of_sizes(z * z) / _sums_of_sizes(z * (2 * steps + 1)) * mean * _PER_VALUE
    words = np.where(is_coded, (scales.view(np.uint32) + 0x8000) >> 16, 0)
    words[~np.isfinite(mean)] = _BFLOAT16_NAN
    records[:, :HEADER_BYTES] = np.column_stack([windows, words]).astype("<u2").view(np.uint8)
    codes = np.where(is_coded, steps + half, 0).astype(np.uint8)
    shifted = (
        codes.reshape(len(codes), 8 // bits, -1) << np.arange(0, 8, bits, dtype=np.uint8)[:, None]
    )
    records[:, HEADER_BYTES:] = shifted.sum(1, np.uint8)
    if len(residual):
        errors = x - _values_of(records, magnitudes, table)
        residual[:] = np.where(np.repeat(is_coded, BLOCK)[: len(x)], errors, 0)
    records[-(-skip_from // BLOCK) : -(-skip_to // BLOCK)] = 0


def _decode_reference(
    records: Bytes, own: int, magnitudes: Floats, table: NDArray[np.int8], out: Floats
) -> None:
    for rank, part in enumerate(records):
        if own < 0:
            out[:] = _values_of(part, magnitudes, table)
        elif rank != own:
            out += _values_of(part, magnitudes, table)


def _update_reference(magnitudes: Floats, average: Floats) -> None:
    sizes = np.abs(_blocks_of(average))
    largest = sizes.max(1, keepdims=True)
    new = (sizes * np.where(largest > TINY, NEW / largest, 0)).reshape(-1)[: len(average)]
    np.copyto(magnitudes, new + FLOOR + KEPT * magnitudes, where=new > 0)


#: (x, residual, magnitudes, SIGNS, gain, key, skip_from, skip_to, records): fill zeroed records.
#: An empty residual means none.
encode = Kernel(_encode, _encode_reference, error_model="numpy")
#: (records, own, magnitudes, SIGNS, out): add the records of all ranks but ``own`` to ``out``. If
#: ``own`` is negative, write those of a single rank instead.
decode = Kernel(_decode, _decode_reference, error_model="numpy")
#: (magnitudes, average): see ``HostEden.update_magnitudes``.
update = Kernel(_update, _update_reference)
