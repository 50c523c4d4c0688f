"""Shards of a distributed tensor, and partial reads of checkpointed tensors."""

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol, overload, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from hpc_dl.core.arrays.convert import Array, ArrayOrTensor, ArrayOrTensorT

#: In pipeline parallelism, the attribute that holds a parameter's name in the full model.
NAME_IN_MODEL = "_hpc_dl_name_in_model"


class TensorShard(NamedTuple):
    """One rank's shard of a tensor: a rectangular block of its elements."""

    values: Any
    """The shard, as an array or tensor with as many dimensions as the full tensor."""
    offsets: tuple[int, ...]
    """Start of the shard in each dimension of the full tensor."""
    shape: tuple[int, ...]
    """Shape of the full tensor."""


@runtime_checkable
class StoredTensor(Protocol):
    """A lazily loaded tensor in a checkpoint, from which a rank reads only the block it needs."""

    shape: tuple[int, ...]
    """Shape of the full tensor."""
    dtype: np.dtype[Any]

    def read(
        self, offsets: Sequence[int] | None = None, shape: Sequence[int] | None = None
    ) -> NDArray[Any]:
        """Read the block at ``offsets`` into a new array; by default the full tensor."""


@overload
def read_box(tensor: StoredTensor, offsets: Sequence[int], shape: Sequence[int]) -> Array: ...
@overload
def read_box(
    tensor: ArrayOrTensorT, offsets: Sequence[int], shape: Sequence[int]
) -> ArrayOrTensorT: ...
def read_box(
    tensor: StoredTensor | ArrayOrTensor, offsets: Sequence[int], shape: Sequence[int]
) -> ArrayOrTensor:
    """Read a rectangular block from a `StoredTensor`, an array or a framework tensor.

    >>> read_box(np.arange(12).reshape(3, 4), (1, 2), (2, 1)).tolist()
    [[6], [10]]
    """
    if isinstance(tensor, StoredTensor):
        return tensor.read(offsets, shape)
    pairs = zip(offsets, shape, strict=True)
    return tensor[tuple(slice(first, first + length) for first, length in pairs)]
