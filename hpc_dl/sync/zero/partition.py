"""Decide which rows of which parameters each rank updates, and where they lie in a flat buffer."""

import math
from bisect import bisect_left
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Generic, NamedTuple, TypeVar

from hpc_dl.comm.kernels import share_bounds
from hpc_dl.comm.sharded_buffers import Ranges
from hpc_dl.sync.chunks import filled

K = TypeVar("K", bound=Hashable)

#: What the ranks may divide: the values of ``shard``.
SHARDED = ("optimizer", "gradients")
#: Parameters of fewer elements are not cut: each more tensor costs a rank time.
SMALL = 1 << 16
#: Neither are those of fewer elements whose parts would not be aligned.
MEDIUM = 1 << 20
#: Parts begin at multiples of so many elements where rows allow it. Torch computes the last
#: elements of a tensor by other instructions, which may round otherwise.
ALIGNMENT = 64
#: Each parameter begins at a multiple of so many bytes of a buffer.
BUFFER_ALIGNMENT = 64
#: Bytes at which a buffer is closed: weights are received buffer by buffer.
BUFFER_BYTES = 32 << 20
#: Returns for each present rank those of whose rows it sends the values; None: its own.
Senders = Callable[[], Sequence[Sequence[int]] | None]


class RowShard(NamedTuple):
    """RowShard of a parameter that one rank updates; one without dimensions has one row."""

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
    """Divide parameters among ranks, so that all get nearly as many elements.

    Args:
        shapes: of the parameters.
        ranks: how many there are.
        whole: numbers of those that are not cut.

    Returns:
        The rows of each parameter, in their order; those of an empty one are none.
    """
    loads = [0] * ranks
    found: list[tuple[RowShard, ...]] = [()] * len(shapes)
    uncut = []
    for number, shape in enumerate(shapes):
        size, length = math.prod(shape), shape[0] if shape else 1
        width = size // max(length, 1)
        align = ALIGNMENT // math.gcd(ALIGNMENT, width)
        uneven = length < 8 * align * ranks  # if aligned, parts would differ much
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
    """Where a parameter lies in its buffer, in bytes."""

    start: int
    row: int
    """The length of a row."""


class WeightLayout(NamedTuple, Generic[K]):
    """Parameters in a flat buffer."""

    places: dict[K, WeightOffset]
    nbytes: int
    """Of the buffer."""
    ranges: list[Ranges]
    """By rank: the bytes that it updates."""


def by_buffer(parameters: Iterable[K], nbytes: Callable[[K], int]) -> Iterator[list[K]]:
    """Yield the parameters of each buffer."""
    return filled(parameters, nbytes, BUFFER_BYTES)


def lay_out(
    sizes: Mapping[K, tuple[int, int]], rows: Mapping[K, Sequence[RowShard]], ranks: int
) -> WeightLayout[K]:
    """Give each parameter a place in a buffer.

    Args:
        sizes: of each parameter, its bytes and its number of rows.
        rows: those that the ranks update; at least one of each parameter.
        ranks: how many there are.
    """
    # What a rank has as a whole lies together, to be copied in one go.
    ordered = sorted(sizes, key=lambda key: rows[key][0].rank if len(rows[key]) == 1 else -1)
    places, end = dict[K, WeightOffset](), 0
    for key in ordered:
        nbytes, length = sizes[key]
        places[key] = WeightOffset(end, nbytes // max(length, 1))
        end += -(-nbytes // BUFFER_ALIGNMENT) * BUFFER_ALIGNMENT
    return WeightLayout(places, end, ranges_by_rank(places, rows, ranks))


def ranges_by_rank(
    places: Mapping[K, WeightOffset], rows: Mapping[K, Sequence[RowShard]], ranks: int
) -> list[Ranges]:
    """Return ``ranges_of`` for every rank, in one pass over the shards."""
    found: list[list[tuple[int, int]]] = [[] for _ in range(ranks)]
    for key, place in places.items():
        for part in rows[key]:
            if 0 <= part.rank < ranks:
                _add_range(found[part.rank], place, part)
    return list(found)


def ranges_of(
    places: Mapping[K, WeightOffset], rows: Mapping[K, Sequence[RowShard]], rank: int
) -> Ranges:
    """Return the bytes that a rank updates; those that are next to each other as one range."""
    found: list[tuple[int, int]] = []
    for key, place in places.items():
        for part in rows[key]:
            if part.rank == rank:
                _add_range(found, place, part)
    return found


def _add_range(ranges: list[tuple[int, int]], place: WeightOffset, part: RowShard) -> None:
    first, stop = place.start + part.first * place.row, place.start + part.stop * place.row
    if ranges and first - ranges[-1][1] < BUFFER_ALIGNMENT:  # only padding between
        ranges[-1] = ranges[-1][0], stop
    else:
        ranges.append((first, stop))


def sent_ranges(ranges: Sequence[Ranges], senders: Senders) -> Sequence[Ranges]:
    """Return what each present rank sends, of the ranges that the ranks update."""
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
