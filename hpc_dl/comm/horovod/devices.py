"""Collectives on torch's device tensors, over Horovod's NCCL.

Horovod starts a collective after the work in the calling thread's stream, and blocks that thread
until the result is complete or, in ``stream_ordered.py``, until all ranks have made the call.
Asynchronous calls therefore run on the communication thread, in a side stream that waits for the
caller's. Horovod itself orders the NCCL calls of all process sets.
"""

import os
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hpc_dl.comm.base import Counts, warn_once
from hpc_dl.comm.choice import STREAM_ORDERED_CALL
from hpc_dl.comm.horovod.base import MAX_COUNT, REDUCIBLE, Binding, OverHorovod
from hpc_dl.comm.protocol import Array, Op, Work
from hpc_dl.comm.streams import StreamQueue, keep_alive
from hpc_dl.comm.torch.devices import DeviceCollectives, DeviceTensors, as_bytes, scaled
from hpc_dl.core.arrays import gpu_module, is_device_tensor
from hpc_dl.errors import UnsupportedError

#: With one of these, Horovod returns early, and only the default stream waits for the result.
_ASYNC_COMPLETION = ("HOROVOD_ENABLE_ASYNC_COMPLETION", "HOROVOD_ENABLE_XLA_OPS")


class HorovodDeviceTensors(DeviceTensors, OverHorovod):
    """Mixin that gives device tensors to Horovod, or copies them if it is built only for CPUs."""

    has_device_streams = False
    _queue: StreamQueue

    def _attach(self, binding: Binding, group: Any, ranks: list[int], label: str) -> None:
        super()._attach(binding, group, ranks, label)
        self._queue = StreamQueue(f"hpc_dl.{self.name}")
        self.keeps_device_tensors = bool(self.hvd.cuda_built() or self.hvd.rocm_built())
        library = self.hvd.mpi_ops._basics.MPI_LIB_CTYPES
        self.is_stream_ordered = hasattr(library, STREAM_ORDERED_CALL)

    def _why_host(self) -> str:
        return "this Horovod is built only for CPUs. Rebuild it, or use hvd.init('torch')"

    def _connect_gpus(self, device: torch.device) -> None:
        if self.hvd.nccl_built():
            self._check_gpus(device, "NCCL")
        if self.keeps_device_tensors:
            self._devices = self._make_collectives(self.name)

    def _make_collectives(self, backend: str) -> DeviceCollectives:
        if not self.is_stream_ordered:
            return HorovodCollectives(self)
        from hpc_dl.comm.horovod.stream_ordered import StreamOrderedCollectives

        return StreamOrderedCollectives(self)

    def launch(self, call: Callable[[], object], device: torch.device | None = None) -> Work:
        """Run ``call`` in a side stream, but on the thread, since it waits for the other ranks."""
        return self._queue.submit(call, device)

    def start_bucket(self, index: int, x: Any, op: Op, scale: float) -> None:
        """Start a bucket's all-reduce on a stream-ordered Horovod; see ``wait_for_buckets``."""
        if self.size == 1 or op is Op.ADASUM or not x.is_floating_point() or not x.numel():
            self.allreduce(x, op, scale)
            return
        op, scale = self._resolve(x, op, scale, "allreduce")

        def start() -> None:
            devices: Any = self._collectives(x)
            devices.start_bucket(index, x, op, scale)

        self.run(self._watched("allreduce", x, start))

    def wait_for_buckets(self) -> None:
        """Make the streams in which ``start_bucket`` was called wait for the results."""
        devices: Any = self._devices
        if devices is not None:
            self.run(devices.wait_for_buckets)

    def quiesce(self) -> None:
        """Also wait for the GPU, because Horovod's shutdown destroys NCCL on all ranks."""
        self._queue.close()
        self.watchdog.wait_for_device()
        super().quiesce()

    def _adasum_device(self, x: Any, scale: float) -> None:
        if self.local_size > 1 and self.hvd.nccl_built():
            warn_once(
                self.rank,
                "Adasum combines all ranks, whereas Horovod's own averages within a node. Do not "
                "multiply the learning rate by local_size(), as Horovod's examples do with NCCL",
            )
        super()._adasum_device(x, scale)

    def _allgather(self, x: Array) -> list[Array]:
        if not is_device_tensor(x):
            return super()._allgather(x)  # type: ignore[safe-super]
        if x.ndim == 0:
            return [row.reshape(()) for row in self._allgather_device(x.reshape(1))]
        return self._allgather_device(x)

    def _alltoall(self, parts: list[Array]) -> list[Array]:
        if is_device_tensor(parts[0]):
            return self._alltoall_device(parts)
        return super()._alltoall(parts)  # type: ignore[safe-super]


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
