"""Reduce-scatter buckets of gradients through a few buffers that are used in turn."""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
import torch

from hpc_dl.comm import Op
from hpc_dl.comm.sharded_buffers import Buffer, Shards
from hpc_dl.core.arrays import host_view, is_device_tensor
from hpc_dl.sync.reducers import BUCKET_BYTES
from hpc_dl.torch.sync.bucket_layout import as_tensor
from hpc_dl.torch.zero.buckets import Bucket, plan_buckets
from hpc_dl.torch.zero.parameters import ShardedParameters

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
