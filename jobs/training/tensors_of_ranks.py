"""Let one rank read the tensors of several in parts, as if they lay in a file."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from hpc_dl.core.arrays import StoredTensor, host_view
from hpc_dl.core.arrays.shard import read_box
from hpc_dl.world import ProcessSet, allgather_object, broadcast_object, rank

Array = NDArray[Any]


class Request(NamedTuple):
    """Asks a rank for a box of one of its tensors."""

    owner: int
    name: str
    offsets: Sequence[int]
    shape: Sequence[int]


#: Sends a request, and returns the box.
Ask: TypeAlias = Callable[[Request], Array]


class TensorOfRank:
    """A `StoredTensor` in the memory of a rank."""

    def __init__(self, owner: int, name: str, shape: tuple[int, ...], dtype: Any, ask: Ask):
        """Refer to the tensor ``name`` of rank ``owner``."""
        self.shape, self.dtype = shape, dtype
        self._owner, self._name, self._ask = owner, name, ask

    def read(
        self, offsets: Sequence[int] | None = None, shape: Sequence[int] | None = None
    ) -> Array:
        """Return a new array: the box that begins at ``offsets``; without arguments the whole."""
        begin = (0,) * len(self.shape) if offsets is None else offsets
        return self._ask(Request(self._owner, self._name, begin, shape or self.shape))


def use_tensors(
    own: Mapping[str, Tensor],
    ranks: ProcessSet,
    use: Callable[[Mapping[str, StoredTensor]], object],
) -> None:
    """Let the first of some ranks use the tensors of all; all of these ranks call this.

    Args:
        own: those of this rank, by names that no other has.
        use: is called on the first rank alone, which gets from the others what it reads.
    """
    first = ranks.ranks[0]

    def exchange(request: Request | None) -> Any:
        wanted = broadcast_object(request, first, process_set=ranks)
        if wanted is None:
            return None
        box = None
        if wanted.owner == rank():
            found = read_box(own[wanted.name].detach(), wanted.offsets, wanted.shape)
            box = np.ascontiguousarray(host_view(found.cpu()))
        return broadcast_object(box, wanted.owner, process_set=ranks)

    kinds = {
        name: (tuple(x.shape), host_view(x.new_empty(0, device="cpu")).dtype)
        for name, x in own.items()
    }
    everywhere = zip(ranks.ranks, allgather_object(kinds, process_set=ranks), strict=True)
    if rank() != first:
        while exchange(None) is not None:
            pass
        return
    try:
        use(
            {
                name: TensorOfRank(owner, name, shape, dtype, exchange)
                for owner, names in everywhere
                for name, (shape, dtype) in names.items()
            }
        )
    finally:
        exchange(None)
