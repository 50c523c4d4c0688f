"""Collectives on device tensors for communicators that can only move host memory."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.core.arrays import host_view, torch_view


class ThroughHost(BaseCommunicator):
    """Mixin that stages device tensors through host memory, and logs a warning once."""

    def check_device(self, x: Any) -> None:
        """Accept tensors on every device except ``meta``."""
        if x.device.type == "meta":
            super().check_device(x)

    def _allreduce_device(self, x: Any, op: Op, scale: float) -> None:
        self.note_host_copy(x)
        self._allreduce_on_host(x, op, scale)

    def _allreduce_on_host(self, x: Any, op: Op, scale: float) -> None:
        host = x.detach().cpu()
        self._allreduce(host_view(host).reshape(-1), op, scale)
        x.copy_(host)

    def _broadcast_device(self, x: Any, root: int) -> None:
        self.note_host_copy(x)
        host = _bytes_on_host(x)
        self._broadcast(host.reshape(-1), root)
        x.copy_(_like(x, host).view(x.shape))

    def _allgather_device(self, x: Any) -> list[Any]:
        self.note_host_copy(x)
        return [_like(x, rows).to(x.device) for rows in self._allgather(_bytes_on_host(x))]

    def _alltoall_device(self, parts: Sequence[Any]) -> list[Any]:
        x = parts[0]
        self.note_host_copy(x)
        received = self._alltoall([_bytes_on_host(part) for part in parts])
        return [_like(x, rows).to(x.device) for rows in received]


def _bytes_on_host(x: Any) -> Array:
    """Copy a contiguous tensor to the host as rows of bytes, since NumPy lacks some dtypes."""
    rows, width = len(x) if x.ndim else 1, x.shape[1:].numel() * x.itemsize
    array = np.empty((rows, width), np.uint8)
    if array.size:
        torch_view(array).view(x.dtype).view(x.shape).copy_(x.detach())
    return array


def _like(x: Any, rows: Array) -> Any:
    """View rows of bytes as a host tensor with the dtype and the trailing dimensions of ``x``."""
    shape = (len(rows), *x.shape[1:])
    if not rows.size:  # An empty array has strides that torch refuses to reinterpret.
        return x.new_empty(shape, device="cpu")
    return torch_view(rows).view(x.dtype).view(shape)
