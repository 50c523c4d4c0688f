"""Shard parameters on an accelerator, and lay the shards out for equal-sized collectives.

Reduce-scatter and all-gather take a buffer of one equally long chunk per rank. Consecutive ranks
that own equally many rows of a parameter store them at the same offset of their chunks, so one
strided copy moves the rows of all these ranks, however many there are.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from hpc_dl.sync.zero.partition import ALIGNMENT, SMALL, RowShard

#: A parameter is sharded if its size times the world size reaches this number of elements.
_PADDED_ELEMENTS = 1 << 19
#: Parameters of fewer elements are never sharded.
_TINY = 1 << 12
#: Up to this size a collective is bound by latency, so padding is free.
LATENCY_BYTES = 1 << 20
#: Offsets are multiples of this many bytes, for vectorized kernels.
_OFFSET_ALIGNMENT = 16
#: Buckets are not made smaller than this to save memory.
_SMALLEST_BUCKET_BYTES = 8 << 20


def bucket_bytes(total: int, ranks: int, largest: int) -> int:
    """Return the size at which a bucket is closed, for ``total`` bytes of gradients or weights.

    Three buckets exist at a time, and they overshoot. With a small model they must shrink, or they
    would take more memory than the other ranks' gradients, which this rank no longer keeps.

    >>> [bucket_bytes(megabytes << 20, 2, 25 << 20) >> 20 for megabytes in (10, 96, 1000)]
    [8, 12, 25]
    """
    return min(largest, max(_SMALLEST_BUCKET_BYTES, (total - total // ranks) // 4))


def divide_evenly(
    shapes: Sequence[tuple[int, ...]], ranks: int, whole: Collection[int] = ()
) -> list[tuple[RowShard, ...]]:
    """Shard parameters by rows, as ``torch.chunk`` does: only the last shard may be shorter.

    The arguments and the result are those of ``hpc_dl.sync.zero.partition.divide``.

    >>> [rows.stop - rows.first for rows in divide_evenly([(10, 1 << 14)], 4)[0]]
    [3, 3, 3, 1]
    """
    smallest = max(_TINY, min(SMALL, _PADDED_ELEMENTS // ranks))
    loads, start = [0] * ranks, 0
    found: list[tuple[RowShard, ...]] = [()] * len(shapes)
    unsharded = []
    for number, shape in enumerate(shapes):
        size, length = math.prod(shape), shape[0] if shape else 1
        if number in whole or size < smallest or length == 1:
            unsharded.append((-size, number, length))
            continue
        width, step = size // length, -(-length // ranks)
        align = ALIGNMENT // math.gcd(ALIGNMENT, width)
        if step >= 8 * align:
            step = -(-step // align) * align
        firsts = range(0, length, step)
        # Parameters with fewer rows than ranks take turns, instead of all starting at rank 0.
        start = start if start + len(firsts) <= ranks else 0
        found[number] = tuple(
            RowShard(rank, first, min(first + step, length))
            for rank, first in enumerate(firsts, start)
        )
        start += len(firsts)
        for rows in found[number]:
            loads[rows.rank] += (rows.stop - rows.first) * width
    for negative_size, number, length in sorted(unsharded):
        if negative_size:
            rank = loads.index(min(loads))
            found[number] = (RowShard(rank, 0, length),)
            loads[rank] -= negative_size
    return found


class ShardBlock(NamedTuple):
    """Equally sized shards of one parameter on consecutive ranks."""

    parameter: torch.Tensor
    ranks: range
    first: int
    """The first row of the first rank."""
    rows: int
    """The number of rows per rank."""
    offset: int = 0
    """The position in each rank's chunk, in elements."""

    @property
    def width(self) -> int:
        """The number of elements in a row."""
        return math.prod(self.parameter.shape[1:])

    def of(self, x: torch.Tensor) -> torch.Tensor:
        """View these rows of a parameter-shaped tensor; several ranks add a leading dimension."""
        count, shape = len(self.ranks), x.shape
        if shape and count * self.rows < shape[0]:
            x = x[self.first : self.first + count * self.rows]
        return x if count == 1 else x.view(count, self.rows, *shape[1:])

    @property
    def is_whole(self) -> bool:
        """Whether one rank has the entire parameter, so that ``of`` returns its argument."""
        return not self.parameter.ndim or self.rows == len(self.parameter)

    def within(self, flat: torch.Tensor, chunk: int) -> torch.Tensor:
        """View the position of ``of(x)`` in a buffer that has ``chunk`` elements per rank."""
        shape, strides, start = self.geometry(chunk)
        return flat.as_strided(shape, strides, flat.storage_offset() + start)

    def geometry(self, chunk: int) -> tuple[tuple[int, ...], tuple[int, ...], int]:
        """Return the shape, the strides and the offset of the view that ``within`` returns."""
        p = self.parameter
        # Shards keep the memory format of the parameter, such as channels-last.
        shape = (self.rows, *p.shape[1:]) if p.ndim else ()
        strides = (self.width, *p.stride()[1:]) if p.ndim else ()
        if len(self.ranks) > 1:
            shape, strides = (len(self.ranks), *shape), (chunk, *strides)
        return shape, strides, self.ranks.start * chunk + self.offset

    def only(self, rank: int) -> "ShardBlock":
        """Return the shard of one of these ranks."""
        first = self.first + (rank - self.ranks.start) * self.rows
        return self._replace(ranks=range(rank, rank + 1), first=first)


class ChunkLayout:
    """The layout of all ranks' shards of some parameters, in a buffer of one chunk per rank."""

    def __init__(
        self, rows: Mapping[torch.Tensor, Sequence[RowShard]], ranks: int, dtype: torch.dtype
    ) -> None:
        """Plan the layout.

        Args:
            rows: The shards of each parameter. Dimension 0 must be outermost in its memory.
            ranks: The world size.
            dtype: The dtype of the buffer.
        """
        align, ends = max(1, _OFFSET_ALIGNMENT // dtype.itemsize), [0] * ranks
        unplaced = [block for p, shards in rows.items() for block in _blocks(p, shards)]
        self.blocks: list[ShardBlock] = []
        for block in sorted(unplaced, key=lambda block: -len(block.ranks)):
            span = slice(block.ranks.start, block.ranks.stop)
            offset, size = max(ends[span]), block.rows * block.width
            ends[span] = [offset + -(-size // align) * align] * len(block.ranks)
            self.blocks.append(block._replace(offset=offset))
        self.chunk = max(ends)
        """The number of elements per rank, including padding."""
        self.numel = self.chunk * ranks
        unpadded = sum(p.numel() for p in rows)
        self.is_wasteful = self.numel > max(2 * unpadded, LATENCY_BYTES // dtype.itemsize)
        """Whether an all-reduce of the unpadded parameters sends fewer bytes.

        This happens if a few ranks own most of them: the optimizer needs full matrices, as Muon
        does, or there are many more ranks than rows.
        """

    def blocks_of(self, rank: int) -> list[ShardBlock]:
        """Return the shards of one rank."""
        return [block.only(rank) for block in self.blocks if rank in block.ranks]


def _blocks(p: torch.Tensor, shards: Sequence[RowShard]) -> Iterator[ShardBlock]:
    """Merge the shards of a parameter into as few blocks as possible."""
    block: ShardBlock | None = None
    for rank, first, stop in shards:
        if block is not None and (rank, stop - first) == (block.ranks.stop, block.rows):
            block = block._replace(ranks=range(block.ranks.start, rank + 1))
            continue
        if block is not None:
            yield block
        block = ShardBlock(p, range(rank, rank + 1), first, stop - first)
    if block is not None:
        yield block


def copy_all(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Copy tensors: the dense ones with one fused kernel, the strided ones with one kernel each."""
    dense_targets = []
    dense_sources = []
    for target, source in zip(targets, sources, strict=True):
        # A single pair with different strides would make torch copy the whole list one by one.
        if target.stride() == source.stride():
            dense_targets.append(target)
            dense_sources.append(source)
        else:
            target.copy_(source)
    if dense_targets:
        torch._foreach_copy_(dense_targets, dense_sources)


class DeviceGather:
    """All-gathers the shards of some weights with a single ``all_gather_into_tensor``."""

    def __init__(self, comm: Any, layout: ChunkLayout):
        """Prepare the views of the weights.

        Args:
            layout: Its parameters are views of the weights, with version counters of their own.
        """
        self._comm = comm
        self._layout = layout
        own = layout.blocks_of(comm.rank)
        self._sent = [block.of(block.parameter) for block in own]
        self._sent_to = [block.geometry(layout.chunk) for block in own]
        self._received = [block.of(block.parameter) for block in layout.blocks]
        self._received_from = [block.geometry(layout.chunk) for block in layout.blocks]

    def __call__(self) -> None:
        """Overwrite the shards of the other ranks. Collective: every rank must call it."""
        chunk = self._layout.chunk
        rank = self._comm.rank
        flat = self._received[0].new_empty(self._layout.numel)
        copy_all([flat.as_strided(*place) for place in self._sent_to], self._sent)
        self._comm.allgather_into(flat, flat[rank * chunk : (rank + 1) * chunk])
        copy_all(self._received, [flat.as_strided(*place) for place in self._received_from])
