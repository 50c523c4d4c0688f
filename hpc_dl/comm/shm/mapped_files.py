"""Zero-copy access to the buffers of other processes on this node, through memory files."""

import mmap
import os
import weakref
from weakref import WeakKeyDictionary

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.protocol import Array
from hpc_dl.comm.shm.memory import NodeBarrier

#: Minimum size for which it is worth checking whether all ranks' arrays are backed by files.
FILE_BYTES = 1 << 18


class BufferFile:
    """The memory file that backs a buffer of this process, starting at offset 0.

    Other processes keep it mapped while this object is alive.
    """

    def __init__(self, descriptor: int):
        self.descriptor = descriptor
        self.inode = os.fstat(descriptor).st_ino
        """Distinguishes the file from earlier ones with this descriptor, and from other processes'.
        """


#: The files of this process's live buffers, by address.
_files: dict[int, BufferFile] = {}


def allocate_in_file(nbytes: int) -> NDArray[np.uint8]:
    """Allocate zeroed memory that other processes on this node can map, if it is large enough.

    Unlike a collective allocation, it stays usable when the set of ranks changes.
    """
    if nbytes < FILE_BYTES:
        return np.zeros(nbytes, np.uint8)
    try:
        descriptor = os.memfd_create("hpc_dl")
    except (AttributeError, OSError):  # a Python built without it, or too many open files
        return np.zeros(nbytes, np.uint8)
    try:
        # Otherwise, running out of memory would be a SIGBUS at first touch.
        os.posix_fallocate(descriptor, 0, nbytes)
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
    """Return the file that starts at the address of ``flat``, or None."""
    return _files.get(flat.ctypes.data)


class MappedFiles:
    """Finds the counterparts of a buffer in the other processes of a node."""

    def __init__(self, barrier: NodeBarrier):
        self._barrier = barrier
        # Maps the exchanged file identifiers to their mappings. Either all ranks have an entry or
        # none has.
        self._maps: WeakKeyDictionary[BufferFile, dict[object, list[Array] | None]]
        self._maps = WeakKeyDictionary()

    def views(self, flat: Array, file: BufferFile | None) -> list[Array] | None:
        """Wait for all ranks, and return their buffers if every one is backed by a readable file.

        Args:
            flat: This rank's 1-D buffer, with the same length and dtype on all ranks.
            file: The file that backs it, if any.
        """
        own = (os.getpid(), file.descriptor, file.inode) if file else (0, 0, 0)
        files = self._barrier.exchange(*own)
        if file is None or any(inode == 0 for _, _, inode in files):
            return None
        known = self._maps.setdefault(file, {})
        key = (*files, flat.nbytes)
        if key not in known:
            mapped = [_map(*numbers, nbytes=flat.nbytes) for numbers in files]
            succeeded = all(part is not None for part in mapped)
            answers = self._barrier.exchange(succeeded, 0, 0)
            everywhere = all(answer for answer, _, _ in answers)
            if everywhere:
                known[key] = [part for part in mapped if part is not None]
            else:
                known[key] = None
        found = known[key]
        if found is None:
            return None
        return [part.view(flat.dtype) for part in found]


def _map(process: int, descriptor: int, inode: int, *, nbytes: int) -> Array | None:
    """Map a file that another process of this user has open, or return None if that fails.

    If the process is in another container, its id may refer to a different process here.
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
