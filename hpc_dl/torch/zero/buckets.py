"""Plan the buckets in which gradients are reduced to the ranks that need them."""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple, Protocol

import torch

from hpc_dl.sync.zero.partition import RowShard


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
