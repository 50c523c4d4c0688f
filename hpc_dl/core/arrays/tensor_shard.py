"""A tensor that the ranks have divided among them."""

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

#: An attribute of parameters where ranks have different layers: their names in the whole model.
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
    """A tensor in the files of a checkpoint, of which a rank reads the part that it needs."""

    shape: tuple[int, ...]
    """Of the whole."""
    dtype: np.dtype[Any]

    def read(
        self, offsets: Sequence[int] | None = None, shape: Sequence[int] | None = None
    ) -> NDArray[Any]:
        """Return a new array: the box that begins at ``offsets``; without arguments the whole."""


def read_box(tensor: Any, offsets: Sequence[int], shape: Sequence[int]) -> Any:
    """Read a rectangular block from a `StoredTensor`, an array or a framework tensor.

    >>> read_box(np.arange(12).reshape(3, 4), (1, 2), (2, 1)).tolist()
    [[6], [10]]
    """
    if isinstance(tensor, StoredTensor):
        return tensor.read(offsets, shape)
    pairs = zip(offsets, shape, strict=True)
    return tensor[tuple(slice(first, first + length) for first, length in pairs)]
