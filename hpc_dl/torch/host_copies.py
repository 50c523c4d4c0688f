"""Copies between an accelerator and NumPy arrays, through pinned memory."""

from collections.abc import Sequence

import torch

from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import gpu_module, host_view, is_device_tensor, torch_view


def copy_to_host(tensors: Sequence[torch.Tensor]) -> list[Array]:
    """Return the tensors of one device as arrays, after waiting for the device once.

    CPU tensors are viewed, not copied.
    """
    if tensors and is_device_tensor(tensors[0]):
        device = tensors[0].device
        tensors = [_pinned_like(x).copy_(x, non_blocking=True) for x in tensors]
        gpu_module(device).current_stream(device).synchronize()
    return [host_view(x) for x in tensors]


def copy_to_device(array: Array, device: torch.device) -> torch.Tensor:
    """Copy an array to an accelerator without waiting for it; the array may be reused at once."""
    source = torch_view(array)
    # torch's allocator does not reuse the pinned buffer before the transfer is complete.
    return _pinned_like(source).copy_(source).to(device, non_blocking=True)


def _pinned_like(x: torch.Tensor) -> torch.Tensor:
    return torch.empty(x.shape, dtype=x.dtype, device="cpu", pin_memory=True)
