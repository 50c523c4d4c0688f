"""Device collectives over the API of ``horovod.torch``, which blocks until the GPU is done."""

import os
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpc_dl.comm.base import Counts, warn_once
from hpc_dl.comm.horovod.base import MAX_COUNT, REDUCIBLE, OverHorovod
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.streams import keep_alive
from hpc_dl.comm.torch.devices import DeviceCollectives, as_bytes, scaled
from hpc_dl.core.arrays import gpu_module
from hpc_dl.errors import UnsupportedError

#: With one of these, Horovod returns early, and only the default stream waits for the result.
_ASYNC_COMPLETION = ("HOROVOD_ENABLE_ASYNC_COMPLETION", "HOROVOD_ENABLE_XLA_OPS")


class HorovodCollectives(DeviceCollectives):
    """Device collectives on one of Horovod's process sets.

    Calls are named by size, because Horovod skips its negotiation for a name that it has seen with
    the same shape.
    """

    def __init__(self, comm: OverHorovod):
        super().__init__(None, comm.size)
        self._comm = comm
        self._binding: Any = comm.binding
        self._reducible = frozenset(getattr(torch, name) for name in REDUCIBLE)
        self._returns_early = any(os.environ.get(name, "0") != "0" for name in _ASYNC_COMPLETION)

    def _allreduce(self, x: Tensor, op: Op, scale: float) -> None:
        sent = self._widened(x)
        self._reduce_flat(sent, op, scale)
        if sent.dtype is not x.dtype:
            _copy(x, sent)

    def reduce_scatter_into(self, out: Tensor, x: Tensor, op: Op, scale: float) -> None:
        if not x.numel():
            return
        # Horovod stages the operations that its build lacks on the host. Unlike the others, its
        # reduce-scatter does not wait for that copy, and would sum stale memory.
        is_safe = self._binding.has_gpu_reduce_scatter
        if not is_safe:
            warn_once(
                self._comm.rank,
                "this Horovod has no reduce-scatter for GPUs, so an all-reduce takes its place and "
                "sends twice as much. Use hvd.init('torch'), or a Horovod that is built with "
                "HOROVOD_GPU_OPERATIONS=NCCL",
            )
        if not is_safe or op is not Op.SUM:  # Horovod's reduce-scatter only sums.
            self._allreduce(x, op, scale)
            _copy(out, x.view(self._size, -1)[self._comm.rank])
            return
        _check_count(x.numel(), "reduce-scatter")
        sent = self._widened(x)
        with scaled(sent, out, scale):
            self._scatter_sum(out, sent)

    def broadcast(self, x: Tensor, root: int) -> None:
        for piece in as_bytes(x).split(MAX_COUNT):
            self._broadcast_bytes(piece, self._comm.global_ranks[root])

    def _allgather_into(self, out: Tensor, x: Tensor) -> None:
        if not out.numel():
            return
        sent = as_bytes(x)
        rows = as_bytes(out).view(self._size, -1)
        step = MAX_COUNT // self._size
        for start in range(0, len(sent), step):
            self._gather_bytes(rows[:, start : start + step], sent[start : start + step])

    def _alltoall_into(self, out: Tensor, x: Tensor, out_counts: Counts, in_counts: Counts) -> None:
        _check_count(max(out.nbytes, x.nbytes), "all-to-all")
        counts = np.full(self._size, x.numel() // self._size) if in_counts is None else in_counts
        # Horovod cannot take an empty tensor. It ignores elements beyond the sum of the counts.
        if not x.numel():
            x = x.new_zeros(1)
        self._exchange_bytes(as_bytes(out), as_bytes(x), np.array(counts) * x.itemsize)

    def _reduce_flat(self, x: Tensor, op: Op, scale: float) -> None:
        self._call(self._binding.allreduce, f"allreduce.{x.numel()}", x, op, scale)

    def _scatter_sum(self, out: Tensor, x: Tensor) -> None:
        _copy(out, self._call(self._binding.reduce_scatter, f"scatter.{x.numel()}", x))

    def _broadcast_bytes(self, x: Tensor, global_root: int) -> None:
        self._call(self._binding.broadcast, "broadcast", x, global_root)

    def _gather_bytes(self, rows: Tensor, x: Tensor) -> None:
        _copy(rows, self._call(self._binding.allgather, f"allgather.{len(x)}", x))

    def _exchange_bytes(self, out: Tensor, x: Tensor, counts: Array) -> None:
        whole, _ = self._call(self._binding.alltoall, "alltoall", x, counts)
        _copy(out, whole)

    def _widened(self, x: Tensor) -> Tensor:
        """Return a tensor as a flat one of a dtype that Horovod can reduce."""
        flat = x.detach().view(-1)
        if x.dtype in self._reducible:
            return flat
        if not x.is_floating_point():
            return flat.int()
        self._comm.note_widening()
        return flat.float()

    def _call(self, function: Callable[..., Any], collective: str, x: Tensor, *rest: Any) -> Any:
        result = self._comm.call_horovod(function, f"device.{collective}", x, *rest)
        if self._returns_early:
            gpus = gpu_module(x.device)
            gpus.current_stream(x.device).wait_stream(gpus.default_stream(x.device))
        return result


def _copy(out: Tensor, result: Tensor) -> None:
    """Copy a result, which Horovod may have allocated in the default stream."""
    keep_alive(out, result)
    out.detach().copy_(result.view(out.shape))


def _check_count(count: int, collective: str) -> None:
    if count > MAX_COUNT:
        raise UnsupportedError(
            f"this {collective} has a length of {count}, but Horovod allows at most {MAX_COUNT}; "
            "split the tensor, or use hvd.init('torch')"
        )
