"""The communicator of a rank that was started later, until the running job takes it in."""

from collections.abc import Callable
from typing import Any

import numpy as np

from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.kernels import MIN_BYTES, prepare_sums, reduce_in_place, scale_in_place
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.core.arrays import is_device_tensor
from hpc_dl.core.launcher_env import find_place

#: Up to so many ranks, sums are really formed, which also compiles them for the job.
_SUMMED_RANKS = 64


class JoiningCommunicator(BaseCommunicator):
    """Lets a script prepare its training alone, as if all other ranks did the same as this one.

    So a model is built, and checks that ranks agree succeed, without the others, which are in the
    middle of their training. Small broadcasts have the values that the others had at their start:
    scripts let rank 0 choose a folder, or list files.
    """

    name = "joining"

    def __init__(self, rank: int, size: int):
        """Begin.

        Args:
            rank: the number that this rank would have now.
            size: the number of ranks with this one.
        """
        super().__init__(rank, size)
        self.repeat_broadcast: Callable[[Any], object] = lambda x: None
        """Overwrites what this rank broadcasts with what the others have broadcast there."""
        place = find_place()
        if place.local_rank is not None:  # the GPU with this number is free
            self.local_rank, self.local_size = place.local_rank, place.local_size or 1

    def _allreduce(self, flat: Array, op: Op, scale: float) -> None:
        if self.size <= _SUMMED_RANKS:
            reduce_in_place([flat.copy()] * self.size, 0, len(flat), op, scale, [flat])
            return
        if flat.dtype.kind == "b" or op in (Op.MIN, Op.MAX):
            pass
        elif op is Op.PRODUCT:
            wide = flat if flat.dtype.kind == "c" else flat.astype(np.float64)
            with np.errstate(all="ignore"):
                flat[:] = wide**self.size
        elif flat.dtype.kind in "iu":
            flat *= np.array(self.size).astype(flat.dtype)
        else:
            scale *= self.size
        scale_in_place(flat, scale)

    def _allgather(self, x: Array) -> list[Array]:
        return [_copy(x) for _ in range(self.size)]

    def _broadcast(self, flat: Array, root: int) -> None:
        self.repeat_broadcast(flat)
        # Gradients are as large as the weights that are broadcast.
        if self.size <= _SUMMED_RANKS and flat.nbytes >= self.size * MIN_BYTES:
            prepare_sums(self.size)

    def _alltoall(self, parts: list[Array]) -> list[Array]:
        return [_copy(parts[self.rank]) for _ in range(self.size)]

    def _allgather_into_array(self, row: Array) -> Array:
        return row.reshape(1, -1).repeat(self.size, axis=0)

    def split(self, color: int | None, key: int = 0) -> "JoiningCommunicator | None":
        """Return another such communicator, or None without a color."""
        self._check_color(color)
        return None if color is None else type(self)(self.rank, self.size)


def _copy(x: Any) -> Any:
    return x.clone() if is_device_tensor(x) else x.copy()
