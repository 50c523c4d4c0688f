"""Counter-based random numbers, which are the same on every machine and in any order of use.

The global generators are never touched. A key is derived from (seed, name, step, ...), and its n-th
number is a hash of the key and n. Kernels therefore need no state, and ranks with the same key draw
the same numbers.

These numbers determine the payloads, so the functions must never change. In addition, numba's cache
keeps ``hash_of`` and ``uniform_of`` as they were when a loop was compiled.
"""

from typing import Any

import numpy as np
import xxhash
from numpy.typing import NDArray

from hpc_dl.core.compiled import called_by_loops

#: Steele, Lea, Flood: "Fast splittable pseudorandom number generators", OOPSLA 2014.
GOLDEN = np.uint32(0x9E3779B9)
#: The multiplier of Mueller's integer hash.
MIX = np.uint32(0x45D9F3B)
_ULP = np.float32(2.0**-24)


def key_of(*parts: int | str) -> int:
    """Return a 32-bit key derived from all arguments.

    >>> key_of(0, "weight", 3) == key_of(0, "weight", 3) != key_of(0, "weight", 4)
    True
    """
    text = "\x1f".join(map(str, parts))
    return int(xxhash.xxh3_64_intdigest(text.encode()) & 0xFFFFFFFF)


def hashed(key: int, counters: NDArray[np.uint32]) -> NDArray[np.uint32]:
    """Return 32 random bits for each counter (Mueller's integer hash of key and counter)."""
    x = counters * GOLDEN + np.uint32(key)
    x ^= x >> np.uint32(16)
    x *= MIX
    x ^= x >> np.uint32(16)
    x *= MIX
    x ^= x >> np.uint32(16)
    return x


def uniform(key: int, count: int, start: int = 0) -> NDArray[np.float32]:
    """Return ``count`` numbers in [0, 1), multiples of 2**-24, from counter ``start`` on."""
    counters = np.arange(start, start + count, dtype=np.uint32)
    bits = hashed(key, counters) >> np.uint32(8)
    return bits.astype(np.float32) * np.float32(2.0**-24)


def generator(*parts: int | str) -> np.random.Generator:
    """Return a NumPy generator for this key, for draws outside of hot loops."""
    return np.random.Generator(np.random.Philox(key_of(*parts)))


@called_by_loops
def hash_of(key: Any, counter: Any) -> Any:
    """Return the 32 bits of ``hashed`` for a single counter, in compiled loops."""
    h = np.uint32(np.uint32(counter) * GOLDEN + np.uint32(key))
    h = np.uint32(np.uint32(h ^ (h >> np.uint32(16))) * MIX)
    h = np.uint32(np.uint32(h ^ (h >> np.uint32(16))) * MIX)
    return np.uint32(h ^ (h >> np.uint32(16)))


@called_by_loops
def uniform_of(key: Any, counter: Any) -> Any:
    """Return the number of ``uniform`` for a single counter, in compiled loops."""
    # Only signed integers have vector instructions for this cast.
    return np.float32(np.int32(hash_of(key, counter) >> np.uint32(8))) * _ULP
