"""The bucket planner of ``hpc_dl.torch.sharding.buckets``, for programs written for that module.

Nothing in this package uses it. Sharded optimizers plan their buckets with ``BufferRing``.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

import torch

from hpc_dl.sync.zero.partition import RowShard
from hpc_dl.torch.zero.parameters import take_rows


class ParameterRows(NamedTuple):
    """Consecutive rows of a parameter that are in one bucket and belong to one rank."""

    parameter: torch.Tensor
    rows: RowShard

    @property
    def size(self) -> int:
        """The number of elements."""
        return self.of(self.parameter).numel()

    def of(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return these rows of a tensor that has the parameter's shape."""
        return take_rows(tensor, slice(self.rows.first, self.rows.stop))


class RankOrderedBucket(NamedTuple):
    """The gradients of one reduce-scatter, ordered by the rank that receives them."""

    segments: tuple[ParameterRows, ...]
    bounds: tuple[int, ...]
    """Rank r receives the elements ``bounds[r]:bounds[r + 1]``."""
    dtype: torch.dtype
    """The dtype in which the gradients are sent."""
    last: tuple[torch.Tensor, ...]
    """The parameters whose gradients no later bucket needs."""

    @property
    def nbytes(self) -> int:
        """The size of the bucket in bytes."""
        return self.bounds[-1] * self.dtype.itemsize


def plan_buckets(
    parameters: Sequence[torch.Tensor],
    rows: Mapping[torch.Tensor, Sequence[RowShard]],
    sent: Mapping[torch.Tensor, torch.dtype],
    ranks: int,
    capacity: int,
) -> list[RankOrderedBucket]:
    """Fill buckets in order, splitting a larger parameter so that all ranks get equal shares.

    Args:
        parameters: Non-empty parameters, in the order in which backward completes their gradients.
        rows: The shards of each parameter.
        sent: The dtype in which each gradient is sent.
        ranks: The world size.
        capacity: The maximum size of a bucket in bytes, unless a row is longer.
    """
    filled: list[tuple[list[ParameterRows], list[torch.Tensor]]] = []
    kind = None
    nbytes = 0
    for p in parameters:
        size = p.numel() * sent[p].itemsize
        count = math.ceil(size / capacity)
        shares = [share for n in range(count) if (share := _share(p, rows[p], n, count))]
        for number, share in enumerate(shares):
            if number or (p.device, sent[p]) != kind or nbytes + size > capacity:
                filled.append(([], []))
                nbytes = 0
            filled[-1][0].extend(share)
        filled[-1][1].append(p)
        kind, nbytes = (p.device, sent[p]), nbytes + size // len(shares)
    buckets = []
    for segments, last in filled:
        sizes = [0] * ranks
        for segment in segments:
            sizes[segment.rows.rank] += segment.size
        ordered = tuple(sorted(segments, key=lambda segment: segment.rows.rank))
        bounds, dtype = (0, *accumulate(sizes)), sent[segments[0].parameter]
        buckets.append(RankOrderedBucket(ordered, bounds, dtype, tuple(last)))
    return buckets


def _share(
    p: torch.Tensor, shards: Sequence[RowShard], number: int, count: int
) -> list[ParameterRows]:
    """Return one of ``count`` nearly equal shares of each shard, omitting empty ones."""
    found = []
    for rank, first, stop in shards:
        lo, hi = (first + (stop - first) * n // count for n in (number, number + 1))
        if lo < hi:
            found.append(ParameterRows(p, RowShard(rank, lo, hi)))
    return found
