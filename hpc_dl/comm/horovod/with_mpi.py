"""The usual communicator over Horovod, which also calls Horovod's MPI library directly.

Each of Horovod's collectives waits for a cycle of its background thread, which takes a millisecond.
So on the host it gets only large sums and broadcasts. Agreements, other collectives, messages and
the detection of ranks that have left are those of the ``mpi`` communicator.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.horovod.base import MAX_COUNT, REDUCIBLE, Binding, OverHorovod
from hpc_dl.comm.mpi.communicator import MpiCommunicator
from hpc_dl.comm.mpi.library import MPI
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.shm.collectives import SMALL_BYTES
from hpc_dl.errors import UnsupportedError


class HorovodWithMpi(OverHorovod, MpiCommunicator):
    """Large tensors over Horovod, and everything else over MPI."""

    def __init__(
        self,
        binding: Binding,
        group: Any,
        ranks: list[int],
        label: str = "world",
        comm: MPI.Intracomm = MPI.COMM_WORLD,
    ):
        """Wrap a process set, and an MPI communicator of the same ranks. Collective."""
        super().__init__(comm, cuda="stage")
        self._attach(binding, group, ranks, label)
        self._has_all_ranks: bool = self.size == self.hvd.size()
        # Created on all ranks, although only some of them may have imported Horovod themselves.
        self._ring = comm.Dup() if label == "world" else None

    def watch_for_mixed_join(self) -> None:
        from hpc_dl.comm.horovod.mixed_join import MixedJoinCheck

        assert self._ring is not None
        self.watchdog.add_check(MixedJoinCheck(self, self._ring))

    def _uses_horovod(self, flat: Array) -> bool:
        # Horovod shuts down when any rank exits, which a subset of the ranks may outlive.
        return flat.nbytes > SMALL_BYTES and self._has_all_ranks

    def _allreduce(self, flat: Array, op: Op, scale: float) -> None:
        # Horovod would round each partial sum of 16-bit floats, and drop NaNs from a maximum.
        is_exact = op is Op.SUM and flat.itemsize > 2
        fits = self._uses_horovod(flat) and flat.size <= MAX_COUNT
        if is_exact and fits and flat.dtype.name in REDUCIBLE:
            # Horovod skips its negotiation for a name that it has seen with the same shape.
            self.call_horovod(self.binding.allreduce, f"allreduce.{flat.size}", flat, op, scale)
        else:
            super()._allreduce(flat, op, scale)

    def _broadcast(self, flat: Array, root: int) -> None:
        if self._uses_horovod(flat):
            self._broadcast_over_horovod(flat, root)
        else:
            super()._broadcast(flat, root)

    def allocate(self, nbytes: int) -> NDArray[np.uint8]:
        """Allocate zeroed memory. It is private, since Horovod gains nothing from shared memory."""
        return np.zeros(nbytes, np.uint8)

    def split(self, color: int | None, key: int = 0) -> MpiCommunicator | None:
        """Create subgroups. Those that Horovod cannot form, such as nested ones, use only MPI."""
        try:
            own = self._split_process_set(color, key)
        except UnsupportedError:
            return super().split(color, key)
        mpi_color = MPI.UNDEFINED if color is None else color
        part = MPI.Intracomm(self._queue.run(lambda: self._comm.Split(mpi_color, key)))
        if own is None:
            return None
        group = type(self)(self.binding, *own, part)
        part.Free()
        return group
