"""The communicator over Horovod alone, for jobs in which this package cannot call Horovod's MPI.

That is the case on Gloo, without mpi4py, and if the script has initialized Horovod itself. Each
agreement then takes a cycle of Horovod's thread, and there are no point-to-point messages.
"""

from typing import Any

import numpy as np

from hpc_dl.comm.horovod.base import REDUCIBLE, Binding, OverHorovod
from hpc_dl.comm.kernels import combine
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.shm.collectives import SMALL_BYTES
from hpc_dl.core.arrays import is_bfloat16


class HorovodCommunicator(OverHorovod):
    """Collectives that all go over Horovod."""

    def __init__(self, binding: Binding, group: Any, ranks: list[int], label: str = "world"):
        """Wrap a process set of the given global ranks."""
        super().__init__(ranks.index(binding.hvd.rank()), len(ranks))
        self._attach(binding, group, ranks, label)
        if len(ranks) == self.hvd.size():
            self.local_rank = self.hvd.local_rank()
            self.local_size = self.hvd.local_size()
            self.cross_rank = self.hvd.cross_rank()
            self.cross_size = self.hvd.cross_size()
            self.homogeneous = self.hvd.mpi_ops.is_homogeneous()

    def _allreduce(self, flat: Array, op: Op, scale: float) -> None:
        if not flat.size:
            return
        if is_bfloat16(flat.dtype):
            self.note_widening()
            wide = flat.astype(np.float32)
            self._allreduce(wide, op, scale)
            flat[:] = wide.astype(flat.dtype)
        elif flat.dtype.name in REDUCIBLE:
            # Horovod skips its negotiation for a name that it has seen with the same shape.
            name = f"allreduce.{flat.size}" if flat.nbytes > SMALL_BYTES else "allreduce"
            self.call_horovod(self.binding.allreduce, name, flat, op, scale)
        else:
            flat[:] = combine(list(self._allgather_into_array(flat)), op, scale)

    def _broadcast(self, flat: Array, root: int) -> None:
        self._broadcast_over_horovod(flat, root)

    def _allgather(self, x: Array) -> list[Array]:
        shape = x.shape[1:] if x.ndim else ()
        row_bytes = x.itemsize * int(np.prod(shape))
        own_rows = len(x) if x.ndim else 1
        rows = self._allgather_into_array(np.array([own_rows], np.int64)).ravel()
        if row_bytes == 0 or rows.sum() == 0:
            return [np.empty((int(n), *shape), x.dtype) for n in rows]
        sent = x.reshape(-1).view(np.uint8).reshape(-1, row_bytes)
        received = self.call_horovod(self.binding.allgather, "allgather", sent)
        whole = np.ascontiguousarray(received).reshape(-1).view(x.dtype).reshape(-1, *shape)
        arrays = np.split(whole, np.cumsum(rows)[:-1])
        if x.ndim == 0:
            return [array.reshape(()) for array in arrays]
        return arrays

    def _alltoall(self, parts: list[Array]) -> list[Array]:
        shape = parts[0].shape[1:]
        dtype = parts[0].dtype
        row_bytes = dtype.itemsize * int(np.prod(shape))
        rows = np.array([len(part) for part in parts], np.int32)
        # Horovod exchanges the counts itself, but must not be called without any data.
        if not self._allgather_into_array(np.array([rows.any()], np.uint8)).any():
            return [np.empty((0, *shape), dtype) for _ in parts]
        if row_bytes == 0:
            sent = rows.view(np.uint8).reshape(self.size, -1)
            counts, _ = self._exchange_rows(sent, np.ones_like(rows))
            rows = np.ascontiguousarray(counts).reshape(-1).view(np.int32)
            return [np.empty((int(n), *shape), dtype) for n in rows]
        sent = np.concatenate(parts).reshape(-1).view(np.uint8).reshape(-1, row_bytes)
        incoming, received = self._exchange_rows(sent, rows)
        whole = np.ascontiguousarray(incoming).reshape(-1).view(dtype).reshape(-1, *shape)
        return np.split(whole, np.cumsum(received)[:-1])

    def _exchange_rows(self, sent: Array, rows: Array) -> tuple[Array, Array]:
        return self.call_horovod(self.binding.alltoall, "alltoall", sent, rows)

    def _allgather_into_array(self, row: Array) -> Array:
        sent = row.view(np.uint8).reshape(1, -1)
        rows = self.call_horovod(self.binding.allgather, "exchange", sent)
        return np.ascontiguousarray(rows).reshape(-1).view(row.dtype).reshape(self.size, -1)

    def split(self, color: int | None, key: int = 0) -> "HorovodCommunicator | None":
        """Create process sets of the ranks that pass the same color, in rank order.

        Raises:
            UnsupportedError: This communicator is itself a subset (Horovod registers process sets
                on all ranks of the job), or the keys request a different order.
        """
        own = self._split_process_set(color, key)
        return None if own is None else type(self)(self.binding, *own)
