"""The layout of parameters in fusion buckets.

Gradients are reduced in buckets: few large transfers instead of many small ones
(Li et al., "PyTorch Distributed", VLDB 2020, section 3.2.3).
"""

from collections.abc import Hashable, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

import numpy as np

#: Alignment of offsets in bytes: one cache line, which also suits every dtype.
ALIGNMENT = 64


class Parameter(NamedTuple):
    """A parameter's name and shape, and the dtype in which its gradient is sent."""

    name: str
    shape: tuple[int, ...]
    dtype: np.dtype[np.generic]

    @property
    def size(self) -> int:
        """The number of elements."""
        return int(np.prod(self.shape, dtype=np.int64))

    @property
    def nbytes(self) -> int:
        """The number of bytes on the wire."""
        return self.size * self.dtype.itemsize


class Bucket(NamedTuple):
    """Parameters of one dtype that are reduced together. Offsets are in elements."""

    dtype: np.dtype[np.generic]
    parameters: tuple[Parameter, ...]
    offsets: tuple[int, ...]
    size: int

    @property
    def nbytes(self) -> int:
        """The size of the bucket in bytes, including padding."""
        return self.size * self.dtype.itemsize


class BucketLayout(NamedTuple):
    """The fusion buckets of a model, in the order in which they are reduced."""

    buckets: tuple[Bucket, ...]

    @property
    def nbytes(self) -> int:
        """The total size of all buckets in bytes."""
        return sum(bucket.nbytes for bucket in self.buckets)

    def place(self) -> dict[str, tuple[int, int]]:
        """Map each name to (bucket number, offset in elements)."""
        return {
            parameter.name: (number, offset)
            for number, bucket in enumerate(self.buckets)
            for parameter, offset in zip(bucket.parameters, bucket.offsets, strict=True)
        }


def _bucket(parameters: Sequence[Parameter]) -> Bucket:
    dtype = parameters[0].dtype
    step = ALIGNMENT // dtype.itemsize
    offsets = []
    end = 0
    for parameter in parameters:
        offsets.append(end)
        end += -(-parameter.size // step) * step
    return Bucket(dtype, tuple(parameters), tuple(offsets), end)


def plan(
    parameters: Sequence[Parameter],
    capacity: int,
    groups: Sequence[Sequence[str]] = (),
    kinds: Mapping[str, Hashable] = MappingProxyType({}),
    overfill: bool = False,
    counted: Mapping[str, int] = MappingProxyType({}),
) -> BucketLayout:
    """Assign parameters to fusion buckets.

    Args:
        parameters: The parameters, in the order in which their gradients become ready.
        capacity: Bucket size in bytes. A larger parameter gets its own bucket.
        groups: Sets of names that each get a bucket of their own, or one per dtype.
        kinds: Maps names to a key. The parameters of a bucket have the same key and dtype.
        overfill: Close a bucket once it has reached ``capacity``, as DDP does, rather than before
            it would exceed it. A bias between two large matrices then gets no bucket of its own.
        counted: Maps names to the bytes that count towards ``capacity``, if not the parameter's.

    Returns:
        The buckets in the order in which they become ready, which their last parameters determine.
    """
    group_of = {name: number for number, group in enumerate(groups) for name in group}
    open_buckets: dict[Hashable, list[int]] = {}
    sizes: dict[Hashable, int] = {}
    closed: list[list[int]] = []
    for index, parameter in enumerate(parameters):
        group = group_of.get(parameter.name)
        key = (parameter.dtype.str, parameter.dtype.name, group, kinds.get(parameter.name))
        members = open_buckets.setdefault(key, [])
        filled = sizes.get(key, 0)
        nbytes = counted.get(parameter.name, parameter.nbytes)
        is_full = filled >= capacity if overfill else filled + nbytes > capacity
        if members and group is None and is_full:
            closed.append(members)
            members = []
            filled = 0
            open_buckets[key] = members
        members.append(index)
        sizes[key] = filled + nbytes
    closed.extend(open_buckets.values())
    closed.sort(key=lambda members: members[-1])
    return BucketLayout(tuple(_bucket([parameters[i] for i in members]) for members in closed))
