"""Limits of float32, a bitwise reproducible sum, and the finiteness check for gradients."""

from typing import Any

import numpy as np

from hpc_dl.compress.base import Floats
from hpc_dl.core.compiled import Kernel

#: The number of partial sums in ``ordered_sum``.
LANES = 64
#: Magnitudes from this value up count as infinite, because their sum over the ranks, or their
#: residual in later steps, may overflow.
INFINITE_FROM = np.float32(2.0**100)
FLOAT32_MAX = np.finfo(np.float32).max
#: Slightly below the largest float32, so that a decoded value cannot round to infinity.
LIMIT = np.float32(3.4e38)
#: The inverse of a smaller scale may overflow, so such a scale counts as zero.
TINY = np.float32(1e-37)
_BLOCK = 4096


def ordered_sum(values: Floats) -> np.float32:
    """Sum non-negative values in an order that every device can reproduce.

    Every ``LANES``-th value is added to the same partial sum, which a compiler keeps in vector
    registers. The second half of the partial sums is then added to the first until one is left. A
    GPU needs one operation per row of values and per halving.
    """
    padded = np.zeros(-(-len(values) // LANES) * LANES, np.float32)  # Zeros change no sum.
    padded[: len(values)] = values
    lanes = np.add.accumulate(padded.reshape(-1, LANES))[-1]
    while len(lanes) > 1:
        lanes = lanes[: len(lanes) // 2] + lanes[len(lanes) // 2 :]
    return np.float32(lanes[0])


def _finite(x: Any) -> bool:
    for start in range(0, len(x), _BLOCK):
        part = x[start : start + _BLOCK]
        # Compilers vectorize a branch-free boolean reduction, but not a count.
        fine = True
        for i in range(len(part)):
            fine &= abs(part[i]) < INFINITE_FROM
        if not fine:
            return False
    return True


def _finite_reference(x: Any) -> bool:
    return bool((np.abs(x) < INFINITE_FROM).all())


_finite_kernel = Kernel(_finite, _finite_reference)


def is_finite(x: Floats) -> bool:
    """Return whether all values are finite and below 2**100 (1.3e30) in magnitude."""
    return bool(_finite_kernel(x))
