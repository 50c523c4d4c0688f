"""Reduce-scatter buckets of gradients on an accelerator, without involving the host."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from hpc_dl.comm import Op
from hpc_dl.core.arrays import is_host_device
from hpc_dl.sync.reducers import DEVICE_BUCKET_BYTES
from hpc_dl.sync.zero.partition import RowShard
from hpc_dl.torch.zero.buffered import SLOTS
from hpc_dl.torch.zero.device_layout import Block, ChunkLayout, copy_all
from hpc_dl.torch.zero.parameters import ShardedParameters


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
