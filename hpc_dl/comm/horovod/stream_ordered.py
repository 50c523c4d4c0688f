"""Device collectives that return once Horovod has enqueued them, as those of torch's NCCL do.

They need the entry points that ``hpc-dl horovod build`` adds to an NCCL build. A call wakes
Horovod's thread, is never fused with another, and writes directly to its output. The current stream
waits for the result, so the next call is negotiated while this one is still on the link.
"""

import ctypes
import functools
import itertools
import os
from collections.abc import Callable
from ctypes import c_bool, c_char_p, c_int, c_int64, c_void_p
from enum import IntEnum
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpc_dl.comm.horovod.base import OverHorovod
from hpc_dl.comm.horovod.devices import HorovodCollectives
from hpc_dl.comm.horovod.on_torch import OPS
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.torch.devices import scaled


class _Request(IntEnum):
    """The values of Horovod's ``RequestType``."""

    ALLREDUCE = 0
    ALLGATHER = 1
    BROADCAST = 2
    ALLTOALL = 5
    REDUCESCATTER = 7


#: The values of Horovod's ``DataType``.
_DTYPES = {
    torch.uint8: 0,
    torch.int8: 1,
    torch.int32: 4,
    torch.int64: 5,
    torch.float16: 6,
    torch.float32: 7,
    torch.float64: 8,
    torch.bfloat16: 10,
}
#: With one of these, Horovod may sum between nodes over MPI, which has no bfloat16.
_SUMS_OVER_MPI = ("HOROVOD_HIERARCHICAL_ALLREDUCE", "HOROVOD_AUTOTUNE")

_tickets = itertools.count()


class StreamOrderedCollectives(HorovodCollectives):
    """Device collectives on a process set, for which the stream waits instead of the host."""

    def __init__(self, comm: OverHorovod):
        super().__init__(comm)
        path = comm.hvd.mpi_ops.mpi_lib.__file__
        self._enqueue = ctypes.CDLL(path).horovod_stream_ordered_call
        self._enqueue.restype = c_char_p
        self._enqueue.argtypes = (
            *(c_int, c_char_p, c_int),  # request, name, process set
            *(c_int, c_void_p, c_int),  # device, stream, dtype
            *(c_void_p, c_int64, c_void_p, c_int64),  # input and output, with their lengths
            *(c_int, c_void_p, c_int64),  # op or root, splits, ticket
        )
        # PyDLL keeps the GIL, which would take longer to get back than this query does.
        self._is_in_flight = ctypes.PyDLL(path).horovod_stream_ordered_in_flight
        self._is_in_flight.restype = c_bool
        self._is_in_flight.argtypes = (c_int64,)
        if all(os.environ.get(name, "0") == "0" for name in _SUMS_OVER_MPI):
            self._reducible = frozenset(_DTYPES)

    def _reduce_flat(self, x: Tensor, op: Op, scale: float) -> None:
        with scaled(x, x, scale):
            self._issue(_Request.ALLREDUCE, x, x, OPS[op])

    def _scatter_sum(self, out: Tensor, x: Tensor) -> None:
        shard = out
        if out.dtype is not x.dtype:
            shard = x.new_empty(out.shape)
        self._issue(_Request.REDUCESCATTER, shard, x, OPS[Op.SUM])
        if shard is not out:
            out.detach().copy_(shard)

    def _broadcast_bytes(self, x: Tensor, global_root: int) -> None:
        self._issue(_Request.BROADCAST, x, x, global_root)

    def _gather_bytes(self, rows: Tensor, x: Tensor) -> None:
        whole = rows
        if not rows.is_contiguous():  # a piece of a message that is too long for one call
            whole = x.new_empty(rows.shape)
        self._issue(_Request.ALLGATHER, whole, x)
        if whole is not rows:
            rows.copy_(whole)

    def _exchange_bytes(self, out: Tensor, x: Tensor, counts: Array) -> None:
        splits = counts.astype(np.int32)
        self._issue(_Request.ALLTOALL, out, x, splits=splits.ctypes.data)

    def _issue(
        self, request: _Request, out: Tensor, x: Tensor, op_or_root: int = 0, splits: int = 0
    ) -> None:
        """Enqueue a collective on contiguous tensors; ``splits`` is the address of an array."""

        def enqueue(name: str, process_set: Any) -> Callable[[], bool]:
            ticket = next(_tickets)
            device = x.get_device()
            error = self._enqueue(
                *(request, name.encode(), process_set.process_set_id),
                *(device, torch.cuda.current_stream(device).cuda_stream, _DTYPES[x.dtype]),
                *(x.data_ptr(), x.numel(), out.data_ptr(), out.numel()),
                *(op_or_root, splits, ticket),
            )
            if error is not None:
                raise self._comm.hvd.mpi_ops.HorovodInternalError(error.decode())
            return functools.partial(self._is_in_flight, ticket)

        collective = request.name.lower()
        if request is not _Request.ALLTOALL:  # Its lengths differ between the ranks.
            collective += f".{x.numel()}"
        self._comm.watchdog.continue_on_device(self._comm.call_horovod(enqueue, collective))
