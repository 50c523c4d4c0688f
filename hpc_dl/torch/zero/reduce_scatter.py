"""Reduce-scatter gradients inside a node, without buffers.

The rows of the gradients that each rank keeps lie in shared memory, and all ranks add theirs to
them there. They do so in their order, which gives the bits of an all-reduce, and chunk by chunk, so
that a rank works on one chunk while the next rank works on the one before.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple, Protocol, cast

import numpy as np
import torch

from hpc_dl.comm import Op
from hpc_dl.comm.sharded_buffers import Buffer, HostShards, Shards
from hpc_dl.core.arrays import host_view, is_device_tensor, is_host_device
from hpc_dl.sync.chunks import filled
from hpc_dl.sync.reducer_cache import BUCKET_BYTES, DEVICE_BUCKET_BYTES
from hpc_dl.sync.zero.partition import BUFFER_ALIGNMENT, RowShard
from hpc_dl.torch.sync.buckets import as_tensor
from hpc_dl.torch.zero.device_layout import Block, ChunkLayout, copy_all
from hpc_dl.torch.zero.parameters import ShardedParameters, take_rows


class Segment(NamedTuple):
    """RowShard of a parameter that are in one bucket, and belong to one rank."""

    parameter: torch.Tensor
    rows: RowShard

    @property
    def size(self) -> int:
        """The number of elements."""
        p = self.parameter
        return (self.rows.stop - self.rows.first) * (p.numel() // (p.shape[0] if p.ndim else 1))

    def of(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return these rows of a tensor of the parameter's shape."""
        return tensor[self.rows.first : self.rows.stop] if tensor.ndim else tensor


class Bucket(NamedTuple):
    """What is reduced in one go: gradients on one device, the parts of each rank together."""

    segments: tuple[Segment, ...]
    """Ordered by rank."""
    bounds: tuple[int, ...]
    """The elements of rank r are ``bounds[r]:bounds[r + 1]``."""
    dtype: torch.dtype
    """Of what is sent."""
    last: tuple[torch.Tensor, ...]
    """The parameters of which this bucket has the last rows."""
    parameters: tuple[torch.Tensor, ...]
    """The parameters of which it has any rows."""

    @property
    def nbytes(self) -> int:
        """The bytes that are reduced."""
        return self.bounds[-1] * self.dtype.itemsize


class PlannedBucket(Protocol):
    """What the reduction needs to know about a bucket to schedule it."""

    @property
    def parameters(self) -> tuple[torch.Tensor, ...]:
        """The parameters whose gradients must be complete before the bucket is sent."""

    @property
    def last(self) -> tuple[torch.Tensor, ...]:
        """The parameters whose gradients no later bucket needs."""

    @property
    def nbytes(self) -> int:
        """The number of bytes that are reduced."""


class BucketExchange(Protocol):
    """Gives each rank the sum of its rows; all ranks make the same calls in one order."""

    @property
    def in_background(self) -> bool:
        """Whether a bucket may be loaded while those before it are reduced."""

    @property
    def buffer_bytes(self) -> int:
        """The memory that gradients pass through."""

    def plan(self, sent: Mapping[torch.Tensor, torch.dtype]) -> Sequence[PlannedBucket]:
        """Lay out buckets, which the other calls name by their numbers.

        Args:
            sent: the type in which each gradient is sent, in the order in which they are complete.
        """

    def load(self, number: int, gradients: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Take the dense gradients of a bucket, by parameter; those that are missing are zero."""

    def reduce(self, number: int, added: Collection[torch.Tensor]) -> None:
        """Reduce a bucket that was loaded, in a call that all ranks have agreed on.

        The results are complete when all ranks have met after that.

        Args:
            added: parameters whose results are added to those before; the same on all ranks.
        """


def plan_buckets(
    parameters: Sequence[torch.Tensor],
    rows: Mapping[torch.Tensor, Sequence[RowShard]],
    sent: Mapping[torch.Tensor, torch.dtype],
    ranks: int,
    capacity: int,
) -> list[Bucket]:
    """Fill buckets in the order in which gradients become complete.

    A parameter that is larger than a bucket goes into several, of which each has a part for each
    rank: so all ranks reduce equally much at a time.

    Args:
        parameters: none is empty.
        rows: those that the ranks update.
        sent: the type in which each gradient is sent.
        capacity: the most bytes of a bucket, if a row is not longer.
    """
    buckets: list[Bucket] = []
    filled: list[Segment] = []
    complete: list[torch.Tensor] = []
    nbytes = 0

    def close() -> None:
        nonlocal nbytes
        if filled:
            segments = tuple(sorted(filled, key=lambda segment: segment.rows.rank))
            sizes = [0] * ranks
            for segment in segments:
                sizes[segment.rows.rank] += segment.size
            bounds = tuple(accumulate(sizes, initial=0))
            members = tuple(dict.fromkeys(segment.parameter for segment in segments))
            buckets.append(Bucket(segments, bounds, sent[members[0]], tuple(complete), members))
        filled.clear()
        complete.clear()
        nbytes = 0

    kind = None
    for p in parameters:
        size = p.numel() * sent[p].itemsize
        if (p.device, sent[p]) != kind or nbytes + size > capacity:
            close()
        kind = p.device, sent[p]
        pieces = list(_chunks(rows[p], math.ceil(size / capacity)))
        for number, chunk in enumerate(pieces):
            if number:
                close()
            filled.extend(Segment(p, part) for part in chunk)
        complete.append(p)
        nbytes += size // len(pieces)
    close()
    return buckets


def _chunks(rows: Sequence[RowShard], count: int) -> Iterator[list[RowShard]]:
    """Divide the rows of each rank into so many chunks; yield those of all ranks together."""
    for number in range(count):
        chunk = [
            RowShard(
                part.rank,
                part.first + (part.stop - part.first) * number // count,
                part.first + (part.stop - part.first) * (number + 1) // count,
            )
            for part in rows
        ]
        chunk = [part for part in chunk if part.stop > part.first]
        if chunk:
            yield chunk


#: Buffers that buckets use in turn: one is filled while another is reduced, and a third may still
#: be read by a slower rank.
SLOTS = 3


class PlacedBucket(NamedTuple):
    """A bucket, and the memory that it uses."""

    bucket: Bucket
    shards: Shards
    buffer: Buffer
    views: list[torch.Tensor]
    """The part of the buffer that each segment has."""
    results: list[torch.Tensor]
    """Where the segments of this rank belong."""
    outs: list[Any]
    """The same as flat buffers, if the results have the type and the order of the bucket."""


class BufferedExchange:
    """A ``BucketExchange`` for any devices, types and nodes."""

    in_background = True

    def __init__(self, sharded: ShardedParameters, before: float, after: float):
        """Begin without buffers.

        Args:
            before: a factor on the gradients of each rank.
            after: a factor on their sum.
        """
        self._sharded, self._before, self._after = sharded, before, after
        self._comm = sharded.group.comm
        self._slots: dict[torch.device, list[Buffer]] = {}
        self._placed: list[PlacedBucket] = []

    @property
    def buffer_bytes(self) -> int:
        """The memory that gradients pass through."""
        return sum(one.own.nbytes for slots in self._slots.values() for one in slots)

    def plan(self, sent: Mapping[torch.Tensor, torch.dtype]) -> Sequence[Bucket]:
        """Lay out buckets; see ``BucketExchange``."""
        buckets = plan_buckets([*sent], self._sharded.rows, sent, self._comm.size, BUCKET_BYTES)
        for device in dict.fromkeys(p.device for p in sent):
            here = [b for b in buckets if b.segments[0].parameter.device == device]
            self._allocate(device, max(bucket.nbytes for bucket in here))
        self._placed = [self._place(number, bucket) for number, bucket in enumerate(buckets)]
        return buckets

    def _allocate(self, device: torch.device, nbytes: int) -> None:
        slots = self._slots.get(device)
        if slots is None or slots[0].own.nbytes < nbytes:
            allocate = partial(self._shards(device).allocate, nbytes)
            self._slots[device] = [self._comm.run(allocate) for _ in range(SLOTS)]

    def _place(self, number: int, bucket: Bucket) -> PlacedBucket:
        device = bucket.segments[0].parameter.device
        buffer = _typed(self._slots[device][number % SLOTS], bucket.nbytes, bucket.dtype)
        parts = as_tensor(buffer.own).split([segment.size for segment in bucket.segments])
        views = [
            part.view(segment.of(segment.parameter.detach()).shape)
            for part, segment in zip(parts, bucket.segments, strict=True)
        ]
        results = [
            self._sharded.gradient_rows(segment.parameter, segment.rows)
            for segment in bucket.segments
            if segment.rows.rank == self._comm.rank
        ]
        direct = all(x.is_contiguous() and x.dtype is bucket.dtype for x in results)
        flats = [x.view(-1) for x in results] if direct else []
        outs = [x if is_device_tensor(x) else host_view(x) for x in flats]
        return PlacedBucket(bucket, self._shards(device), buffer, views, results, outs)

    def _shards(self, device: torch.device) -> Shards:
        return cast(Shards, self._sharded.weights.shards[device])

    @torch.no_grad()
    def load(self, number: int, gradients: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Copy gradients into the buffer of a bucket; see ``BucketExchange``."""
        placed, views, rows = self._placed[number], [], []
        for segment, view in zip(placed.bucket.segments, placed.views, strict=True):
            if (gradient := gradients.get(segment.parameter)) is None:
                view.zero_()
            else:
                views.append(view)
                rows.append(segment.of(gradient))
        if views:
            torch._foreach_copy_(views, rows)
            if self._before != 1.0:
                torch._foreach_mul_(views, self._before)

    def reduce(self, number: int, added: Collection[torch.Tensor]) -> None:
        """Combine the buffers of all ranks; see ``BucketExchange``."""
        placed, rank = self._placed[number], self._comm.rank
        adds = [s.parameter in added for s in placed.bucket.segments if s.rows.rank == rank]
        if placed.outs and not any(adds):
            self._reduce_into(placed, placed.outs)
            return
        # It has another type than its results, or is added to these.
        lo, hi = placed.bucket.bounds[rank : rank + 2]
        out = placed.buffer.own[lo:hi]
        out = out.clone() if isinstance(out, torch.Tensor) else out.copy()
        self._reduce_into(placed, [out])
        parts = as_tensor(out).split([result.numel() for result in placed.results])
        for result, part, is_added in zip(placed.results, parts, adds, strict=True):
            values = part.view(result.shape)
            if is_added:
                result.add_(values)
            else:
                result.copy_(values)

    def _reduce_into(self, placed: PlacedBucket, outs: Sequence[Any]) -> None:
        placed.shards.reduce_scatter(placed.buffer, placed.bucket.bounds, outs, Op.SUM, self._after)


def _typed(buffer: Buffer, nbytes: int, dtype: torch.dtype) -> Buffer:
    """View the front of a buffer of bytes as another type."""
    kind: Any = dtype
    if isinstance(buffer.own, np.ndarray):
        kind = host_view(torch.empty(0, dtype=dtype)).dtype
    views = [view[:nbytes].view(kind) for view in buffer.views]
    return Buffer(buffer.own[:nbytes].view(kind), views)


class DeviceBucket(NamedTuple):
    """The gradients of one collective."""

    parameters: tuple[torch.Tensor, ...]
    dtype: torch.dtype
    """The type in which they are sent."""
    layout: ChunkLayout
    is_scattered: bool
    """False if the bucket has no padding and is all-reduced; see ``ChunkLayout.is_wasteful``."""

    @property
    def last(self) -> tuple[torch.Tensor, ...]:
        """The parameters that no later bucket needs: all, since none is split over buckets."""
        return self.parameters

    @property
    def nbytes(self) -> int:
        """The size of the buffer, including padding."""
        return self.layout.numel * self.dtype.itemsize


class _Buffers(NamedTuple):
    """The memory that a bucket uses."""

    flat: torch.Tensor
    views: list[torch.Tensor]
    """The place of each block of the layout in ``flat``."""
    own: list[Block]
    """This rank's shards, with their offsets in the result of the collective."""
    results: list[torch.Tensor]
    """The gradients of these shards, which the optimizer reads."""


def can_scatter_on_device(
    sharded: ShardedParameters, sent: Mapping[torch.Tensor, torch.dtype]
) -> bool:
    """Return whether all gradients are on one accelerator that has a native reduce-scatter."""
    devices = {p.device for p in sent}
    is_native = getattr(sharded.group.comm, "gathers_device_tensors", False)
    return is_native and len(devices) == 1 and not is_host_device(devices.pop())


class DeviceExchange:
    """The ``BucketExchange`` to use if ``can_scatter_on_device`` is true."""

    in_background = True

    def __init__(self, sharded: ShardedParameters, before: float, after: float):
        """Create an exchange without buffers.

        Args:
            before: a factor on the gradients of each rank.
            after: a factor on their sum.
        """
        self._sharded, self._before, self._after = sharded, before, after
        self._comm: Any = sharded.group.comm
        self._buckets: list[DeviceBucket] = []
        self._buffers: list[_Buffers] = []
        self.buffer_bytes = 0

    def plan(self, sent: Mapping[torch.Tensor, torch.dtype]) -> Sequence[DeviceBucket]:
        """Lay out the buckets; see ``BucketExchange``."""
        self._buffers = []  # Free the old slots before allocating new ones.
        self._buckets = [self._lay_out(members, sent[members[0]]) for members in _fill(sent)]
        sizes = [
            max(bucket.nbytes for bucket in self._buckets[slot::SLOTS])
            for slot in range(min(SLOTS, len(self._buckets)))
        ]
        device = next(iter(sent)).device
        slots = [torch.zeros(nbytes, dtype=torch.uint8, device=device) for nbytes in sizes]
        self._buffers = [self._place(b, slots[n % SLOTS]) for n, b in enumerate(self._buckets)]
        self.buffer_bytes = sum(sizes)
        return self._buckets

    def _lay_out(self, parameters: Sequence[torch.Tensor], dtype: torch.dtype) -> DeviceBucket:
        layout = ChunkLayout({p: self._sharded.rows[p] for p in parameters}, self._comm.size, dtype)
        if not layout.is_wasteful:
            return DeviceBucket(tuple(parameters), dtype, layout, is_scattered=True)
        whole = {p: [RowShard(0, 0, len(p) if p.ndim else 1)] for p in parameters}
        layout = ChunkLayout(whole, 1, dtype)
        return DeviceBucket(tuple(parameters), dtype, layout, is_scattered=False)

    def _place(self, bucket: DeviceBucket, slot: torch.Tensor) -> _Buffers:
        layout, pieces = bucket.layout, self._sharded.pieces
        flat = slot[: bucket.nbytes].view(bucket.dtype)
        views = [block.within(flat, layout.chunk) for block in layout.blocks]
        if bucket.is_scattered:
            own = [block._replace(ranks=range(1)) for block in layout.blocks_of(self._comm.rank)]
        else:
            own = [
                _narrow(block, pieces[block.parameter].rows)
                for block in layout.blocks
                if block.parameter in pieces
            ]
        results = [
            self._sharded.gradient_rows(b.parameter, RowShard(0, b.first, b.first + b.rows))
            for b in own
        ]
        return _Buffers(flat, views, own, results)

    @torch.no_grad()
    def load(self, number: int, gradients: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Copy gradients into the buffer of a bucket; see ``BucketExchange``."""
        bucket, buffers = self._buckets[number], self._buffers[number]
        if len(gradients) < len(bucket.parameters):
            buffers.flat.zero_()
        targets, sources = [], []
        for block, view in zip(bucket.layout.blocks, buffers.views, strict=True):
            if (gradient := gradients.get(block.parameter)) is not None:
                targets.append(view)
                sources.append(block.of(gradient))
        copy_all(targets, sources)
        if self._before != 1.0:
            buffers.flat.mul_(self._before)

    @torch.no_grad()
    def reduce(self, number: int, added: Collection[torch.Tensor]) -> None:
        """Reduce a bucket, and keep this rank's shards; see ``BucketExchange``."""
        bucket, buffers = self._buckets[number], self._buffers[number]
        if bucket.is_scattered:
            total = buffers.flat.new_empty(bucket.layout.chunk)
            self._comm.reduce_scatter_into(total, buffers.flat, Op.SUM, self._after)
        else:
            total = buffers.flat
            self._comm.allreduce(total, Op.SUM, self._after)
        for is_added in (False, True):
            pairs = [
                (result, block.within(total, 0))
                for block, result in zip(buffers.own, buffers.results, strict=True)
                if (block.parameter in added) == is_added
            ]
            if pairs:
                write = torch._foreach_add_ if is_added else copy_all
                write([result for result, _ in pairs], [values for _, values in pairs])


def _fill(sent: Mapping[torch.Tensor, torch.dtype]) -> Iterator[list[torch.Tensor]]:
    """Yield the parameters of each bucket. As in DDP, a bucket is closed once it is full."""
    filling: dict[tuple[torch.dtype, torch.dtype], tuple[list[torch.Tensor], int]] = {}
    for p, dtype in sent.items():
        members, nbytes = filling.pop((p.dtype, dtype), ([], 0))
        members.append(p)
        nbytes += p.numel() * dtype.itemsize
        if nbytes >= DEVICE_BUCKET_BYTES:
            yield members
        else:
            filling[p.dtype, dtype] = members, nbytes
    yield from (members for members, _ in filling.values())


def _narrow(whole: Block, rows: slice) -> Block:
    """Return some rows of a block that holds a whole parameter."""
    offset = whole.offset + rows.start * whole.width
    return whole._replace(first=rows.start, rows=rows.stop - rows.start, offset=offset)


#: Bytes at which a bucket is closed: smaller gradients wait for others, to meet the ranks once.
FULL_BYTES = 4 << 20
#: Bytes of a chunk, if a row is not longer: it is scaled while it is in the cache.
CHUNK_BYTES = 1 << 19


class Chunk(NamedTuple):
    """RowShard of a gradient, and the memory of the rank that has them."""

    segment: Segment
    total: torch.Tensor


def can_add_in_place(sharded: ShardedParameters, sent: Mapping[torch.Tensor, torch.dtype]) -> bool:
    """Tell whether all ranks share memory, and sums need no wider type than the gradients have."""
    shards = list(sharded.weights.shards.values())
    return (
        len(shards) == 1
        and isinstance(shards[0], HostShards)
        and shards[0].is_one_node
        and all(p.dtype == t and t in (torch.float32, torch.float64) for p, t in sent.items())
    )


class InPlaceExchange:
    """A ``BucketExchange`` for which ``can_add_in_place`` holds."""

    # Else backward would compute the next gradient while this rank still has the last one.
    in_background = False
    buffer_bytes = 0

    def __init__(self, sharded: ShardedParameters, before: float, after: float):
        """Begin without memory.

        Args:
            before: a factor on the gradients of each rank.
            after: a factor on their sum.
        """
        self._sharded, self._before, self._after = sharded, before, after
        self._comm = sharded.group.comm
        self._shards = cast(HostShards, next(iter(sharded.weights.shards.values())))
        self._totals = sharded.shared_gradients  # which later exchanges use, too
        self._chunks: list[list[Chunk]] = []
        """Those of each bucket."""
        self._gradients: Mapping[torch.Tensor, torch.Tensor] = {}

    def plan(self, sent: Mapping[torch.Tensor, torch.dtype]) -> Sequence[Bucket]:
        """Lay out buckets of whole parameters; see ``BucketExchange``."""
        rows = self._sharded.rows
        segments = [Segment(p, part) for p in sent for part in rows[p]]
        self._allocate([s for s in segments if (s.parameter, s.rows.rank) not in self._totals])
        buckets = [
            bucket
            for parameters in filled(sent, lambda p: p.nbytes, FULL_BYTES)
            for bucket in plan_buckets(parameters, rows, sent, self._comm.size, 1 << 62)
        ]
        self._chunks = [
            [one for s in bucket.segments for one in self._cut(s)] for bucket in buckets
        ]
        return buckets

    def _allocate(self, segments: Sequence[Segment]) -> None:
        """Give rows of gradients a place in the shared memory of their ranks."""
        if not segments:
            return
        ends, places = [0] * self._comm.size, []
        for segment in segments:
            start, nbytes = ends[segment.rows.rank], segment.size * segment.parameter.itemsize
            places.append(slice(start, start + nbytes))
            ends[segment.rows.rank] += math.ceil(nbytes / BUFFER_ALIGNMENT) * BUFFER_ALIGNMENT
        buffer = self._comm.run(partial(self._shards.allocate, max(ends), ends[self._comm.rank]))
        for segment, place in zip(segments, places, strict=True):
            p, rank = segment.parameter, segment.rows.rank
            flat = as_tensor(buffer.views[rank][place]).view(p.dtype)
            # Fused optimizers need gradients in the order of the weights.
            total = flat.as_strided(segment.of(p.detach()).shape, p.stride())
            self._totals[p, rank] = total
            if rank == self._comm.rank:
                self._sharded.move_gradient(p, total)

    def _cut(self, segment: Segment) -> Iterator[Chunk]:
        p, (rank, first, stop) = segment
        step = max(1, CHUNK_BYTES * (stop - first) // (segment.size * p.itemsize))
        for begin in range(first, stop, step):
            end = min(begin + step, stop)
            total = take_rows(self._totals[p, rank], slice(begin - first, end - first))
            yield Chunk(Segment(p, RowShard(rank, begin, end)), total)

    def load(self, number: int, gradients: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Keep gradients until they are added; see ``BucketExchange``."""
        self._gradients = gradients

    def reduce(self, number: int, added: Collection[torch.Tensor]) -> None:
        """Add this rank's gradients; see ``BucketExchange``."""
        chunks, gradients, self._gradients = self._chunks[number], self._gradients, {}
        add = partial(self._add, chunks, gradients, added)
        self._sharded.group.watch("reduce_scatter", chunks[0].segment.parameter, add)

    @torch.no_grad()
    def _add(
        self,
        chunks: Sequence[Chunk],
        gradients: Mapping[torch.Tensor, torch.Tensor],
        added: Collection[torch.Tensor],
    ) -> None:
        is_first, is_last = self._comm.rank == 0, self._comm.rank == self._comm.size - 1
        for segment, total in self._shards.in_rank_order(chunks):
            gradient = gradients.get(segment.parameter)
            own = None if gradient is None else segment.of(gradient)
            if segment.parameter in added:
                if own is not None:
                    total.add_(own, alpha=self._before * self._after)
                continue
            if own is not None and self._before != 1.0:
                own = own * self._before
            if is_first and own is None:
                total.zero_()
            elif own is not None:
                (total.copy_ if is_first else total.add_)(own)
            if is_last and self._after != 1.0:
                total.mul_(self._after)
