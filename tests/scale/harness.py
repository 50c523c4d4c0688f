"""Count what a rank does in a job that is too large to run here.

There are two kinds of world. In a *simulated* one, the real code of a single rank runs against
``MirrorCommunicator``, or against a store that holds the other ranks' entries. In a *threaded* one,
a few hundred real ranks are threads of this process, and talk over real sockets.
"""

import os
import resource
import sys
import threading
import time
import tracemalloc
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from types import SimpleNamespace
from unittest import mock

import numpy as np

from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.kernels import scale_in_place
from hpc_dl.comm.protocol import Op

SIZES = (64, 512, 8192)
PER_NODE = 8


def roles(size):
    """Return the ranks worth measuring: rank 0, another node's leader, and an ordinary rank."""
    return {"rank 0": 0, "leader": PER_NODE, "ordinary": size - 1}


def node_of(rank, per_node=PER_NODE):
    return f"nid{rank // per_node:06d}"


# --- counters -------------------------------------------------------------------------


@dataclass
class Usage:
    """What the process used within ``measured``."""

    cpu: float = 0.0
    """CPU seconds of the calling thread. Report them; tests assert the counts."""
    lines: int = 0
    """Executed lines of hpc_dl in the calling thread, which show Python loops over all ranks."""
    memory: int = 0
    """Peak bytes allocated by Python and NumPy."""
    sockets: int = 0
    threads: int = 0
    """The sockets and Python threads that were added and still exist."""
    files: Counter = field(default_factory=Counter)
    """File system calls of all threads, by audit event: ``open``, ``os.rename``, ``os.scandir``."""


_FILE_EVENTS = {
    "open",
    "os.rename",
    "os.remove",
    "os.mkdir",
    "os.rmdir",
    "os.scandir",
    "os.listdir",
}
_watched = []


def _audit(event, args):
    if _watched and event in _FILE_EVENTS and isinstance(args[0], str | os.PathLike):
        for folder, usage in _watched:
            if os.fspath(args[0]).startswith(folder):
                usage.files[event] += 1


sys.addaudithook(_audit)


def open_sockets():
    count = 0
    for entry in os.scandir("/proc/self/fd"):
        with suppress(OSError):  # closed meanwhile
            count += os.readlink(entry.path).startswith("socket:")
    return count


@contextmanager
def measured(folder=None, lines=False, memory=False):
    """Yield a ``Usage`` that is complete at the end. ``lines`` and ``memory`` inflate its ``cpu``.

    Args:
        folder: Count the file system calls below it.
    """
    usage, sockets, threads = Usage(), open_sockets(), set(threading.enumerate())

    def count_line(frame, event, arg):
        usage.lines += event == "line"
        return count_line

    def trace(frame, event, arg):
        return count_line if frame.f_globals.get("__name__", "").startswith("hpc_dl") else None

    earlier = sys.gettrace()
    if folder is not None:
        _watched.append((os.fspath(folder), usage))
    if memory:
        tracemalloc.start()
    if lines:
        sys.settrace(trace)
    begin = time.thread_time()
    try:
        yield usage
    finally:
        usage.cpu = time.thread_time() - begin
        sys.settrace(earlier)
        if memory:
            usage.memory = tracemalloc.get_traced_memory()[1]
            tracemalloc.stop()
        if folder is not None:
            _watched.pop()
        usage.sockets = open_sockets() - sockets
        usage.threads = len(set(threading.enumerate()) - threads)


class CountingStore:
    """Wraps a ``torch.distributed`` store, and counts its operations and the bytes it returns."""

    def __init__(self, store):
        self._store, self.operations, self.received = store, Counter(), 0

    def __getattr__(self, name):
        method = getattr(self._store, name)
        if not callable(method):
            return method

        def call(*args):
            # The server looks up each key of a list.
            self.operations[name] += len(args[0]) if args and isinstance(args[0], list) else 1
            result = method(*args)
            values = result if isinstance(result, list) else [result]
            self.received += sum(len(value) for value in values if isinstance(value, bytes))
            return result

        return call


# --- a simulated world ----------------------------------------------------------------


class MirrorCommunicator(BaseCommunicator):
    """One rank of a large job in which every other rank passes what this one passes.

    ``calls`` counts collectives by name, and ``received`` the bytes that they return to this rank.
    Communicators that are split off add to the same counters.
    """

    name = "mirror"

    def __init__(self, rank, size, per_node=PER_NODE, counts=None):
        super().__init__(rank, size)
        self.cross_rank, self.local_rank = divmod(rank, per_node)
        self.cross_size, self.local_size = -(-size // per_node), min(per_node, size)
        self._counts = counts or SimpleNamespace(calls=Counter(), received=0)

    @property
    def calls(self):
        return self._counts.calls

    @property
    def received(self):
        return self._counts.received

    def reset(self):
        self._counts.calls.clear()
        self._counts.received = 0

    def _count(self, name, nbytes):
        self._counts.calls[name] += 1
        self._counts.received += nbytes

    def _allreduce(self, flat, op, scale):
        self._count("allreduce", flat.nbytes)
        if op is Op.SUM and flat.dtype.kind in "iu":
            flat *= np.array(self.size).astype(flat.dtype)
        elif op is Op.SUM:
            scale *= self.size
        elif op is Op.PRODUCT:
            flat **= self.size
        scale_in_place(flat, scale)

    def _allgather(self, x):
        self._count("allgather", x.nbytes * self.size)
        return [x.copy()] * self.size

    def _allgather_into_array(self, row):
        self._count("allgather", row.nbytes * self.size)
        return np.tile(row, (self.size, 1))

    def _broadcast(self, flat, root):
        self._count("broadcast", flat.nbytes)

    def _alltoall(self, parts):
        self._count("alltoall", parts[self.rank].nbytes * self.size)
        return [parts[self.rank].copy()] * self.size

    def _barrier(self):
        self._count("barrier", 0)

    def split(self, color, key=0):
        """Split by node or by local rank, which ``key`` tells apart on rank 0; else copy."""
        self._count("split", 0)
        if color is None:
            return None
        if (color, key) == (self.cross_rank, self.local_rank) and color != key:
            return type(self)(self.local_rank, self.local_size, counts=self._counts)
        if (color, key) == (self.local_rank, self.cross_rank) and color != key:
            return type(self)(self.cross_rank, self.cross_size, 1, self._counts)
        return type(self)(self.rank, self.size, self.local_size, self._counts)


# --- a threaded world -----------------------------------------------------------------

_here = threading.local()


@contextmanager
def ranks_on_nodes():
    """Let each thread claim a node, with the function that this yields."""
    from hpc_dl.comm.torch import communicator as torch_distributed

    with mock.patch.multiple(
        torch_distributed,
        find_place=lambda: SimpleNamespace(node=_here.node),
        shared_memory_of_this_process=lambda: _here.node,
        _own_address=lambda nodes: "127.0.0.1",
    ):
        yield lambda node: setattr(_here, "node", node)


@contextmanager
def threaded_world(size, per_node=PER_NODE, store=None):
    """Yield a function that calls another with each rank's ``torch`` communicator, in parallel.

    Args:
        store: A function of the rank that returns its store. By default all share a ``HashStore``.
    """
    import torch.distributed as dist

    from hpc_dl.comm.torch.communicator import JobRanks, TorchCommunicator
    from hpc_dl.comm.torch.store import JobIdentity

    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    shared = dist.HashStore()

    def connect(rank):
        claim(node_of(rank, per_node))
        ranks = JobRanks(JobIdentity(store(rank) if store else shared, rank, size))
        return TorchCommunicator(ranks, range(size), "world")

    with ThreadPoolExecutor(size) as threads:
        with ranks_on_nodes() as claim:
            comms = list(threads.map(connect, range(size)))
        try:
            yield lambda call: list(threads.map(call, comms))
        finally:
            # This also ends the waits of ranks whose peers have failed.
            for comm in comms:
                comm._ranks.close()
            list(threads.map(TorchCommunicator.close, comms))
