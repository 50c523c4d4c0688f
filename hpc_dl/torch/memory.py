"""Expose torch tensors as buffers for communicators, and copy them between device and host."""

from collections.abc import Sequence
from typing import Any

import torch

from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import borrowed_view, gpu_module, host_view, is_device_tensor, torch_view
from hpc_dl.errors import OptionError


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


def buffer_of(tensor: torch.Tensor) -> tuple[Any, torch.Tensor]:
    """Return a buffer with a tensor's values, and a contiguous tensor that shares its memory.

    The buffer is a NumPy array, or the tensor itself on an accelerator. Both are copies if
    ``tensor`` is not contiguous. Use the buffer for only one collective; see ``borrowed_view``.
    """
    dense = detach(tensor)
    if not dense.is_contiguous():
        dense = dense.contiguous()
    return (borrowed_view(dense) if dense.is_cpu else dense), dense


def buffer_of_copy(tensor: torch.Tensor) -> tuple[Any, torch.Tensor]:
    """Return ``buffer_of`` a new copy of a tensor, which needs no slower, borrowed view."""
    dense = contiguous_copy(tensor)
    return (host_view(dense) if dense.is_cpu else dense), dense


def to_dense(gradient: torch.Tensor) -> torch.Tensor:
    """Return a gradient as a dense tensor; a dense one is returned unchanged."""
    if not gradient.is_sparse:
        return gradient
    if gradient._values().numel() == 1:
        # torch 2.13 drops a single expanded value, such as the gradient of a sum.
        gradient = gradient * 1
    return gradient.to_dense()


def dense_parts(name: str, tensor: torch.Tensor) -> list[tuple[str, torch.Tensor]]:
    """Return the named dense tensors that hold a tensor's contents.

    A sparse tensor yields its indices and values, and an expanded one omits the repeated values.
    float8, which NumPy does not support, is returned as bytes.
    """
    if tensor.requires_grad or type(tensor) is not torch.Tensor:
        tensor = tensor.detach()
    if tensor.layout is torch.strided and 0 not in tensor.stride() and tensor.itemsize > 1:
        return [(name, tensor)]
    if tensor.layout is torch.sparse_coo:
        return [(f"{name}.indices", tensor._indices()), (f"{name}.values", tensor._values())]
    if tensor.layout in (torch.sparse_csr, torch.sparse_bsr):
        indices = [("crow_indices", tensor.crow_indices()), ("col_indices", tensor.col_indices())]
    elif tensor.layout in (torch.sparse_csc, torch.sparse_bsc):
        indices = [("ccol_indices", tensor.ccol_indices()), ("row_indices", tensor.row_indices())]
    else:
        for dim, stride in enumerate(tensor.stride()):
            if stride == 0 and tensor.shape[dim] > 1:
                tensor = tensor.narrow(dim, 0, 1)
        float8 = tensor.dtype.is_floating_point and tensor.dtype.itemsize == 1
        return [(name, tensor.view(torch.uint8) if float8 else tensor)]
    return [(f"{name}.{part}", x) for part, x in (*indices, ("values", tensor.values()))]


def check_tensor(tensor: Any) -> None:
    """Raise an ``OptionError`` for anything but a tensor, such as a gradient that is None."""
    if not isinstance(tensor, torch.Tensor):
        remedy = (
            "torch.zeros_like(p) for a gradient that is None"
            if tensor is None
            else "torch.as_tensor(x)"
        )
        raise OptionError(
            f"a collective takes a torch tensor; got {type(tensor).__name__}. Pass {remedy}"
        )


def detach(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor without its autograd history."""
    check_tensor(tensor)
    return tensor.detach()


def contiguous_copy(tensor: torch.Tensor) -> torch.Tensor:
    """Return a detached, contiguous copy of a tensor."""
    return detach(tensor).clone(memory_format=torch.contiguous_format)


def as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Return a real view of a tensor; complex values become pairs along a new last dimension."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
