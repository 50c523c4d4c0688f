"""Error-feedback residuals, stored between steps as float32, bfloat16 or int8."""

import copy
from abc import ABC, abstractmethod
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from hpc_dl.compress.base import Floats
from hpc_dl.compress.casts import narrow, widen
from hpc_dl.compress.numerics import TINY
from hpc_dl.core.arrays import bfloat16
from hpc_dl.core.compiled import Kernel

#: The number of values that share a scale in ``Int8Residual``.
BLOCK = 1024


class Residual(ABC):
    """A flat float32 residual, which may be stored in a narrower dtype."""

    @abstractmethod
    def load(self) -> Floats:
        """Return a copy of the values."""

    def plus(self, x: Floats) -> Floats:
        """Return the sum of the residual and ``x`` in a new array."""
        values = self.load()
        values += x
        return values

    @abstractmethod
    def store(self, values: Floats) -> None:
        """Store these values, taking ownership of the array."""

    def clone(self) -> Self:
        """Return an independent copy in the same storage type."""
        clone = copy.copy(self)
        for name, value in vars(self).items():
            if not isinstance(value, int):
                setattr(
                    clone, name, value.copy() if isinstance(value, np.ndarray) else value.clone()
                )
        return clone

    def rescale(self, factor: float) -> None:
        """Multiply the values by a positive factor."""
        self.store(self.load() * np.float32(factor))

    @property
    @abstractmethod
    def nbytes(self) -> int:
        """The memory that the residual occupies."""


class Float32Residual(Residual):
    """A residual that is stored losslessly as float32."""

    def __init__(self, size: int):
        self.values = np.zeros(size, np.float32)

    def load(self) -> Floats:
        """Return a copy of the values."""
        return self.values.copy()

    def plus(self, x: Floats) -> Floats:
        """Return the sum with ``x``, in one pass over the memory."""
        return self.values + x

    def store(self, values: Floats) -> None:
        """Store the array itself."""
        self.values = values

    @property
    def nbytes(self) -> int:
        """The memory used: four bytes per value."""
        return self.values.nbytes


class BFloat16Residual(Residual):
    """A residual that is stored as bfloat16, in half the memory; rounding errors are lost."""

    def __init__(self, size: int):
        self._values = np.zeros(size, bfloat16())

    def load(self) -> Floats:
        """Return the values as float32."""
        values = np.empty(len(self._values), np.float32)
        widen(self._values, values)
        return values

    def store(self, values: Floats) -> None:
        """Round to bfloat16."""
        self._values = narrow(values, bfloat16())

    @property
    def nbytes(self) -> int:
        """The memory used: two bytes per value."""
        return self._values.nbytes


class Int8Residual(Residual):
    """A residual that is stored as int8, in a quarter of the memory. The rounding error is
    discarded.

    Each block has a scale that maps its largest magnitude to 127.
    """

    def __init__(self, size: int):
        self._size = size
        self._levels = np.zeros(size, np.int8)
        self._scales = np.zeros(-(-size // BLOCK), np.float32)

    def load(self) -> Floats:
        """Return the values as float32."""
        values = np.empty(self._size, np.float32)
        decode(self._scales, self._levels, values)
        return values

    def store(self, values: Floats) -> None:
        """Round to the nearest step."""
        encode(values, self._scales, self._levels)

    def rescale(self, factor: float) -> None:
        """Multiply the scales, so that no value is rounded again."""
        self._scales *= np.float32(factor)

    @property
    def nbytes(self) -> int:
        """The memory used: one byte per value and four per block."""
        return self._levels.nbytes + self._scales.nbytes


def make_residual(kind: str, size: int) -> Residual | None:
    """Create a zeroed residual, or return None for ``off``."""
    if kind == "off":
        return None
    if kind == "fp32":
        return Float32Residual(size)
    return BFloat16Residual(size) if kind == "bf16" else Int8Residual(size)


def _encode(x: Any, scales: Any, levels: Any) -> None:
    for number in range(len(scales)):
        start = number * BLOCK
        count = min(BLOCK, len(x) - start)
        block, coded = x[start : start + count], levels[start : start + count]
        largest = np.float32(0)
        for i in range(count):
            largest = max(largest, abs(block[i]))
        scale = largest / np.float32(127)
        scales[number] = scale
        inverse = np.float32(1) / scale if scale > TINY else np.float32(0)
        for i in range(count):
            coded[i] = np.int8(np.rint(block[i] * inverse))


def _encode_reference(x: Floats, scales: Floats, levels: NDArray[np.int8]) -> None:
    for number in range(len(scales)):
        part = slice(number * BLOCK, (number + 1) * BLOCK)
        scale = np.abs(x[part]).max() / np.float32(127)
        scales[number] = scale
        inverse = np.float32(1) / scale if scale > TINY else np.float32(0)
        levels[part] = np.rint(x[part] * inverse)


def _decode(scales: Any, levels: Any, out: Any) -> None:
    for number in range(len(scales)):
        start = number * BLOCK
        scale = scales[number]
        for i in range(start, min(start + BLOCK, len(out))):
            out[i] = scale * np.float32(levels[i])


def _decode_reference(scales: Floats, levels: NDArray[np.int8], out: Floats) -> None:
    out[:] = np.repeat(scales, BLOCK)[: len(out)] * levels.astype(np.float32)


#: (x, scales, levels): round to the nearest of 255 steps.
encode = Kernel(_encode, _encode_reference)
#: (scales, levels, out): write the values.
decode = Kernel(_decode, _decode_reference)
