"""Shard parameters across ranks by rows, and lay them out in flat weight buffers."""

import math
from bisect import bisect_left
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from hpc_dl.comm.kernels import share_bounds
from hpc_dl.comm.sharded_buffers import Ranges
from hpc_dl.sync.chunks import filled

#: The valid values of ``shard``.
SHARDED = ("optimizer", "gradients")
#: Smaller parameters are not split, because every additional tensor costs a rank time.
SMALL = 1 << 16
#: Parameters below this size are split only if their shards can be aligned.
MEDIUM = 1 << 20
#: Shards start at multiples of this many elements if the row size allows it. PyTorch computes the
#: last elements of a tensor with scalar instructions, which may round differently.
ALIGNMENT = 64
#: The alignment of parameters in a buffer, in bytes.
BUFFER_ALIGNMENT = 64
#: The size at which a weight buffer is closed. Weights are all-gathered one buffer at a time.
BUFFER_BYTES = 32 << 20
#: Returns, for each current rank, the partitions that it sends in the all-gather. None means that
#: each rank sends its own.
Senders = Callable[[], Sequence[Sequence[int]] | None]


class RowShard(NamedTuple):
    """The rows of a parameter that one rank updates. A scalar counts as one row."""

    rank: int
    first: int
    stop: int


def shard_of(shards: Sequence[RowShard], rank: int) -> RowShard | None:
    """Return one rank's shard of a parameter, if it has one. Shards are ordered by rank."""
    index = bisect_left(shards, (rank,))
    return shards[index] if index < len(shards) and shards[index].rank == rank else None


def divide(
    shapes: Sequence[tuple[int, ...]], ranks: int, whole: Collection[int] = ()
) -> list[tuple[RowShard, ...]]:
    """Shard parameters so that all ranks get nearly the same number of elements.

    Args:
        shapes: The shapes of the parameters.
        ranks: The world size.
        whole: The indices of the parameters that must not be split.

    Returns:
        The shards of each parameter, ordered by rank. An empty parameter has none.
    """
    loads = [0] * ranks
    found: list[tuple[RowShard, ...]] = [()] * len(shapes)
    uncut = []
    for number, shape in enumerate(shapes):
        size, length = math.prod(shape), shape[0] if shape else 1
        width = size // max(length, 1)
        align = ALIGNMENT // math.gcd(ALIGNMENT, width)
        uneven = length < 8 * align * ranks  # Aligned shards would be too uneven.
        if number in whole or size < (MEDIUM if uneven else SMALL) or length < ranks:
            uncut.append((size, number, length))
            continue
        align = 1 if uneven else align
        bounds = [share_bounds(length, rank, ranks, align) for rank in range(ranks)]
        found[number] = tuple(RowShard(r, lo, hi) for r, (lo, hi) in enumerate(bounds) if hi > lo)
        for rows in found[number]:
            loads[rows.rank] += (rows.stop - rows.first) * width
    for size, number, length in sorted(uncut, key=lambda entry: (-entry[0], entry[1])):
        if size:
            rank = loads.index(min(loads))
            found[number] = (RowShard(rank, 0, length),)
            loads[rank] += size
    return found


class WeightOffset(NamedTuple):
    """The position of a parameter in its buffer, in bytes."""

    start: int
    row: int
    """The size of a row."""


class WeightLayout[K: Hashable](NamedTuple):
    """The layout of some parameters in a flat buffer."""

    places: dict[K, WeightOffset]
    nbytes: int
    """The size of the buffer."""
    ranges: list[Ranges]
    """The byte ranges that each rank updates, by rank."""


def by_buffer[K: Hashable](
    parameters: Iterable[K], nbytes: Callable[[K], int]
) -> Iterator[list[K]]:
    """Group parameters into buffers of about ``BUFFER_BYTES``."""
    return filled(parameters, nbytes, BUFFER_BYTES)


def lay_out[K: Hashable](
    sizes: Mapping[K, tuple[int, int]], rows: Mapping[K, Sequence[RowShard]], ranks: int
) -> WeightLayout[K]:
    """Assign each parameter an offset in a flat buffer.

    Args:
        sizes: The size in bytes and the number of rows of each parameter.
        rows: The shards of each parameter; each must have at least one.
        ranks: The world size.
    """
    # Keep a rank's unsplit parameters adjacent, so that one copy moves them all.
    ordered = sorted(sizes, key=lambda key: rows[key][0].rank if len(rows[key]) == 1 else -1)
    places, end = dict[K, WeightOffset](), 0
    for key in ordered:
        nbytes, length = sizes[key]
        places[key] = WeightOffset(end, nbytes // max(length, 1))
        end += -(-nbytes // BUFFER_ALIGNMENT) * BUFFER_ALIGNMENT
    return WeightLayout(places, end, ranges_by_rank(places, rows, ranks))


def ranges_by_rank[K: Hashable](
    places: Mapping[K, WeightOffset], rows: Mapping[K, Sequence[RowShard]], ranks: int
) -> list[Ranges]:
    """Return the byte ranges that each rank updates; those that only padding separates are merged.

    Args:
        places: The parameters of a buffer, in the order of their offsets.
    """
    found: list[list[tuple[int, int]]] = [[] for _ in range(ranks)]
    previous_end = 0
    for key, (start, row) in places.items():
        for rank, first, stop in rows[key]:
            if 0 <= rank < ranks:
                own = found[rank]
                if first == 0 and own and own[-1][1] == previous_end:
                    own[-1] = own[-1][0], start + stop * row
                else:
                    own.append((start + first * row, start + stop * row))
        previous_end = start + rows[key][-1].stop * row
    return list(found)


def sent_ranges(ranges: Sequence[Ranges], senders: Senders) -> Sequence[Ranges]:
    """Return the ranges that each current rank sends, given the ranges of each partition."""
    found = senders()
    return ranges if found is None else [[x for part in own for x in ranges[part]] for own in found]


class SentRanges:
    """Caches ``sent_ranges`` for one buffer, because it loops over all ranks."""

    def __init__(self) -> None:
        self._ranges: object = None
        self._senders: object = None
        self._sent: Sequence[Ranges] = ()

    def __call__(self, ranges: Sequence[Ranges], senders: Senders) -> Sequence[Ranges]:
        """Return ``sent_ranges(ranges, senders)``."""
        current = senders()
        if ranges is not self._ranges or current is not self._senders:
            self._sent = sent_ranges(ranges, lambda: current)
            self._ranges, self._senders = ranges, current
        return self._sent
