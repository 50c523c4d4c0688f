"""The layout of parameters in fusion buckets.

Gradients are reduced in buckets: few large transfers instead of many small ones
(Li et al., "PyTorch Distributed", VLDB 2020, section 3.2.3).
"""

from collections.abc import Hashable, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

import numpy as np

#: Bytes to which offsets are aligned: one cache line, and any number type.
ALIGNMENT = 64


class Parameter(NamedTuple):
    """A parameter's name and shape, and the type in which its gradient is sent."""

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
    """Parameters of one type that are reduced together; offsets are in elements."""

    dtype: np.dtype[np.generic]
    parameters: tuple[Parameter, ...]
    offsets: tuple[int, ...]
    size: int

    @property
    def nbytes(self) -> int:
        """The bytes of the bucket, padding included."""
        return self.size * self.dtype.itemsize


class BucketLayout(NamedTuple):
    """All buckets, in the order in which they are reduced."""

    buckets: tuple[Bucket, ...]

    @property
    def nbytes(self) -> int:
        """The bytes of all buckets."""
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
    offsets, end = [], 0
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
) -> BucketLayout:
    """Divide parameters into buckets.

    Args:
        parameters: in the order in which their gradients become ready.
        capacity: bytes after which a bucket is closed; a larger parameter has its own.
        groups: names that must share a bucket, with no others; a group with several types
            becomes one bucket for each type.
        kinds: by name, a value that all parameters of a bucket must have in common, beside
            their type.
        overfill: close a bucket once it has reached ``capacity``, as DDP does, rather than before
            it would exceed it. A bias between two large matrices then gets no bucket of its own.

    Returns:
        Buckets of one type each, in the order of the last parameter of each bucket, which is that
        in which they become ready.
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
        is_full = filled >= capacity if overfill else filled + parameter.nbytes > capacity
        if members and group is None and is_full:
            closed.append(members)
            members, filled = [], 0
            open_buckets[key] = members
        members.append(index)
        sizes[key] = filled + parameter.nbytes
    closed.extend(open_buckets.values())
    closed.sort(key=lambda members: members[-1])
    return BucketLayout(tuple(_bucket([parameters[i] for i in members]) for members in closed))
