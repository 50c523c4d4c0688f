"""Memory that the ranks of a node share, and a barrier and sums on it."""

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
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.protocol import Array
from hpc_dl.errors import HpcDlError


class NodeGroup(Protocol):
    """Some ranks that can reach the same memory; all of them call the methods alike."""

    rank: int
    size: int

    def broadcast(self, text: bytes) -> bytes:
        """Return the text of rank 0."""

    def all(self, succeeded: bool) -> bool:
        """Tell whether all ranks have succeeded, once all of them have called this."""


class Store(Protocol):
    """Values that processes give each other by name, as a ``Store`` of ``torch.distributed``."""

    def set(self, key: str, value: str) -> None: ...
    def get(self, key: str) -> bytes:
        """Return a value, once there is one."""

    def add(self, key: str, amount: int) -> int:
        """Add to a number, and return the sum."""


class StoreGroup:
    """Ranks that meet in a store."""

    def __init__(self, store: Store, label: str, rank: int, size: int):
        """Take part in the group that no other of this store shares the ``label`` with."""
        self.rank, self.size = rank, size
        self._store, self._label, self._calls = store, label, 0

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
#: Where Linux keeps files in memory.
SHARED_MEMORY = "/dev/shm"
#: A counter that each rank writes has a cache line of its own.
CACHE_LINE = 64


class SharedSegment(NamedTuple):
    """A shared allocation: a part for each rank of the node, all of the same size."""

    parts: list[NDArray[np.uint8]]
    memory: Any
    """The whole of it, as a buffer."""
    start: int
    """The offset of this rank's part."""
    address: int
    nbytes: int

    def own(self) -> NDArray[np.uint8]:
        """Return this rank's part as an array that lives as long as any view of it.

        A view of ``parts`` would keep alive what they all are views of.
        """
        return np.frombuffer(self.memory, np.uint8, self.nbytes, self.start)

    def views(self, flat: Array) -> list[Array] | None:
        """Return every rank's counterpart of ``flat`` if it lies in this rank's part."""
        start = flat.ctypes.data - self.address
        if start < 0 or start + flat.nbytes > self.nbytes:
            return None
        return [part[start : start + flat.nbytes].view(flat.dtype) for part in self.parts]


def allocate(node: NodeGroup, nbytes: int, used: int | None = None) -> SharedSegment:
    """Allocate ``nbytes`` for each rank of ``node``, zeroed; all of them call it alike.

    The memory is a file without a name that every rank maps. Unlike a window of MPI each rank frees
    it by itself, with its last view: MPI frees the windows that are left when the program ends in
    the order of its handles, and ranks whose groups differ then wait for each other for ever (seen
    with Open MPI 5.0).

    Args:
        used: the bytes at the front of this rank's part that are ever touched; None: all.

    Raises:
        HpcDlError: on all ranks of the node: there is not that much, or no shared memory.
    """
    if node.size == 1:
        alone = np.zeros(nbytes, np.uint8)
        return SharedSegment([alone], alone.data, 0, alone.ctypes.data, nbytes)
    # Parts begin on pages of their own: each rank's pages are then near its core.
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


class Windows:
    """Shared allocations as long as they are referred to, in which no copy is needed."""

    def __init__(self) -> None:
        # By the number of the allocation.
        self._segments: dict[int, SharedSegment] = {}
        self._allocations = 0

    def allocate(self, node: NodeGroup, nbytes: int) -> NDArray[np.uint8]:
        """Return zeroed memory; all ranks of the node call this alike."""
        segment = allocate(node, nbytes)
        memory = segment.own()
        self._allocations += 1
        self._segments[self._allocations] = segment
        weakref.finalize(memory, self._segments.pop, self._allocations, None)
        return memory

    def views(self, flat: Array) -> list[Array] | None:
        """Return the counterparts of ``flat`` on all ranks, if it lies in such memory."""
        for segment in list(self._segments.values()):  # another thread may remove one
            views = segment.views(flat)
            if views is not None:
                return views
        return None

    def clear(self) -> None:
        """Forget all allocations; what callers refer to stays."""
        self._segments.clear()


def _folder() -> str:
    return SHARED_MEMORY if os.path.isdir(SHARED_MEMORY) else tempfile.gettempdir()


def shared_memory_of_this_process() -> str:
    """Name the memory that ``allocate`` takes: processes that can share it give the same name."""
    return (
        f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}:{os.stat(_folder()).st_dev}"
    )


def _open_shared(node: NodeGroup) -> int:
    """Open one new file on all ranks of the node, and remove its name."""
    name = node.broadcast(f"hpc_dl.{secrets.token_hex(16)}".encode())
    path = os.path.join(_folder(), name.decode())
    file, error = -1, None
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
    except RuntimeError:  # also of a store, where a rank has ended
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
    """Reserve the memory now: later, its lack would be a bus error at the first access."""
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
    """Raise an error on all ranks of the node if one has not succeeded."""
    if not node.all(succeeded):
        raise HpcDlError(message)


@functools.cache
def fence() -> Callable[[], None]:
    """Return a memory fence, which orders this rank's accesses to shared memory.

    Processors of the kind x86 show the writes of a core to others in their order, and read in
    order; and no compiler moves accesses across calls of Python's. Elsewhere a system call serves
    that asks whether threads wait at an address: it begins with a full barrier.
    """
    machine = platform.machine()
    if machine in ("x86_64", "AMD64", "i686"):
        return _no_fence
    word, library = ctypes.c_int(0), ctypes.PyDLL(None)
    futex, wake = (221 if machine == "ppc64le" else 98), 1

    def full_barrier() -> None:
        library.syscall(futex, ctypes.byref(word), wake, 1)

    return full_barrier


def _no_fence() -> None:
    """Order nothing, as the processor does it."""


#: Integers that ranks can give each other at a barrier.
NUMBERS = 3
#: Checks of a counter that keep the core, 40 nanoseconds each: where other processes want it, one
#: that yields it gets it back much later.
SPINS = 250
#: Further checks without a sleep, a microsecond each if no other thread wants the core: the
#: other ranks are usually that near, or wait for this very core.
EAGER_CHECKS = 100
#: Seconds between later checks; the kernel rounds this up to its timer slack of 50 us.
SLEEP_SECONDS = 1e-5
#: Python's own os.sched_yield keeps Python's lock, time.sleep(0) the core.
_yield_core = ctypes.CDLL(None).sched_yield


class NodeBarrier:
    """A barrier that leaves the core to other threads while it waits.

    MPI's barriers spin: on a node filled with ranks, a communication thread that spins takes the
    core from the thread that computes gradients. Here each rank counts its arrivals in shared
    memory. It yields the core between checks of the others' counts, after a moment sleeps, and
    releases Python's lock all the while.
    """

    def __init__(self, node: NodeGroup):
        """Allocate the counters; all ranks of the node call this."""
        segment = allocate(node, CACHE_LINE)
        counters = [part.data.cast("q") for part in segment.parts]
        self._own = counters[node.rank]
        self._others = counters[: node.rank] + counters[node.rank + 1 :]
        self._counters, self._rank = counters, node.rank
        self._process = os.getpid()
        self.timeout = math.inf
        """Seconds after which a rank waits no longer for the others, and raises an error."""
        self.failure: Callable[[], HpcDlError | None] = lambda: None
        """Returns the error to raise if there is no use in waiting, else None: for ranks that
        learn in another way that one is lost, or waits for others."""
        self._failed = False
        self._arrivals = self._exchanges = 0
        self._fence = fence()

    def wait(self) -> None:
        """Return once all ranks of the node have called this as often as this one."""
        if self._failed or self._own[7]:
            self._check_usable()
        self._arrivals += 1
        # The fences order what was written to shared memory before the arrival, and what is
        # read from it afterwards.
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
        """Yield each item when the rank before this one has asked for its next.

        All ranks loop over equally many. None waits for those after it.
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
        """Return once another rank has counted as many arrivals as this one."""
        checks = 0
        while counter[0] < self._arrivals:
            checks += 1
            if checks < EAGER_CHECKS:
                _yield_core()
                continue
            if (error := self.failure()) is not None:
                self._fence()
                if counter[0] >= self._arrivals:  # It has come since.
                    break
                # One that counts as lost, and runs again, must not take this for an arrival,
                # and write to the memory of this rank.
                self._own[0] -= 1
                self._failed = True
                raise error
            if counter[7]:
                self._fence()  # It may have come before it left.
                if counter[0] < self._arrivals:
                    raise HpcDlError(self._left())
            if checks == EAGER_CHECKS:
                deadline = time.monotonic() + self.timeout
            elif time.monotonic() > deadline:
                self.leave()  # The ranks would take each other's later calls for this one.
                raise HpcDlError(self._late())
            time.sleep(SLEEP_SECONDS)

    def leave(self) -> None:
        """Let the other ranks raise an error where they wait for this one, which comes no more."""
        if os.getpid() == self._process:  # not in a forked child
            self._own[7] = 1

    def _left(self) -> str:
        left = [str(rank) for rank, counter in enumerate(self._counters) if counter[7]]
        return (
            f"rank(s) {', '.join(left)} of the {len(self._counters)} on this node have ended, or "
            "have destroyed the process group, while this one waits for them in a collective; "
            "usual causes: an error there, or ranks with different numbers of batches"
        )

    def _late(self) -> str:
        late = [r for r, counter in enumerate(self._counters) if counter[0] < self._arrivals]
        return (
            f"after {self.timeout:.0f} s, rank(s) {', '.join(map(str, late))} of the "
            f"{len(self._counters)} on this node have not called the collective that this one is "
            "in; usual causes: one that only some ranks call, or a rank that has failed or hangs"
        )

    def exchange(self, *numbers: int) -> list[tuple[int, ...]]:
        """Wait for all ranks, and return the numbers that each has given, by rank.

        They have two places in turn: a rank that writes to one again has since passed the barrier
        of the other, and so have all ranks after they had read this one.

        Args:
            numbers: up to NUMBERS, equally many on all ranks.
        """
        self._exchanges += 1
        start = 1 + NUMBERS * (self._exchanges % 2)
        for at, number in enumerate(numbers, start):
            self._own[at] = number
        self.wait()
        return [tuple(it[start : start + len(numbers)]) for it in self._counters]


class SmallSums:
    """Sums of small arrays inside a node, with one barrier.

    Each rank copies its array to shared memory, and sums all of them for itself. That is more work
    than to share the sum, but saves a second barrier, which for a small array is most of the time:
    it takes less than MPI's own all-reduce.

    There are two slots for each rank, used in turn. A rank that writes to a slot again has since
    passed the barrier of the other slot, and so have all ranks after they had read this one.
    """

    def __init__(self, node: NodeGroup, barrier: NodeBarrier, max_bytes: int):
        """Allocate the slots; all ranks of the node call this."""
        self._barrier, self._rank = barrier, node.rank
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
        """Replace ``x``, of float32 or float64, by the sum over the ranks.

        All ranks add in the same order, so they get the same bits.
        """
        self._turn ^= 1
        slots, count = self._slots[x.dtype][self._turn], x.size
        flat = x if x.ndim == 1 else x.reshape(count)
        slots[self._rank][:count] = flat
        self._barrier.wait()
        with np.errstate(all="ignore"):  # as in `kernels.reduce_in_place`
            np.add(slots[0][:count], slots[1][:count], out=flat)
            for slot in slots[2:]:
                flat += slot[:count]
