"""Natural compression: stochastic rounding to a power of two.

The mantissa of a float32 is its position between two powers of two. Adding a random mantissa
carries into the exponent with exactly the probability that makes the rounding unbiased.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from hpc_dl.compress.base import Bytes, Floats, FusedCodec, Unit
from hpc_dl.compress.random import hash_of, hashed
from hpc_dl.core.compiled import Kernel

#: Codes 1 to 127 stand for 2**-63 to 2**63, and 0 for zero.
SMALLEST, LARGEST = np.float32(2.0**-63), np.float32(2.0**63)
#: The exponent bits of a float32 minus its code.
_BELOW = np.uint32(127 - 64)
_SMALLEST_BITS = np.uint32(SMALLEST.view(np.uint32))
_INVERSE = np.float32(2.0**63)
_POWERS = np.ldexp(np.float32(1), np.arange(128) - 64).astype(np.float32)
_POWERS[0] = 0
_TABLE = np.concatenate([_POWERS, -_POWERS])
_ULP = np.float32(2.0**-24)
_BLOCK = 1024
_MAGNITUDE = np.uint32(0x7FFFFFFF)


@dataclass(frozen=True)
class Natural(FusedCodec):
    """Round stochastically to the next lower or higher power of two; unbiased.

    A sign and seven bits of exponent: from 2**-63 to 2**63, and zero. Values below are rounded
    to zero or 2**-63, those above become 2**63. Horvath et al., "Natural compression for
    distributed deep learning", MSML 2022.
    """

    name: ClassVar[str] = "natural"
    summary: ClassVar[str] = "powers of two, rounded at random, in 8 bits"
    device_kernels: ClassVar[str] = "codecs.DeviceNatural"

    def payload_bytes(self, unit: Unit, size: int) -> float:
        """Return the payload size: one byte per value."""
        return unit.size

    def _encode(self, x: Floats, residual: Floats | None, key: int) -> Bytes:
        payload = np.empty(len(x), np.uint8)
        given = x if residual is None else residual
        encode(x, given, residual is not None, np.uint32(key), payload)
        return payload

    def _decode(self, payload: Bytes, out: Floats, add: bool) -> None:
        decode(payload, out, add)


def _encode(x: Any, residual: Any, use_residual: bool, key: Any, codes: Any) -> None:
    size = len(x)
    draws = np.zeros(_BLOCK, np.uint32)
    tiny = np.zeros(_BLOCK, np.uint8)
    for start in range(0, size, _BLOCK):
        count = min(_BLOCK, size - start)
        values = x[start : start + count]
        if use_residual:
            values = residual[start : start + count]
            added = x[start : start + count]
            for i in range(count):
                values[i] = values[i] + added[i]
        for i in range(count):
            draws[i] = hash_of(key, start + i) >> np.uint32(8)
        for i in range(count):
            tiny[i] = np.float32(np.int32(draws[i])) * _ULP < abs(values[i]) * _INVERSE
        words, coded = values.view(np.uint32), codes[start : start + count]
        for i in range(count):
            w = words[i]
            a = np.uint32(w & _MAGNITUDE)
            carried = np.uint32(np.uint32(a + (draws[i] >> np.uint32(1))) >> np.uint32(23))
            c = np.uint32(min(np.uint32(carried - _BELOW), np.uint32(127)))
            c = c if a >= _SMALLEST_BITS else np.uint32(tiny[i])
            coded[i] = np.uint8(c | np.uint32((w >> np.uint32(24)) & np.uint32(128)))
        if use_residual:
            for i in range(count):
                values[i] = values[i] - _TABLE[coded[i]]


def _encode_reference(
    x: Floats, residual: Floats, use_residual: bool, key: np.uint32, codes: Bytes
) -> None:
    values = np.add(residual, x, out=residual) if use_residual else x
    draws = hashed(int(key), np.arange(len(values), dtype=np.uint32)) >> np.uint32(8)
    words = values.view(np.uint32)
    magnitudes = words & _MAGNITUDE
    carried = (magnitudes + (draws >> np.uint32(1))) >> np.uint32(23)
    within = magnitudes >= _SMALLEST_BITS
    normal = np.minimum(carried - _BELOW, np.uint32(127))
    # Only for small values, as the product overflows for others.
    small = np.where(within, np.float32(0), np.abs(values)) * _INVERSE
    tiny = draws.astype(np.float32) * _ULP < small
    codes[:] = np.where(within, normal, tiny) | ((words >> np.uint32(24)) & np.uint32(128))
    if use_residual:
        values -= _TABLE[codes]


def _decode(codes: Any, out: Any, add: bool) -> None:
    if add:
        for i in range(len(out)):
            out[i] = out[i] + _TABLE[codes[i]]
    else:
        for i in range(len(out)):
            out[i] = _TABLE[codes[i]]


def _decode_reference(codes: Bytes, out: Floats, add: bool) -> None:
    values = _TABLE[codes]
    np.copyto(out, out + values if add else values)


# A kernel runs the numba-compiled loop, or the reference without numba. Both produce the same
# bytes.

#: (x, residual, use_residual, key, codes): round ``x``; or, if ``use_residual``, ``x + residual``,
#: where ``residual`` becomes the error.
encode = Kernel(_encode, _encode_reference)
#: (codes, out, add): write or add the decoded values.
decode = Kernel(_decode, _decode_reference)
