"""Device collectives that return once Horovod has enqueued them, as those of torch's NCCL do.

They need the entry points that ``hpc-dl horovod build`` adds to an NCCL build. A call is never
fused with another, and writes directly to its output. The current stream waits for the result, so
the next call is negotiated while this one is still on the link. Plain gradient buckets do not even
wait for their negotiation, so that one cycle of Horovod's thread can serve several of them.
"""

import ctypes
import functools
import itertools
import os
from ctypes import c_bool, c_char_p, c_double, c_int, c_int64, c_void_p
from enum import IntEnum

import numpy as np
import torch
from torch import Tensor

from hpc_dl.comm.horovod.base import OverHorovod
from hpc_dl.comm.horovod.collectives import HorovodCollectives
from hpc_dl.comm.protocol import Array, Op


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
        library = ctypes.CDLL(path)
        self._wait = library.horovod_stream_ordered_wait
        self._wait.restype = c_char_p
        self._wait.argtypes = (c_int64,)
        self._enqueue = library.horovod_stream_ordered_call
        self._enqueue.restype = c_char_p
        self._enqueue.argtypes = (
            *(c_int, c_char_p, c_int),  # request, name, process set
            *(c_int, c_void_p, c_int),  # device, stream, dtype
            *(c_void_p, c_int64, c_void_p, c_int64),  # input and output, with their lengths
            *(c_int, c_void_p, c_double, c_int64),  # op or root, splits, postscale, ticket
        )
        # PyDLL keeps the GIL, which would take longer to get back than this query does.
        self._is_in_flight = ctypes.PyDLL(path).horovod_stream_ordered_in_flight
        self._is_in_flight.restype = c_bool
        self._is_in_flight.argtypes = (c_int64,)
        if all(os.environ.get(name, "0") == "0" for name in _SUMS_OVER_MPI):
            self._reducible = frozenset(_DTYPES)
        self._buckets: dict[str, tuple[int, Tensor]] = {}
        """The ticket and the tensor of each bucket that has not been waited for, by name."""

    def start_bucket(self, index: int, x: Tensor, op: Op, scale: float) -> None:
        """Start an all-reduce whose result is not needed before ``wait_for_buckets``."""
        if x.dtype not in self._reducible:
            self._allreduce(x, op, scale)
            return
        name = f"bucket.{index}.{x.numel()}"
        if name in self._buckets:  # of another optimizer, or of a step that an error has ended
            self.wait_for_buckets()
        self._buckets[name] = (self._start_allreduce(name, x, op, scale), x)

    def wait_for_buckets(self) -> None:
        """Make the streams in which buckets were started wait for them."""
        errors = [self._wait(ticket) for ticket, _ in self._buckets.values()]
        self._buckets.clear()
        for error in errors:
            self._check(error)

    def _reduce_flat(self, x: Tensor, op: Op, scale: float) -> None:
        self._finish(self._start_allreduce(f"allreduce.{x.numel()}", x, op, scale))

    def _start_allreduce(self, name: str, x: Tensor, op: Op, scale: float) -> int:
        if x.itemsize == 2 and scale != 1.0:  # The sum of many ranks would overflow.
            x.detach().mul_(scale)
            scale = 1.0
        return self._start(_Request.ALLREDUCE, name, x, x, self._binding.ops[op], postscale=scale)

    def _scatter_sum(self, out: Tensor, x: Tensor) -> None:
        shard = out
        if out.dtype is not x.dtype:
            shard = x.new_empty(out.shape)
        name = f"scatter.{x.numel()}"
        self._finish(self._start(_Request.REDUCESCATTER, name, shard, x, self._comm.hvd.Sum))
        if shard is not out:
            out.detach().copy_(shard)

    def _broadcast_bytes(self, x: Tensor, global_root: int) -> None:
        self._finish(self._start(_Request.BROADCAST, "broadcast", x, x, global_root))

    def _gather_bytes(self, rows: Tensor, x: Tensor) -> None:
        whole = rows
        if not rows.is_contiguous():  # a piece of a message that is too long for one call
            whole = x.new_empty(rows.shape)
        self._finish(self._start(_Request.ALLGATHER, f"allgather.{len(x)}", whole, x))
        if whole is not rows:
            rows.copy_(whole)

    def _exchange_bytes(self, out: Tensor, x: Tensor, counts: Array) -> None:
        splits = counts.astype(np.int32)
        self._finish(self._start(_Request.ALLTOALL, "alltoall", out, x, splits=splits.ctypes.data))

    def _start(
        self,
        request: _Request,
        name: str,
        out: Tensor,
        x: Tensor,
        op_or_root: int = 0,
        splits: int = 0,
        postscale: float = 1.0,
    ) -> int:
        """Hand contiguous tensors to Horovod, and return the call's ticket.

        The caller must keep the tensors until ``_finish``. ``splits`` is the address of an array.
        """
        comm = self._comm
        ticket = next(_tickets)
        device = x.get_device()
        error = self._enqueue(
            *(request, comm.call_name(name).encode(), comm.process_set.process_set_id),
            *(device, torch._C._cuda_getCurrentRawStream(device), _DTYPES[x.dtype]),
            *(x.data_ptr(), x.numel(), out.data_ptr(), out.numel()),
            *(op_or_root, splits, postscale, ticket),
        )
        self._check(error)
        comm.watchdog.continue_on_device(functools.partial(self._is_in_flight, ticket))
        return ticket

    def _finish(self, ticket: int) -> None:
        """Block until NCCL has enqueued a call, and make its stream wait for the result."""
        self._check(self._wait(ticket))

    def _check(self, message: bytes | None) -> None:
        if message is not None:
            error = self._comm.hvd.mpi_ops.HorovodInternalError(message.decode())
            self._comm.raise_if_mismatch(error)
            raise error
