"""The gradient buckets of DDP, moved to memory that other ranks of the node can map.

DDP allocates its buckets by itself. ``share_memory_`` of torch moves what a tensor and its views
have in common to a file in memory, so that neither DDP nor the gradients notice it.
"""

import os
from typing import Any

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from hpc_dl.comm.shm.mapped_files import FILE_BYTES, BufferFile
from hpc_dl.comm.shm.memory import SHARED_MEMORY


class BucketFiles:
    """The files of buckets that still exist."""

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks
        self._files: dict[int, tuple[StorageWeakRef, BufferFile]] = {}

    def find(self, bucket: torch.Tensor) -> BufferFile | None:
        """Return the file of a bucket, which is moved to one when it is first reduced.

        Only for the buckets of DDP: of another tensor, an array of NumPy may share the memory, and
        would keep the address that it had.
        """
        storage: Any = bucket.untyped_storage()
        if bucket.nbytes < FILE_BYTES or storage.nbytes() != bucket.nbytes:
            return None
        known = self._files.get(storage._cdata)
        if known is not None and not known[0].expired():
            return known[1]
        self._files = {key: it for key, it in self._files.items() if not it[0].expired()}
        if not storage.resizable() or not _has_room(2 * self._ranks * bucket.nbytes):
            return None
        descriptor, _ = storage._share_fd_cpu_()
        file = BufferFile(descriptor)
        self._files[storage._cdata] = StorageWeakRef(storage), file
        return file


def _has_room(nbytes: int) -> bool:
    """Tell whether there is so much memory for files; its lack would end the process."""
    if not os.path.isdir(SHARED_MEMORY):
        return False
    found = os.statvfs(SHARED_MEMORY)
    return nbytes <= found.f_bavail * found.f_frsize
