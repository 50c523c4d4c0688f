"""Reduce-scatter gradients inside a node, without buffers.

The rows of the gradients that each rank keeps lie in shared memory, and all ranks add theirs to
them there. They do so in their order, which gives the bits of an all-reduce, and chunk by chunk, so
that a rank works on one chunk while the next rank works on the one before.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple, cast

import torch

from hpc_dl.comm.sharded_buffers import HostShards
from hpc_dl.sync.chunks import filled
from hpc_dl.sync.zero.partition import BUFFER_ALIGNMENT, RowShard
from hpc_dl.torch.sync.bucket_layout import as_tensor
from hpc_dl.torch.zero.buckets import Bucket, Segment, plan_buckets
from hpc_dl.torch.zero.parameters import ShardedParameters, take_rows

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
