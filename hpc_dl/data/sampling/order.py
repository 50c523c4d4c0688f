"""The sample order of an epoch, and each rank's shard of it.

The order is stateless and identical on every rank and machine: random numbers are addressed by
purpose, seed and epoch. Orders use only the raw bits of Philox, whose stream NumPy guarantees to be
stable; the methods of ``numpy.random.Generator`` have no such guarantee.
"""

import hashlib
import math
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import Literal, get_args

import numpy as np
from numpy.typing import NDArray

from hpc_dl.errors import OptionError

#: The policy for the ``n % size`` samples that do not divide evenly.
Remainder = Literal["drop", "pad", "uneven"]
Weights = NDArray[np.float64]
#: atanh(s) / s as a polynomial in s * s, highest power first: exact to a double for s <= 1/3.
_ATANH = np.array([1 / power for power in range(35, 0, -2)])
#: Sort keys that are handled at a time, so that intermediate arrays stay in the CPU's cache.
_CHUNK = 1 << 15


@dataclass(frozen=True)
class SequentialSamples:
    """Some samples and then a range of them, which is indexed like an array but needs no memory."""

    first: NDArray[np.int64]
    rest: range

    def __len__(self) -> int:
        return len(self.first) + len(self.rest)

    def __getitem__(self, places: slice | NDArray[np.int64]) -> NDArray[np.int64]:
        if isinstance(places, slice):
            places = np.arange(*places.indices(len(self)), dtype=np.int64)
        samples = places + (self.rest.start - len(self.first))
        if len(self.first):
            is_first = places < len(self.first)
            samples[is_first] = self.first[places[is_first]]
        return samples


#: The samples of an epoch, or of a part of it, in training order.
Samples = NDArray[np.int64] | SequentialSamples


def shard_indices(
    n: int,
    rank: int,
    size: int,
    epoch: int = 0,
    seed: int = 0,
    *,
    remainder: Remainder = "uneven",
    shuffle: bool = True,
) -> NDArray[np.int64]:
    """Return the sample indices of one rank for one epoch, in training order.

    A single global order is dealt round-robin. At any point the ranks have therefore consumed a
    prefix of it, and the contents of a global batch do not depend on the world size. To keep the
    neighbors of the order in one batch, use ``ShardedSampler``.

    Args:
        n: Number of samples.
        rank: This rank.
        size: Number of ranks.
        epoch: Epoch number. Each epoch has its own order.
        seed: Seed for shuffling.
        remainder: ``"uneven"`` uses each sample exactly once, so the first ``n % size`` ranks get
            one extra. ``"drop"`` omits ``n % size`` samples from this epoch. ``"pad"`` repeats
            samples from the start of the order until all ranks have the same number.
        shuffle: If False, every epoch uses the order 0, 1, 2, ...

    Returns:
        An int64 array of ``n // size`` or ``n // size + 1`` indices.

    Raises:
        OptionError: A number is out of range, or ``remainder`` is unknown.

    >>> [shard_indices(5, rank, 2, shuffle=False).tolist() for rank in range(2)]
    [[0, 2, 4], [1, 3]]
    """
    check_shard("shard_indices", n, rank, size, remainder)
    order = permutation(n, seed, epoch) if shuffle else np.arange(n, dtype=np.int64)
    # With "pad" the indices pass the end, where the order begins again.
    return order[np.arange(rank, count_shared(n, size, remainder), size) % max(n, 1)]


def check_shard(caller: str, n: int, rank: int, size: int, remainder: Remainder | None) -> None:
    """Check the arguments that `shard_indices` and ``ShardedSampler`` share.

    Raises:
        OptionError: A number out of range, or an unknown ``remainder``.
    """
    if n < 0 or size < 1 or not 0 <= rank < size:
        raise OptionError(
            f"{caller}(n={n}, rank={rank}, size={size}): expected n >= 0 and 0 <= rank < size"
        )
    if remainder is not None and remainder not in get_args(Remainder):
        raise OptionError.unknown("remainder", remainder, get_args(Remainder))


def count_shared(left: int, size: int, remainder: Remainder) -> int:
    """Return how many of ``left`` remaining samples are distributed to ``size`` ranks."""
    if remainder == "drop":
        return left - left % size
    return left + -left % size if remainder == "pad" else left


def permutation(n: int, seed: int, epoch: int = 0) -> NDArray[np.int64]:
    """Return the order of ``n`` samples in an epoch, the same on every rank and machine."""
    # The order is defined as the stable argsort of one random key per sample. It is far cheaper, in
    # time and memory, to replace each key's low bits with its index and to sort the keys in place.
    low = np.uint64((1 << int(n).bit_length()) - 1)
    packed = np.empty(n, np.uint64)
    for start, stop, keys in _sort_keys(n, seed, epoch):
        keys &= ~low
        np.bitwise_or(keys, np.arange(start, stop, dtype=np.uint64), out=packed[start:stop])
    packed.sort()
    tied = _tied_positions(packed, low)
    packed &= low
    order = packed.view(np.int64)
    if len(tied):  # These few samples need their whole keys, which are drawn again to save memory.
        samples, whole = np.sort(order[tied]), np.empty(len(tied), np.uint64)
        for start, stop, keys in _sort_keys(n, seed, epoch):
            first, last = np.searchsorted(samples, (start, stop))
            whole[first:last] = keys[samples[first:last] - start]
        order[tied] = samples[np.argsort(whole, kind="stable")]
    return order


def _sort_keys(n: int, seed: int, epoch: int) -> Iterator[tuple[int, int, NDArray[np.uint64]]]:
    """Yield the random sort keys of ``n`` samples in chunks, as (start, stop, keys)."""
    bits = random_bits(Purpose.ORDER, seed, epoch)
    for start in range(0, n, _CHUNK):
        stop = min(start + _CHUNK, int(n))
        yield start, stop, np.asarray(bits.random_raw(stop - start), np.uint64)


def _tied_positions(keys: NDArray[np.uint64], low: np.uint64) -> NDArray[np.int64]:
    """Return the positions of sorted keys that differ from a neighbor only in the bits ``low``."""
    found = [np.empty(0, np.int64)]
    for start in range(0, len(keys), _CHUNK):
        chunk = keys[start : start + _CHUNK + 1]
        pairs = start + np.flatnonzero((chunk[:-1] ^ chunk[1:]) <= low)
        found += [pairs, pairs + 1]
    return np.unique(np.concatenate(found))


@dataclass(frozen=True, eq=False)
class Order:
    """The samples of each epoch in training order, as a pure function of seed and epoch.

    Args:
        samples: The size of the dataset.
        length: The number of samples per epoch.
        seed: The seed of all epochs.
        shuffle: If False, every epoch uses the order 0, 1, 2, ...
        weights: Relative sampling weights of shape (samples,), or None to draw each sample once.
        replacement: Whether weighted sampling draws with replacement.

    Raises:
        OptionError: The weights are invalid, or ``length`` samples cannot be drawn.
    """

    samples: int
    length: int
    seed: int
    shuffle: bool = True
    weights: Weights | None = None
    replacement: bool = True

    def __post_init__(self) -> None:
        most: float = self.samples
        if self.weights is not None:
            self._check_weights(self.weights)
            most = int(np.count_nonzero(self.weights))
            if self.replacement and most:
                most = math.inf
        if not 0 <= self.length <= most:
            raise OptionError(
                f"cannot draw {self.length} samples per epoch, only 0 to {most}; reduce draws, or "
                "pass weights with replacement=True"
            )

    def __call__(self, epoch: int) -> NDArray[np.int64]:
        """Return the ``length`` samples of an epoch. A longer epoch begins with the same ones."""
        if self.weights is not None:
            bits = random_bits(Purpose.DRAWS, self.seed, epoch)
            return self._repeated(bits) if self.replacement else self._distinct(bits)
        if self.shuffle:
            return permutation(self.samples, self.seed, epoch)[: self.length]
        return np.arange(self.length, dtype=np.int64)

    @cached_property
    def identity(self) -> dict[str, int | bool | str | None]:
        """The options that determine the samples of each epoch, to compare with a saved state."""
        digest = None
        if self.weights is not None:
            digest = hashlib.sha256(self.weights.astype("<f8").tobytes()).hexdigest()[:16]
        return {
            "samples": self.samples,
            "seed": self.seed,
            "shuffle": self.shuffle,
            "weights": digest,
            "replacement": self.weights is not None and self.replacement,
        }

    def _check_weights(self, weights: Weights) -> None:
        if weights.shape != (self.samples,) or not np.all(np.isfinite(weights) & (weights >= 0)):
            raise OptionError(
                f"weights of shape {weights.shape} for {self.samples} samples: expected one "
                "finite, non-negative weight per sample"
            )
        if not self.shuffle:
            raise OptionError(
                "weighted sampling is always random; omit shuffle=False or the weights"
            )

    def _repeated(self, bits: np.random.Philox) -> NDArray[np.int64]:
        """Draw each sample independently, in proportion to its weight."""
        assert self.weights is not None
        if not self.length:
            return np.empty(0, np.int64)
        # Relative to the largest, so that no sum is infinite or rounds up to the total.
        ends = np.cumsum(self.weights / self.weights.max())
        drawn: NDArray[np.int64] = np.searchsorted(
            ends, _uniform_numbers(bits, self.length) * ends[-1], "right"
        )
        return drawn

    def _distinct(self, bits: np.random.Philox) -> NDArray[np.int64]:
        """Draw a weighted sample without replacement.

        Each sample gets an exponential time with its weight as the rate, and they are sorted by
        these times (Efraimidis and Spirakis, "Weighted random sampling with a reservoir", 2006).
        """
        assert self.weights is not None
        times, never = _exponential_times(bits, self.samples), self.weights == 0
        with np.errstate(over="ignore"):
            np.divide(times, self.weights, out=times, where=~never)
        return np.lexsort((times, never))[: self.length].astype(np.int64)


def _uniform_numbers(bits: np.random.Philox, count: int) -> NDArray[np.float64]:
    """Return uniform random numbers in [0, 1)."""
    numbers: NDArray[np.uint64] = np.asarray(bits.random_raw(count), np.uint64) >> np.uint64(11)
    return numbers.astype(np.float64) * 2**-53


def _exponential_times(bits: np.random.Philox, count: int) -> NDArray[np.float64]:
    """Return -log(1 - u) for uniform u, using only operations that IEEE 754 rounds exactly.

    NumPy's own logarithm differs in its last bit between processors, and so would the order.
    """
    mantissa, exponent = np.frexp(1 - _uniform_numbers(bits, count))
    s = (1 - mantissa) / (1 + mantissa)
    times: NDArray[np.float64] = 2 * s * np.polyval(_ATANH, s * s) - exponent * math.log(2)
    return times


class Purpose(IntEnum):
    """Selects an independent stream of random bits."""

    ORDER = 0
    AUGMENT = 1
    SYNTHETIC = 2
    WINDOWS = 3
    DRAWS = 4
    SHARDS = 5
    BLOCKS = 6


def random_bits(purpose: Purpose, seed: int, epoch: int = 0, index: int = 0) -> np.random.Philox:
    """Return the random bits for (purpose, seed, epoch, index), the same on all ranks.

    Raises:
        OptionError: A negative number, or one above 64 bits.
    """
    for name, value in (("seed", seed), ("epoch", epoch), ("index", index)):
        if not 0 <= value < 1 << 64:
            raise OptionError(f"{name}={value}: must be an integer from 0 to 2**64 - 1")
    counter = np.array([0, index, 0, purpose], np.uint64)
    return np.random.Philox(key=np.array([seed, epoch], np.uint64), counter=counter)
