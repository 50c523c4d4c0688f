"""Shared-memory primitives for the ranks of a node: allocation, a barrier and small sums."""

import ctypes
import functools
import math
import mmap
import os
import platform
import secrets
import tempfile
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.protocol import Array
from hpc_dl.core.resources import boot_id
from hpc_dl.core.text import list_ranks
from hpc_dl.errors import HpcDlError


class NodeGroup(Protocol):
    """Bootstrap collectives among ranks that can share memory. Every rank must call each method."""

    rank: int
    size: int

    def broadcast(self, text: bytes) -> bytes:
        """Return the text of rank 0."""

    def all(self, succeeded: bool) -> bool:
        """Wait for all ranks, and return whether all of them have succeeded."""


class KeyValueStore(Protocol):
    """The subset of the ``torch.distributed.Store`` interface that ``StoreGroup`` uses."""

    def set(self, key: str, value: str) -> None: ...
    def get(self, key: str) -> bytes:
        """Wait for a key and return its value."""

    def add(self, key: str, amount: int) -> int:
        """Increment a counter and return its new value."""


class StoreGroup:
    """Implements ``NodeGroup`` on a key-value store. ``label`` must be unique within the store."""

    def __init__(self, store: KeyValueStore, label: str, rank: int, size: int):
        self.rank = rank
        self.size = size
        self._store = store
        self._label = label
        self._calls = 0

    def broadcast(self, text: bytes) -> bytes:
        key = self._next_key()
        if self.rank == 0:
            self._store.set(key, text.decode())
            return text
        return self._store.get(key)

    def all(self, succeeded: bool) -> bool:
        key = self._next_key()
        self._store.add(f"{key}/failed", not succeeded)
        if self._store.add(f"{key}/arrived", 1) == self.size:
            self._store.set(key, str(self._store.add(f"{key}/failed", 0)))
        return int(self._store.get(key)) == 0

    def _next_key(self) -> str:
        self._calls += 1
        return f"{self._label}/{self._calls}"


T = TypeVar("T")
#: The tmpfs for POSIX shared memory on Linux.
SHARED_MEMORY = "/dev/shm"
#: Each rank's counters have their own cache line, to avoid false sharing.
CACHE_LINE = 64


class SharedSegment(NamedTuple):
    """A shared allocation with one equally sized part for each rank of the node."""

    parts: list[NDArray[np.uint8]]
    memory: Any
    """The entire allocation, as a buffer."""
    start: int
    """The offset of this rank's part."""
    address: int
    nbytes: int

    def own(self) -> NDArray[np.uint8]:
        """Return this rank's part as an array that lives exactly as long as any view of it.

        A view of ``parts`` would instead keep their common base array alive.
        """
        return np.frombuffer(self.memory, np.uint8, self.nbytes, self.start)

    def views(self, flat: Array) -> list[Array] | None:
        """Return every rank's counterpart of ``flat``, or None if it is not in this segment."""
        start = flat.ctypes.data - self.address
        if start < 0 or start + flat.nbytes > self.nbytes:
            return None
        return [part[start : start + flat.nbytes].view(flat.dtype) for part in self.parts]


def allocate(node: NodeGroup, nbytes: int, used: int | None = None) -> SharedSegment:
    """Allocate ``nbytes`` of zeroed shared memory for each rank of ``node``. Collective.

    The memory is an unlinked file that every rank maps, and unmaps independently with its last
    view. MPI windows are not used because MPI frees leftover windows at exit in handle order, which
    deadlocks ranks that belong to different groups (seen with Open MPI 5.0).

    Args:
        used: Number of leading bytes of this rank's part that are ever accessed; by default all.

    Raises:
        HpcDlError: Shared memory is unavailable or too small. Raised on all ranks of the node.
    """
    if node.size == 1:
        alone = np.zeros(nbytes, np.uint8)
        return SharedSegment([alone], alone.data, 0, alone.ctypes.data, nbytes)
    # Parts are page-aligned, so that each rank's pages are local to its NUMA node.
    stride = -(-nbytes // mmap.PAGESIZE) * mmap.PAGESIZE
    file = _open_shared(node)
    try:
        reserved = stride if used is None else max(1, used)
        error = _reserve(file, node.size * stride, node.rank * stride, reserved)
        _raise_on_all(node, error is None, _no_room(node.size, nbytes, error))
        memory = mmap.mmap(file, node.size * stride)
    finally:
        os.close(file)
    whole = np.frombuffer(memory, np.uint8)
    parts = [whole[rank * stride :][:nbytes] for rank in range(node.size)]
    return SharedSegment(parts, memory, node.rank * stride, parts[node.rank].ctypes.data, nbytes)


class SharedWindows:
    """Tracks the live shared allocations, whose arrays can be reduced without a copy."""

    def __init__(self) -> None:
        # By the number of the allocation.
        self._segments: dict[int, SharedSegment] = {}
        self._allocations = 0

    def allocate(self, node: NodeGroup, nbytes: int) -> NDArray[np.uint8]:
        """Allocate zeroed memory. Collective: every rank of the node must call it."""
        segment = allocate(node, nbytes)
        memory = segment.own()
        self._allocations += 1
        self._segments[self._allocations] = segment
        weakref.finalize(memory, self._segments.pop, self._allocations, None)
        return memory

    def views(self, flat: Array) -> list[Array] | None:
        """Return every rank's counterpart of ``flat``, or None if it is in no allocation."""
        segments = list(self._segments.values())  # another thread may remove one
        address = flat.ctypes.data if segments else 0  # Too slow to repeat for each bucket.
        for segment in segments:
            if 0 <= address - segment.address <= segment.nbytes - flat.nbytes:
                return segment.views(flat)
        return None

    def clear(self) -> None:
        """Stop tracking all allocations. Memory that callers refer to stays valid."""
        self._segments.clear()


def _folder() -> str:
    return SHARED_MEMORY if os.path.isdir(SHARED_MEMORY) else tempfile.gettempdir()


def shared_memory_of_this_process() -> str:
    """Return an identifier that is equal for processes that can share memory from ``allocate``."""
    return f"{boot_id()}:{os.stat(_folder()).st_dev}"


def _open_shared(node: NodeGroup) -> int:
    """Create a file, open it on all ranks of the node, and unlink it."""
    name = node.broadcast(f"hpc_dl.{secrets.token_hex(16)}".encode())
    path = os.path.join(_folder(), name.decode())
    file = -1
    error = None
    try:
        if node.rank == 0:
            file, error = _open(path, os.O_CREAT | os.O_EXCL)
        node.all(True)
        if node.rank > 0:
            file, error = _open(path, 0)
        _raise_on_all(
            node,
            error is None,
            f"the ranks of this node cannot share files in {_folder()} ({error or 'on another'}); "
            "start them in one container, or with --ipc=host",
        )
    except RuntimeError:  # also raised by a store after a rank has exited
        if file >= 0:
            os.close(file)
        raise
    finally:
        if node.rank == 0 and file >= 0:
            os.unlink(path)
    return file


def _open(path: str, flags: int) -> tuple[int, OSError | None]:
    try:
        return os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | flags, 0o600), None
    except OSError as error:
        return -1, error


def _reserve(file: int, length: int, start: int, nbytes: int) -> OSError | None:
    """Reserve the memory now, since a shortage at first touch would be a SIGBUS."""
    try:
        os.ftruncate(file, length)
        os.posix_fallocate(file, start, nbytes)
    except OSError as error:
        return error
    return None


def _no_room(ranks: int, nbytes: int, error: OSError | None) -> str:
    stat = os.statvfs(_folder())
    return (
        f"the {ranks} ranks of this node need {ranks * nbytes >> 20} MiB of shared memory; "
        f"{_folder()} has {stat.f_bavail * stat.f_frsize >> 20} MiB free "
        f"({error or 'for another rank'}). Enlarge it (in a container: --shm-size or --ipc=host), "
        "or start fewer ranks on a node"
    )


def _raise_on_all(node: NodeGroup, succeeded: bool, message: str) -> None:
    """Raise an error on all ranks of the node if any of them has failed."""
    if not node.all(succeeded):
        raise HpcDlError(message)


@functools.cache
def fence() -> Callable[[], None]:
    """Return a function that acts as a memory fence for shared memory.

    x86 reorders neither stores with stores nor loads with loads, and no compiler moves accesses
    across Python calls, so no fence is needed there. Other architectures use a futex wake, which
    starts with a full barrier.
    """
    machine = platform.machine()
    if machine in ("x86_64", "AMD64", "i686"):
        return _no_fence
    word = ctypes.c_int(0)
    library = ctypes.PyDLL(None)
    futex = 221 if machine == "ppc64le" else 98
    wake = 1

    def full_barrier() -> None:
        library.syscall(futex, ctypes.byref(word), wake, 1)

    return full_barrier


def _no_fence() -> None:
    """Do nothing, since the processor already preserves the order."""


#: Number of integers that each rank can publish at a barrier.
NUMBERS = 3
#: Polls without yielding, about 40 ns each. On a contended core, a thread that yields is
#: rescheduled much later.
SPINS = 250
#: Further polls that yield but do not sleep, about 1 us each on an idle core. The other ranks are
#: usually this close, or are waiting for this very core.
EAGER_CHECKS = 100
#: Seconds between later checks; the kernel rounds this up to its timer slack of 50 us.
SLEEP_SECONDS = 1e-5
#: ``os.sched_yield`` holds the GIL, and ``time.sleep(0)`` does not yield the core.
_yield_core = ctypes.CDLL(None).sched_yield


class NodeBarrier:
    """A shared-memory barrier that yields the core while it waits.

    MPI's barriers spin, so on a fully subscribed node the communication thread would take the core
    from the backward pass. Here each rank counts its arrivals in shared memory and polls the other
    counters. It first yields and then sleeps between polls, releasing the GIL each time.
    """

    def __init__(self, node: NodeGroup):
        """Allocate the counters. Collective: every rank of the node must call it."""
        segment = allocate(node, CACHE_LINE)
        counters = [part.data.cast("q") for part in segment.parts]
        self._own = counters[node.rank]
        self._others = counters[: node.rank] + counters[node.rank + 1 :]
        self._counters = counters
        self._rank = node.rank
        self._process = os.getpid()
        self.timeout = math.inf
        """Seconds after which a waiting rank raises an error."""
        self.failure: Callable[[], HpcDlError | None] = lambda: None
        """Returns the error to raise if waiting is futile, and otherwise None. It lets a
        communicator report that a rank is lost, or is waiting elsewhere.
        """
        self._failed = False
        self._arrivals = 0
        self._exchanges = 0
        self._fence = fence()

    def wait(self) -> None:
        """Block until all ranks of the node have reached the barrier."""
        if self._failed or self._own[7]:
            self._check_usable()
        self._arrivals += 1
        # The fences order shared-memory writes before the arrival, and reads after it.
        self._fence()
        self._own[0] = self._arrivals
        for counter in self._others:
            checks = 0
            while counter[0] < self._arrivals and checks < SPINS:
                checks += 1
            if counter[0] < self._arrivals:
                self._wait_for(counter)
        self._fence()

    def in_rank_order(self, items: Iterable[T]) -> Iterator[T]:
        """Yield each item once the previous rank has finished with its corresponding item.

        All ranks must iterate over the same number of items. No rank waits for a higher one.
        """
        self._check_usable()
        for item in items:
            self._arrivals += 1
            if self._rank:
                self._wait_for(self._counters[self._rank - 1])
            self._fence()
            yield item
            self._fence()
            self._own[0] = self._arrivals

    def _check_usable(self) -> None:
        if self._failed and (error := self.failure()) is not None:
            raise error
        if self._own[7]:
            raise HpcDlError(
                "this process group was destroyed, or a rank did not come to an earlier collective "
                "in time; make a new one, or start the job again"
            )

    def _wait_for(self, counter: Any) -> None:
        """Block until another rank's counter has reached this rank's."""
        checks = 0
        while counter[0] < self._arrivals:
            checks += 1
            if checks < EAGER_CHECKS:
                _yield_core()
                continue
            if (error := self.failure()) is not None:
                self._fence()
                if counter[0] >= self._arrivals:  # It has arrived in the meantime.
                    break
                # Withdraw the arrival: a rank that was declared lost but resumes must not pass the
                # barrier and write to this rank's memory.
                self._own[0] -= 1
                self._failed = True
                raise error
            if counter[7]:
                self._fence()  # It may have arrived before it left.
                if counter[0] < self._arrivals:
                    raise HpcDlError(self._left())
            if checks == EAGER_CHECKS:
                deadline = time.monotonic() + self.timeout
            elif time.monotonic() > deadline:
                self.leave()  # Otherwise, later calls would be matched with this one.
                raise HpcDlError(self._late())
            time.sleep(SLEEP_SECONDS)

    def leave(self) -> None:
        """Mark this rank as gone, so that ranks waiting for it raise an error."""
        if os.getpid() == self._process:  # not in a forked child
            self._own[7] = 1

    def _left(self) -> str:
        left = [rank for rank, counter in enumerate(self._counters) if counter[7]]
        return (
            f"{list_ranks(left)} of the {len(self._counters)} on this node exited or destroyed "
            "the process group, while this rank waits in a collective; "
            "usual causes: an error there, or ranks with different numbers of batches"
        )

    def _late(self) -> str:
        late = [r for r, counter in enumerate(self._counters) if counter[0] < self._arrivals]
        return (
            f"after {self.timeout:.0f} s, this rank still waits in a collective for "
            f"{list_ranks(late)} of the {len(self._counters)} on this node; usual causes: a "
            "collective that only some ranks call, or a rank that has failed or hangs"
        )

    def exchange(self, *numbers: int) -> list[tuple[int, ...]]:
        """Wait for all ranks, and return the numbers that each one passed, in rank order.

        The numbers are double-buffered: before a rank overwrites a buffer, it has passed the other
        buffer's barrier, which every rank reaches only after reading this one.

        Args:
            numbers: At most ``NUMBERS`` integers, equally many on all ranks.
        """
        self._exchanges += 1
        start = 1 + NUMBERS * (self._exchanges % 2)
        for at, number in enumerate(numbers, start):
            self._own[at] = number
        self.wait()
        return [tuple(it[start : start + len(numbers)]) for it in self._counters]


class SmallSums:
    """Intra-node all-reduce of small arrays, with a single barrier.

    Each rank copies its array to shared memory and computes the full sum itself. That is more work
    than reducing one shard each, but saves the second barrier, which dominates for small arrays. It
    is faster than ``MPI_Allreduce``.

    The slots are double-buffered: before a rank overwrites a slot, it has passed the other slot's
    barrier, which every rank reaches only after reading this one.
    """

    def __init__(self, node: NodeGroup, barrier: NodeBarrier, max_bytes: int):
        """Allocate the slots. Collective: every rank of the node must call it."""
        self._barrier = barrier
        self._rank = node.rank
        segment = allocate(node, 2 * max_bytes)
        self._slots = {
            np.dtype(kind): [
                [part[at : at + max_bytes].view(kind) for part in segment.parts]
                for at in (0, max_bytes)
            ]
            for kind in (np.float32, np.float64)
        }
        self._turn = 0

    def sum(self, x: Array) -> None:
        """Sum a float32 or float64 array over the ranks, in place.

        All ranks add in the same order, so the results are bitwise identical.
        """
        self._turn ^= 1
        slots = self._slots[x.dtype][self._turn]
        count = x.size
        flat = x if x.ndim == 1 else x.reshape(count)
        slots[self._rank][:count] = flat
        self._barrier.wait()
        with np.errstate(all="ignore"):  # as in `kernels.reduce_in_place`
            np.add(slots[0][:count], slots[1][:count], out=flat)
            for slot in slots[2:]:
                flat += slot[:count]
