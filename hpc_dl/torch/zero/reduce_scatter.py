"""Reduce-scatter the gradient buckets of a sharded optimizer.

``ShardedReduction`` schedules the buckets, and one of three exchanges moves their data:

* ``DeviceExchange`` calls the native reduce-scatter of NCCL or another device backend.
* ``InPlaceExchange`` accumulates in shared memory, if all ranks are on one CPU node.
* ``BufferedExchange`` serves all other cases, with the ``BufferRing`` that Keras also uses.
"""

import itertools
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol, cast

import numpy as np
import torch

from hpc_dl.comm import Op
from hpc_dl.comm.sharded_buffers import Buffer, HostShards
from hpc_dl.comm.streams import keep_alive
from hpc_dl.core.arrays import host_view, is_host_device
from hpc_dl.sync.chunks import filled
from hpc_dl.sync.reducer import BUCKET_BYTES, DEVICE_BUCKET_BYTES
from hpc_dl.sync.zero.partition import BUFFER_ALIGNMENT, RowShard
from hpc_dl.sync.zero.reduce_scatter import BufferRing, ScatterBucket
from hpc_dl.torch.sync.buckets import as_tensor
from hpc_dl.torch.zero.device_layout import ChunkLayout, ShardBlock, bucket_bytes, copy_all
from hpc_dl.torch.zero.parameters import ShardedParameters, take_rows

#: The number of buffers in the ring: one is filled while another is reduced, and a slower rank may
#: still be reading a third.
SLOTS = 3
#: On an accelerator, no other rank reads a buffer.
DEVICE_SLOTS = 2
#: The size at which ``InPlaceExchange`` closes a bucket. Smaller gradients share one agreement.
FULL_BYTES = 4 << 20
#: The size of its chunks, unless a row is longer. A chunk is scaled while it is in the cache.
CHUNK_BYTES = 1 << 19


class ScheduledBucket(NamedTuple):
    """The information about a bucket that ``ShardedReduction`` needs to schedule it."""

    parameters: tuple[torch.Tensor, ...]
    """The parameters whose gradients must be complete before the bucket is sent."""
    last: tuple[torch.Tensor, ...]
    """The parameters whose gradients no later bucket needs."""
    nbytes: int


class BucketExchange(Protocol):
    """Reduce-scatters buckets. All ranks must make the same calls in the same order."""

    @property
    def in_background(self) -> bool:
        """Whether a bucket may be loaded while earlier ones are being reduced."""

    @property
    def buffer_bytes(self) -> int:
        """The size of the staging buffers."""

    def plan(self, sent: Mapping[torch.Tensor, torch.dtype]) -> Sequence[ScheduledBucket]:
        """Lay out the buckets, which the other methods identify by their index.

        Args:
            sent: The dtype in which each gradient is sent, in the order in which backward completes
                them.
        """

    def load(self, number: int, gradients: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Load the dense gradients of a bucket, keyed by parameter. Missing ones count as zeros."""

    def reduce(self, number: int, added: Collection[torch.Tensor]) -> None:
        """Reduce a loaded bucket, within a call that the ranks have agreed on.

        The results are complete only after the next collective.

        Args:
            added: The parameters whose results are accumulated instead of overwritten. It must be
                the same on all ranks.
        """


class DeviceBucket(NamedTuple):
    """The gradients of one collective on an accelerator, and their layout."""

    parameters: tuple[torch.Tensor, ...]
    dtype: torch.dtype
    """The dtype in which the gradients are sent."""
    layout: ChunkLayout
    is_scattered: bool
    """False if the bucket has no padding and is all-reduced; see ``ChunkLayout.is_wasteful``."""

    @property
    def nbytes(self) -> int:
        """The size of the buffer, including padding."""
        return self.layout.numel * self.dtype.itemsize


class _Buffers(NamedTuple):
    """The buffer of a ``DeviceBucket``, and the views into it."""

    flat: torch.Tensor
    wholes: dict[int, torch.Tensor]
    """The views in ``flat`` of the parameters that one rank owns, by their ID."""
    places: list[tuple[ShardBlock, torch.Tensor]]
    """The other blocks of the layout, and their views in ``flat``."""
    total: torch.Tensor
    """The part of ``flat`` that receives the result of the collective."""
    own: list[torch.Tensor]
    """The parameters of which this rank has a shard."""
    sums: list[torch.Tensor]
    """The views of these shards in ``total``."""
    results: list[torch.Tensor]
    """The gradients of these shards, which the optimizer reads."""
    are_alike: bool
    """Whether ``results`` and ``sums`` have the same strides, so that one kernel copies all."""


def can_scatter_on_device(
    sharded: ShardedParameters, sent: Mapping[torch.Tensor, torch.dtype]
) -> bool:
    """Return whether all gradients are on one accelerator that has a native reduce-scatter."""
    devices = {p.device for p in sent}
    is_native = getattr(sharded.group.comm, "gathers_device_tensors", False)
    return is_native and len(devices) == 1 and not is_host_device(devices.pop())


class DeviceExchange:
    """Reduce-scatters on an accelerator, without involving the host.

    Requires ``can_scatter_on_device``.
    """

    in_background = True

    def __init__(self, sharded: ShardedParameters, before: float, after: float):
        """Create an exchange without buffers.

        Args:
            before: A factor on the gradients of each rank.
            after: A factor on their sum.
        """
        self._sharded = sharded
        self._before = before
        self._after = after
        self._comm: Any = sharded.group.comm
        self._buckets: list[DeviceBucket] = []
        self._buffers: list[_Buffers] = []
        self.buffer_bytes = 0

    def plan(self, sent: Mapping[torch.Tensor, torch.dtype]) -> Sequence[ScheduledBucket]:
        """Lay out the buckets; see ``BucketExchange``."""
        self._buffers = []  # Free the old slots before allocating new ones.
        limit = bucket_bytes(sum(p.nbytes for p in sent), self._comm.size, DEVICE_BUCKET_BYTES)
        self._buckets = [self._lay_out(members, sent[members[0]]) for members in _fill(sent, limit)]
        sizes = [
            max(bucket.nbytes for bucket in self._buckets[slot::DEVICE_SLOTS])
            for slot in range(min(DEVICE_SLOTS, len(self._buckets)))
        ]
        device = next(iter(sent)).device
        slots = [torch.zeros(nbytes, dtype=torch.uint8, device=device) for nbytes in sizes]
        self._buffers = [
            self._place(b, slots[n % DEVICE_SLOTS]) for n, b in enumerate(self._buckets)
        ]
        self.buffer_bytes = sum(sizes)
        return [ScheduledBucket(b.parameters, b.parameters, b.nbytes) for b in self._buckets]

    def _lay_out(self, parameters: Sequence[torch.Tensor], dtype: torch.dtype) -> DeviceBucket:
        layout = ChunkLayout({p: self._sharded.rows[p] for p in parameters}, self._comm.size, dtype)
        if not layout.is_wasteful:
            return DeviceBucket(tuple(parameters), dtype, layout, is_scattered=True)
        whole = {p: [RowShard(0, 0, len(p) if p.ndim else 1)] for p in parameters}
        layout = ChunkLayout(whole, 1, dtype)
        return DeviceBucket(tuple(parameters), dtype, layout, is_scattered=False)

    def _place(self, bucket: DeviceBucket, slot: torch.Tensor) -> _Buffers:
        layout = bucket.layout
        pieces = self._sharded.pieces
        flat = slot[: bucket.nbytes].view(bucket.dtype)
        wholes = {}
        places = []
        for block in layout.blocks:
            view = block.within(flat, layout.chunk)
            if block.is_whole and view.stride() == block.parameter.stride():
                wholes[id(block.parameter)] = view
            else:
                places.append((block, view))
        if bucket.is_scattered:  # in place, which NCCL allows for this rank's own chunk
            total = flat.narrow(0, self._comm.rank * layout.chunk, layout.chunk)
            own = layout.blocks_of(self._comm.rank)
        else:
            total = flat
            own = [
                _narrow(block, pieces[block.parameter].rows)
                for block in layout.blocks
                if block.parameter in pieces
            ]
        results = [
            self._sharded.gradient_rows(b.parameter, slice(b.first, b.first + b.rows)) for b in own
        ]
        sums = [block.within(flat, layout.chunk) for block in own]
        fits = [x.stride() for x in results] == [x.stride() for x in sums]
        owned = [block.parameter for block in own]
        return _Buffers(flat, wholes, places, total, owned, sums, results, fits)

    @torch.no_grad()
    def load(self, number: int, gradients: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Copy gradients into the buffer of a bucket; see ``BucketExchange``."""
        bucket, buffers = self._buckets[number], self._buffers[number]
        if len(gradients) < len(bucket.parameters):
            buffers.flat.zero_()
        by_id = dict(zip(map(id, gradients), gradients.values(), strict=True))
        # Autograd gives a gradient the strides of its parameter, so one kernel copies these.
        if keys := [key for key in buffers.wholes if key in by_id]:
            torch._foreach_copy_([buffers.wholes[k] for k in keys], [by_id[k] for k in keys])
        targets = []
        sources = []
        for block, view in buffers.places:
            if (gradient := by_id.get(id(block.parameter))) is not None:
                targets.append(view)
                sources.append(block.of(gradient))
        copy_all(targets, sources)
        if self._before != 1.0:
            buffers.flat.mul_(self._before)

    @torch.no_grad()
    def reduce(self, number: int, added: Collection[torch.Tensor]) -> None:
        """Reduce a bucket, and keep this rank's shards; see ``BucketExchange``."""
        bucket, buffers = self._buckets[number], self._buffers[number]
        # After an error in backward, nothing waits for the reduction.
        keep_alive(buffers.flat, *buffers.results)
        if bucket.is_scattered:
            self._comm.reduce_scatter_into(buffers.total, buffers.flat, Op.SUM, self._after)
        else:
            self._comm.allreduce(buffers.flat, Op.SUM, self._after)
        if not added:
            copy = torch._foreach_copy_ if buffers.own and buffers.are_alike else copy_all
            copy(buffers.results, buffers.sums)
            return
        for is_added in (False, True):
            shards = zip(buffers.own, buffers.results, buffers.sums, strict=True)
            pairs = [(result, values) for p, result, values in shards if (p in added) == is_added]
            if pairs:
                write = torch._foreach_add_ if is_added else copy_all
                write([result for result, _ in pairs], [values for _, values in pairs])


def _fill(sent: Mapping[torch.Tensor, torch.dtype], limit: int) -> Iterator[list[torch.Tensor]]:
    """Yield the parameters of each bucket. As in DDP, a bucket is closed once it is full."""
    filling: dict[tuple[torch.dtype, torch.dtype], tuple[list[torch.Tensor], int]] = {}
    for p, dtype in sent.items():
        members, nbytes = filling.pop((p.dtype, dtype), ([], 0))
        members.append(p)
        nbytes += p.nbytes  # A cast shrinks the buckets; merging them would lose overlap.
        if nbytes >= limit:
            yield members
        else:
            filling[p.dtype, dtype] = members, nbytes
    yield from (members for members, _ in filling.values())


def _narrow(whole: ShardBlock, rows: slice) -> ShardBlock:
    """Return some rows of a block that holds a full parameter."""
    offset = whole.offset + rows.start * whole.width
    return whole._replace(first=rows.start, rows=rows.stop - rows.start, offset=offset)


class GradientChunk(NamedTuple):
    """Some rows of a gradient, and their sum in the shared memory of the rank that owns them."""

    parameter: torch.Tensor
    rows: slice
    total: torch.Tensor


def can_add_in_place(sharded: ShardedParameters, sent: Mapping[torch.Tensor, torch.dtype]) -> bool:
    """Return whether all ranks share memory, and the gradients' dtypes suffice for the sums."""
    shards = list(sharded.weights.shards.values())
    return (
        len(shards) == 1
        and isinstance(shards[0], HostShards)
        and shards[0].is_one_node
        and all(p.dtype == t and t in (torch.float32, torch.float64) for p, t in sent.items())
    )


class InPlaceExchange:
    """Reduce-scatters within a node, without staging buffers. Requires ``can_add_in_place``.

    Each rank keeps its gradient shards in shared memory, and all ranks add their gradients there.
    They do so in rank order, which matches an all-reduce bitwise, and chunk by chunk, so that
    consecutive ranks form a pipeline.
    """

    # Otherwise backward would allocate the next gradient before this one is freed.
    in_background = False
    buffer_bytes = 0

    def __init__(self, sharded: ShardedParameters, before: float, after: float):
        """Create an exchange; ``plan`` allocates its memory.

        Args:
            before: A factor on the gradients of each rank.
            after: A factor on their sum.
        """
        self._sharded = sharded
        self._before = before
        self._after = after
        self._comm = sharded.group.comm
        self._shards = cast(HostShards, next(iter(sharded.weights.shards.values())))
        self._totals = sharded.shared_gradients  # Later exchanges reuse them.
        self._chunks: list[list[GradientChunk]] = []
        """The chunks of each bucket."""
        self._gradients: Mapping[torch.Tensor, torch.Tensor] = {}

    def plan(self, sent: Mapping[torch.Tensor, torch.dtype]) -> Sequence[ScheduledBucket]:
        """Lay out buckets without splitting parameters; see ``BucketExchange``."""
        rows = self._sharded.rows
        self._allocate([(p, s) for p in sent for s in rows[p] if (p, s.rank) not in self._totals])
        buckets = []
        self._chunks = []
        for parameters in map(tuple, filled(sent, lambda p: p.nbytes, FULL_BYTES)):
            shards = sorted(((p, s) for p in parameters for s in rows[p]), key=lambda x: x[1].rank)
            self._chunks.append([chunk for p, shard in shards for chunk in self._cut(p, shard)])
            buckets.append(
                ScheduledBucket(parameters, parameters, sum(p.nbytes for p in parameters))
            )
        return buckets

    def _allocate(self, shards: Sequence[tuple[torch.Tensor, RowShard]]) -> None:
        """Allocate gradient shards in the shared memory of the ranks that own them."""
        if not shards:
            return
        ends, places = [0] * self._comm.size, []
        for p, (rank, first, stop) in shards:
            weights = take_rows(p.detach(), slice(first, stop))
            places.append((p, rank, slice(ends[rank], ends[rank] + weights.nbytes), weights.shape))
            ends[rank] += math.ceil(weights.nbytes / BUFFER_ALIGNMENT) * BUFFER_ALIGNMENT
        buffer = self._comm.run(partial(self._shards.allocate, max(ends), ends[self._comm.rank]))
        for p, rank, place, shape in places:
            flat = as_tensor(buffer.views[rank][place]).view(p.dtype)
            # Fused optimizers need gradients with the strides of the weights.
            total = self._totals[p, rank] = flat.as_strided(shape, p.stride())
            if rank == self._comm.rank:
                self._sharded.move_gradient(p, total)

    def _cut(self, p: torch.Tensor, shard: RowShard) -> Iterator[GradientChunk]:
        first, stop, total = shard.first, shard.stop, self._totals[p, shard.rank]
        step = max(1, CHUNK_BYTES * (stop - first) // total.nbytes)
        for begin in range(first, stop, step):
            end = min(begin + step, stop)
            yield GradientChunk(
                p, slice(begin, end), take_rows(total, slice(begin - first, end - first))
            )

    def load(self, number: int, gradients: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Keep gradients until they are added; see ``BucketExchange``."""
        self._gradients = gradients

    def reduce(self, number: int, added: Collection[torch.Tensor]) -> None:
        """Add this rank's gradients; see ``BucketExchange``."""
        chunks, gradients, self._gradients = self._chunks[number], self._gradients, {}
        add = partial(self._add, chunks, gradients, added)
        self._sharded.group.watch("reduce_scatter", chunks[0].parameter, add)

    @torch.no_grad()
    def _add(
        self,
        chunks: Sequence[GradientChunk],
        gradients: Mapping[torch.Tensor, torch.Tensor],
        added: Collection[torch.Tensor],
    ) -> None:
        is_first, is_last = self._comm.rank == 0, self._comm.rank == self._comm.size - 1
        for p, rows, total in self._shards.in_rank_order(chunks):
            gradient = gradients.get(p)
            own = None if gradient is None else take_rows(gradient, rows)
            if p in added:
                if own is not None:
                    total.add_(own, alpha=self._before * self._after)
                continue
            if own is not None and self._before != 1.0:
                own = own * self._before
            if is_first:
                if own is None:
                    total.zero_()
                else:
                    total.copy_(own)
            elif own is not None:
                total.add_(own)
            if is_last and self._after != 1.0:
                total.mul_(self._after)


class PlacedBucket(NamedTuple):
    """A bucket of ``BufferedExchange``, and the memory that it uses."""

    layout: ScatterBucket[torch.Tensor]
    ring: BufferRing
    buffer: Buffer
    views: list[torch.Tensor]
    """The view of each slice in the buffer."""
    results: list[torch.Tensor]
    """The gradient shards that receive this rank's slices."""
    outs: list[Any]
    """Flat views of ``results``; empty unless they are contiguous and of the bucket's dtype."""


class BufferedExchange:
    """Reduce-scatters through a ``BufferRing`` per device, for any dtypes and number of nodes."""

    in_background = True

    def __init__(self, sharded: ShardedParameters, before: float, after: float):
        """Create an exchange; ``plan`` allocates its buffers.

        Args:
            before: A factor on the gradients of each rank.
            after: A factor on their sum.
        """
        self._sharded = sharded
        self._before = before
        self._after = after
        self._comm = sharded.group.comm
        self._rings: dict[torch.device, BufferRing] = {}
        self._placed: list[PlacedBucket] = []

    @property
    def buffer_bytes(self) -> int:
        """The size of the staging buffers."""
        return sum(ring.nbytes for ring in self._rings.values())

    def plan(self, sent: Mapping[torch.Tensor, torch.dtype]) -> Sequence[ScheduledBucket]:
        """Lay out buckets; see ``BucketExchange``."""
        planned: list[tuple[ScatterBucket[torch.Tensor], torch.device, torch.dtype]] = []
        for parameters, count in _runs(sent):
            device, sizes = parameters[0].device, {p: p.numel() for p in parameters}
            if device not in self._rings:
                shards = self._sharded.weights.shards[device]
                self._rings[device] = BufferRing(self._comm, shards, SLOTS)
            layouts = self._rings[device].plan(sizes, self._sharded.rows, count)
            planned += [(layout, device, sent[parameters[0]]) for layout in layouts]
        for device in dict.fromkeys(p.device for p in sent):
            nbytes = max(x.size * dtype.itemsize for x, where, dtype in planned if where == device)
            self._comm.run(partial(self._rings[device].reserve, nbytes))
        # Each ring counts its own turns. A device collective does not block the host, so it is no
        # proof that the other ranks have finished reading a buffer in shared memory.
        turns = {device: itertools.count() for device in self._rings}
        self._placed = [
            self._place(next(turns[device]), layout, device, dtype)
            for layout, device, dtype in planned
        ]
        last = {part.key: n for n, (layout, _, _) in enumerate(planned) for part in layout.slices}
        buckets = []
        for number, (layout, _, dtype) in enumerate(planned):
            members = tuple(dict.fromkeys(part.key for part in layout.slices))
            ending = tuple(p for p in members if last[p] == number)
            buckets.append(ScheduledBucket(members, ending, layout.size * dtype.itemsize))
        return buckets

    def _place(
        self,
        turn: int,
        layout: ScatterBucket[torch.Tensor],
        device: torch.device,
        dtype: torch.dtype,
    ) -> PlacedBucket:
        ring, on_host = self._rings[device], is_host_device(device)
        kind = host_view(torch.empty(0, dtype=dtype, device=device)).dtype if on_host else dtype
        buffer = ring.buffer(turn, layout, kind)
        flat = as_tensor(buffer.own)
        views = [
            part.within(flat).view(take_rows(part.key.detach(), part.rows).shape)
            for part in layout.slices
        ]
        results = [self._sharded.gradient_rows(part.key, part.rows) for part in layout.own]
        direct = all(x.is_contiguous() and x.dtype is dtype for x in results)
        flats = [x.view(-1) for x in results] if direct else []
        outs = [host_view(x) if on_host else x for x in flats]
        return PlacedBucket(layout, ring, buffer, views, results, outs)

    @torch.no_grad()
    def load(self, number: int, gradients: Mapping[torch.Tensor, torch.Tensor]) -> None:
        """Copy gradients into the buffer of a bucket; see ``BucketExchange``."""
        placed, views, rows = self._placed[number], [], []
        for part, view in zip(placed.layout.slices, placed.views, strict=True):
            if (gradient := gradients.get(part.key)) is None:
                view.zero_()
            else:
                views.append(view)
                rows.append(take_rows(gradient, part.rows))
        if views:
            torch._foreach_copy_(views, rows)
            if self._before != 1.0:
                torch._foreach_mul_(views, self._before)

    def reduce(self, number: int, added: Collection[torch.Tensor]) -> None:
        """Reduce a bucket, and keep this rank's shards; see ``BucketExchange``."""
        layout, ring, buffer, _, results, outs = self._placed[number]
        adds = [part.key in added for part in layout.own]
        if outs and not any(adds):
            ring.reduce(buffer, layout, outs, self._after)
            return
        # The sum must be converted, or accumulated, so it passes through temporary memory.
        sizes = [part.size for part in layout.own]
        empty_like: Any = np.empty_like if isinstance(buffer.own, np.ndarray) else torch.empty_like
        out = empty_like(buffer.own[: sum(sizes)])
        ring.reduce(buffer, layout, [out], self._after)
        for result, part, is_added in zip(results, as_tensor(out).split(sizes), adds, strict=True):
            if is_added:
                result.add_(part.view(result.shape))
            else:
                result.copy_(part.view(result.shape))


def _runs(sent: Mapping[torch.Tensor, torch.dtype]) -> Iterator[tuple[list[torch.Tensor], int]]:
    """Yield consecutive parameters that share buckets, and the number of these buckets.

    Only a run that starts with a parameter larger than a bucket has more than one.
    """
    for (_, dtype), parameters in itertools.groupby(sent, lambda p: (p.device, sent[p])):
        run, free, count = list[torch.Tensor](), 0, 0
        for p in parameters:
            nbytes = p.numel() * dtype.itemsize
            if nbytes > free:
                if run:
                    yield run, count
                run, count = [], math.ceil(nbytes / BUCKET_BYTES)
                free = count * BUCKET_BYTES
            run.append(p)
            free -= nbytes
        yield run, count
