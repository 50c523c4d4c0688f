"""Buffers of other processes on this node, mapped from the files in memory that they lie in."""

import mmap
import os
import weakref
from weakref import WeakKeyDictionary

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.protocol import Array
from hpc_dl.comm.shm.memory import NodeBarrier

#: Bytes from which it is worth it to ask whether all ranks' arrays lie in files.
FILE_BYTES = 1 << 18


class BufferFile:
    """The file that a buffer of this process lies in, at its beginning.

    Others map it as long as this object is referred to.
    """

    def __init__(self, descriptor: int):
        self.descriptor = descriptor
        self.inode = os.fstat(descriptor).st_ino
        """Tells it from former files with this descriptor, and from those of other processes."""


#: The files of buffers that this process still refers to, by address.
_files: dict[int, BufferFile] = {}


def allocate_in_file(nbytes: int) -> NDArray[np.uint8]:
    """Return zeroed memory that other processes of this node can map, if it is worth it.

    Unlike memory that ranks allocate together, it does not depend on who they are.
    """
    if nbytes < FILE_BYTES:
        return np.zeros(nbytes, np.uint8)
    try:
        descriptor = os.memfd_create("hpc_dl")
    except OSError:  # too many open files
        return np.zeros(nbytes, np.uint8)
    try:
        os.posix_fallocate(descriptor, 0, nbytes)  # later, a lack of memory would be a bus error
        memory = np.frombuffer(mmap.mmap(descriptor, nbytes), np.uint8)
    except OSError:
        os.close(descriptor)
        return np.zeros(nbytes, np.uint8)
    address = memory.ctypes.data
    _files[address] = BufferFile(descriptor)
    weakref.finalize(memory, _free, address)
    return memory


def _free(address: int) -> None:
    os.close(_files.pop(address).descriptor)


def find_file(flat: Array) -> BufferFile | None:
    """Return the file that an array lies in, at its beginning; None: it does not."""
    return _files.get(flat.ctypes.data)


class MappedFiles:
    """Finds the counterparts of a buffer in the other processes of a node."""

    def __init__(self, barrier: NodeBarrier):
        self._barrier = barrier
        # What the ranks have exchanged -> the files; they agree on whether there is an entry.
        self._maps: WeakKeyDictionary[BufferFile, dict[object, list[Array] | None]]
        self._maps = WeakKeyDictionary()

    def views(self, flat: Array, file: BufferFile | None) -> list[Array] | None:
        """Wait for all ranks; return the buffers of all if each has told its file, and can be read.

        Args:
            flat: the buffer of this rank, 1-D; of the same length and type on all.
            file: where it lies; None: not in a file.
        """
        own = (os.getpid(), file.descriptor, file.inode) if file else (0, 0, 0)
        files = self._barrier.exchange(*own)
        if file is None or any(inode == 0 for _, _, inode in files):
            return None
        known, key = self._maps.setdefault(file, {}), (*files, flat.nbytes)
        if key not in known:
            mapped = [_map(*numbers, nbytes=flat.nbytes) for numbers in files]
            succeeded = all(part is not None for part in mapped)
            answers = self._barrier.exchange(succeeded, 0, 0)
            everywhere = all(answer for answer, _, _ in answers)
            known[key] = [part for part in mapped if part is not None] if everywhere else None
        found = known[key]
        return None if found is None else [part.view(flat.dtype) for part in found]


def _map(process: int, descriptor: int, inode: int, *, nbytes: int) -> Array | None:
    """Map a file that another process of this user has open; None if that is not possible.

    In another container the number of the process may be that of a different one here.
    """
    try:
        file = os.open(f"/proc/{process}/fd/{descriptor}", os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        found = os.fstat(file)
        if found.st_ino != inode or found.st_size < nbytes:
            return None
        return np.frombuffer(mmap.mmap(file, nbytes), np.uint8)
    except OSError:
        return None
    finally:
        os.close(file)
