"""Validate the tensors of collectives, view them as flat arrays, and share DDP's buckets."""

import os
from collections.abc import Sequence
from typing import Any

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from hpc_dl.comm.protocol import Array
from hpc_dl.comm.shm.mapped_files import FILE_BYTES, BufferFile
from hpc_dl.comm.shm.memory import SHARED_MEMORY
from hpc_dl.core.arrays import borrowed_view, host_view
from hpc_dl.errors import OptionError

_PLAIN_DISPATCH = torch.Tensor.__torch_dispatch__


class ContiguousBuffer:
    """The values of a dense CPU tensor in contiguous memory, which is its own if possible."""

    def __init__(self, tensor: torch.Tensor):
        # Unlike detach(), `data` has its own version counter: as with Gloo, a collective does not
        # invalidate a tensor that was saved for backward.
        self.contiguous = self._tensor = tensor.data
        if not tensor.is_contiguous() or tensor.is_conj() or tensor.is_neg():
            copy = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
            self.contiguous = copy.copy_(self._tensor)

    def numbers(self) -> Array:
        """View the values as a flat array, which keeps `BucketFiles` from moving them."""
        return host_view(self.contiguous).reshape(-1)

    def bytes(self) -> Array:
        """View the bytes as a flat array, also for dtypes that NumPy does not have."""
        # A tensor with at most one element counts as contiguous whatever its strides are.
        flat = self.contiguous.as_strided((self.contiguous.numel(),), (1,))
        return borrowed_view(flat.view(torch.uint8))

    def divide(self, divisor: int) -> None:
        """Divide the values in place. Integers are rounded toward zero, as in NCCL."""
        rounding = None if self.contiguous.is_floating_point() else "trunc"
        with torch.inference_mode():
            self.contiguous.div_(divisor, rounding_mode=rounding)

    def write_back(self) -> None:
        """Copy the values to the tensor, unless they are in its own memory."""
        if self.contiguous is not self._tensor:
            # Inference tensors need this mode, which the communication thread does not inherit.
            with torch.inference_mode():
                self._tensor.copy_(self.contiguous)


def tensors_in(nested: Any) -> list[torch.Tensor]:
    """Return the tensors in an argument, which may be a tensor or nested lists."""
    if isinstance(nested, torch.Tensor):
        return [nested]
    if isinstance(nested, list | tuple):
        return [tensor for item in nested for tensor in tensors_in(item)]
    return []


def copy_lists(nested: Any) -> Any:
    """Copy the lists in an argument, but not their tensors."""
    return [copy_lists(item) for item in nested] if isinstance(nested, list | tuple) else nested


def split_sizes(tensor: torch.Tensor, rows: Sequence[int], size: int) -> list[int]:
    """Return an all-to-all's number of elements per rank; without ``rows`` they are equal."""
    if not rows:
        return [tensor.numel() // size] * size
    return [count * tensor.shape[1:].numel() for count in rows]


def make_contiguous(nested: Any, buffers: list[ContiguousBuffer]) -> Any:
    """Replace the non-contiguous tensors in an argument by copies, and add those to ``buffers``."""
    if isinstance(nested, list | tuple):
        return [make_contiguous(item, buffers) for item in nested]
    if not isinstance(nested, torch.Tensor) or nested.layout is not torch.strided:
        return nested
    buffers.append(ContiguousBuffer(nested))
    return buffers[-1].contiguous


def are_on_host(tensors: Sequence[torch.Tensor]) -> bool:
    """Return whether there are tensors, and all are on the CPU and not wrappers like DTensor."""
    for tensor in tensors:
        if not tensor.is_cpu or type(tensor).__torch_dispatch__ is not _PLAIN_DISPATCH:
            return False
    return len(tensors) > 0


def are_dense(tensors: Sequence[torch.Tensor]) -> bool:
    """Return whether `ContiguousBuffer` can view all the tensors."""
    return are_on_host(tensors) and all(tensor.layout is torch.strided for tensor in tensors)


def check_parts(name: str, parts: Sequence[torch.Tensor], own: torch.Tensor, size: int) -> None:
    """Check that ``parts`` has one tensor per rank, each with the shape and dtype of ``own``."""
    if len(parts) != size:
        raise OptionError(f"{name}: the list has {len(parts)} tensors; give one per rank ({size})")
    for part in parts:
        if part.shape != own.shape or part.dtype != own.dtype:
            raise OptionError(
                f"{name}: the list contains a {_describe(part)}, but this rank's is a "
                f"{_describe(own)}; all must have the same shape and dtype"
            )


def check_whole(name: str, whole: torch.Tensor, part: torch.Tensor, size: int) -> None:
    """Check that ``whole`` consists of ``size`` tensors like ``part``, concatenated or stacked."""
    stacked = (size, *part.shape)
    concatenated = (size * part.shape[0], *part.shape[1:]) if part.dim() else stacked
    if whole.shape not in (concatenated, stacked) or whole.dtype != part.dtype:
        raise OptionError(
            f"{name}: a {_describe(whole)} does not consist of one {_describe(part)} per rank; "
            f"it must have the same dtype, and shape {concatenated} or {stacked}"
        )


def _describe(tensor: torch.Tensor) -> str:
    return f"{tensor.dtype} tensor of shape {tuple(tensor.shape)}"


class BucketFiles:
    """Moves DDP's gradient buckets to shared-memory files that the node's other ranks can map.

    DDP allocates its buckets itself. Torch moves a storage to a file in place, so neither DDP nor
    the gradients that view the bucket notice it.
    """

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks
        self._files: dict[int, tuple[StorageWeakRef, BufferFile]] = {}

    def find(self, bucket: torch.Tensor) -> BufferFile | None:
        """Return the file of a bucket, moving the bucket there on its first reduction.

        Use this only for DDP's buckets: a NumPy array may share another tensor's memory, and would
        keep the old address.
        """
        storage: Any = bucket.untyped_storage()
        if bucket.nbytes < FILE_BYTES or storage.nbytes() != bucket.nbytes:
            return None
        known = self._files.get(storage._cdata)
        if known is not None and not known[0].expired():
            return known[1]
        self._files = {key: it for key, it in self._files.items() if not it[0].expired()}
        if not storage.resizable() or not _has_space(2 * self._ranks * bucket.nbytes):
            return None
        descriptor, _ = storage._share_fd_cpu_()
        file = BufferFile(descriptor)
        self._files[storage._cdata] = StorageWeakRef(storage), file
        return file


def _has_space(nbytes: int) -> bool:
    """Return whether shared memory has ``nbytes`` free; running out would kill the process."""
    if not os.path.isdir(SHARED_MEMORY):
        return False
    found = os.statvfs(SHARED_MEMORY)
    return nbytes <= found.f_bavail * found.f_frsize
