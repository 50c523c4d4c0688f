"""Device tensors over the communicator ``torch``: NCCL or its like, or through the host."""

import functools
import os
from abc import abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch

from hpc_dl.comm.adasum import combine_on_device
from hpc_dl.comm.base import Counts
from hpc_dl.comm.checks import warn_once
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.through_host import ThroughHost
from hpc_dl.comm.torch.device_backends import check_backend as check_backend
from hpc_dl.comm.torch.device_backends import resolve_backend
from hpc_dl.comm.torch.device_collectives import NATIVE, DeviceCollectives, combine
from hpc_dl.core.arrays import gpu_module, gpu_type, host_view, is_device_tensor, torch_view
from hpc_dl.core.launcher_env import node_name
from hpc_dl.errors import LaunchError

#: torch stores these dtypes, but has almost no kernels for them.
_WITHOUT_ARITHMETIC = (torch.uint16, torch.uint32, torch.uint64)


class DeviceTensors(ThroughHost):
    """The collectives on device tensors."""

    gathers_device_tensors = True
    _devices: DeviceCollectives | None = None
    _gpus_are_connected = False
    _backend: str = "gloo"
    _own_gpus: frozenset[torch.device] = frozenset()
    _users: Mapping[str, int] = {}
    """The rank that uses each GPU of this node, by the GPU's identity."""

    @abstractmethod
    def _make_collectives(self, backend: str) -> DeviceCollectives:
        """Connect the devices of these ranks. Collective: every rank must call it."""

    @functools.cached_property
    def has_device_streams(self) -> bool:  # type: ignore[override]
        return resolve_backend(self._backend, gpu_type() or "cpu") != "gloo"

    def _why_host(self) -> str:
        return "the backend is gloo"

    def _readable(self, x: Array, call: str) -> Array:
        if not is_device_tensor(x):
            return super()._readable(x, call)
        tensor: Any = x
        readable: Array = self._contiguous_tensor(tensor.detach().contiguous(), call)
        return readable

    # --- the choice of a path -------------------------------------------------------

    def _collectives(self, x: Any) -> DeviceCollectives | None:
        """Return the device collectives, or None if tensors are copied through the host.

        They are created at the first call, since a script may choose its device after ``init``.
        """
        if not self._gpus_are_connected:
            backend = resolve_backend(self._backend, x.device.type)
            if backend != "gloo":
                check_backend(backend)
                self._check_gpus(x.device, backend)
                self._devices = self._make_collectives(backend)
            self._gpus_are_connected = True
        elif self._devices is not None and x.device not in self._own_gpus:
            self._check_further_gpu(x.device)
        return self._devices

    def _check_gpus(self, device: torch.device, backend: str) -> None:
        """Refuse two ranks on one GPU, which NCCL cannot serve."""
        own = f"{gpu_module(device).device_count()} {_identity(device)}"
        texts = self._allgather(np.frombuffer(own.encode(), np.uint8))
        visible, gpus = zip(*(text.tobytes().decode().split(" ", 1) for text in texts), strict=True)
        shared, users = Counter(gpus).most_common(1)[0]
        if users == 1:
            here = f" on {node_name()}"
            self._own_gpus = frozenset([device])
            self._users = {gpu: rank for rank, gpu in enumerate(gpus) if gpu.endswith(here)}
            return
        ranks = [rank for rank, gpu in enumerate(gpus) if gpu == shared]
        raise LaunchError(
            f"ranks {' and '.join(map(str, ranks))} use the same GPU ({shared}; they see "
            f"{visible[ranks[0]]} GPU(s)), but {backend} needs one for each rank. Start no more "
            "ranks on a node than it has GPUs, call hvd.init() before creating tensors on the GPU, "
            "and move the model and its inputs with .to(hvd.device()). To share a GPU on purpose, "
            "use hvd.init('torch:backend=gloo'), which copies tensors through the host"
        )

    def _check_further_gpu(self, device: torch.device) -> None:
        """Refuse a tensor on another rank's GPU, for which NCCL would try to connect and hang."""
        user = self._users.get(_identity(device), self.rank)
        if user != self.rank:
            raise LaunchError(
                f"rank {self.rank} passed a tensor on {device} to a collective, but that is the "
                f"GPU of rank {user}; its own is {', '.join(map(str, self._own_gpus))}. Create "
                "tensors on hvd.device(), and load checkpoints with map_location=hvd.device()"
            )
        self._own_gpus |= {device}

    def close(self) -> None:
        """Finish pending calls, and free the process group of the GPUs. All ranks call it."""
        super().close()
        if self._devices is not None:
            self._devices.close()
            self._devices = None

    # --- the collectives ------------------------------------------------------------

    def _allreduce_device(self, x: Any, op: Op, scale: float) -> None:
        if self.size == 1:
            if scale != 1.0:
                x.mul_(scale)
            return
        devices = self._collectives(x)
        if devices is None:
            super()._allreduce_device(x, op, scale)
        elif not devices.allreduce(x, op, scale):
            what = f"the {op.value} of {x.dtype} tensors on {x.device.type}"
            warn_once(self.rank, f"{what} goes through the host: the backend does not support it")
            self._allreduce_on_host(x, op, scale)

    def _adasum_device(self, x: Any, scale: float) -> None:
        if self._collectives(x) is None:
            super()._adasum_device(x, scale)
        else:
            combine_on_device(self, x, scale)

    def _broadcast_device(self, x: Any, root: int) -> None:
        if self.size == 1 or not x.numel():
            return
        devices = self._collectives(x)
        if devices is None:
            super()._broadcast_device(x, root)
        else:
            devices.broadcast(x, root)

    def _allgather_device(self, x: Any) -> list[Any]:
        devices = self._collectives(x)
        if devices is None:
            return super()._allgather_device(x)
        rows = self._allgather_into_array(np.array([len(x)], np.int64))[:, 0].tolist()
        return devices.allgather(x, rows)

    def _alltoall_device(self, parts: Sequence[Any]) -> list[Any]:
        devices = self._collectives(parts[0])
        if devices is None:
            return super()._alltoall_device(parts)
        return devices.alltoall(parts, self._exchange_counts([len(part) for part in parts]))

    def _exchange_counts(self, counts: Sequence[int]) -> list[int]:
        """Send ``counts[i]`` to rank ``i`` on the host, and return the received counts."""
        return [int(part[0]) for part in self._alltoall(list(np.array(counts, np.int64)[:, None]))]

    def _reduce_scatter(self, x: Array, op: Op, scale: float) -> Array:
        tensor: Any = x
        if not is_device_tensor(x) or tensor.dtype not in NATIVE or not tensor.numel():
            return super()._reduce_scatter(x, op, scale)
        # The first ranks get one row more; the parts of the others are padded to that length.
        (rows, longer), row = divmod(len(x), self.size), x.shape[1:]
        padded = tensor.new_zeros((self.size, rows + bool(longer), *row))
        split = longer * (rows + 1)
        padded[:longer] = tensor[:split].view(padded[:longer].shape)
        padded[longer:, :rows] = tensor[split:].view(self.size - longer, rows, *row)
        out = tensor.new_empty(padded.shape[1:])
        self._reduce_scatter_into(out, padded, op, scale)
        part: Array = out[: rows + (self.rank < longer)]
        return part

    def _reduce_scatter_into(self, out: Any, x: Any, op: Op, scale: float) -> None:
        devices = self._collectives(x)
        if devices is None:
            super()._reduce_scatter_into(out, x, op, scale)
        else:
            devices.reduce_scatter_into(out, x, op, scale)

    def _allgather_into(self, out: Any, x: Any) -> None:
        devices = self._collectives(x)
        if devices is None:
            super()._allgather_into(out, x)
        else:
            devices.allgather_into(out, x)

    def _alltoall_into(self, out: Any, x: Any, out_counts: Counts, in_counts: Counts) -> None:
        devices = self._collectives(x)
        if devices is None:
            super()._alltoall_into(out, x, out_counts, in_counts)
        else:
            devices.alltoall_into(out, x, out_counts, in_counts)

    def _reduce_parts(self, parts: list[Array], op: Op, scale: float) -> Array:
        if not is_device_tensor(parts[0]):
            return super()._reduce_parts(parts, op, scale)
        tensors: list[Any] = parts
        total: Any
        if tensors[0].dtype in _WITHOUT_ARITHMETIC:
            arrays = [host_view(tensor.cpu()) for tensor in tensors]
            total = torch_view(super()._reduce_parts(arrays, op, scale)).to(tensors[0].device)
        else:
            total = combine(tensors, op, scale)
        reduced: Array = total
        return reduced


def _identity(device: torch.device) -> str:
    """Return a name that identifies a GPU across processes and nodes."""
    properties = gpu_module(device).get_device_properties(device)
    number = getattr(properties, "uuid", None)
    if number is None:  # before torch 2.5
        masks = [value for name, value in sorted(os.environ.items()) if "VISIBLE_DEVICES" in name]
        number = f"{device.index} of {' '.join(masks) or 'all'}"
    return f"{properties.name}, {number} on {node_name()}"
