"""Reduce-scatter and all-gather of flat buffers of which each rank has certain ranges.

The ranks of a node read each other's buffers where they lie, in shared memory: each byte is read
once by the rank that needs it. Between nodes, ranks with the same number on their nodes exchange
what these need.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

import numpy as np

from hpc_dl.comm.allreduce_by_shares import split_scale
from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.kernels import reduce_in_place
from hpc_dl.comm.protocol import Array, Communicator, Op
from hpc_dl.comm.shm.memory import NodeBarrier, allocate, shared_memory_of_this_process
from hpc_dl.core.arrays import concatenate
from hpc_dl.errors import HpcDlError

log = logging.getLogger("hpc_dl.comm")
T = TypeVar("T")

#: Ranges of a flat buffer, each from its first element to the one after its last.
Ranges = Sequence[tuple[int, int]]
#: The most ranks that exchange exactly their shards. That takes a Python call per rank and a
#: message per node; in larger jobs these cost more than the additional bytes of an all-reduce.
MAX_EXCHANGING_RANKS = 256


class Buffer(NamedTuple):
    """A flat buffer on each rank."""

    own: Any
    """An array, or a tensor on a GPU."""
    views: list[Any]
    """Those of all ranks that share memory with this one, in their order."""


class GatheredBuffers(Protocol):
    """Buffers of which each rank changes a part; all ranks make the same calls in one order."""

    def allocate(self, nbytes: int) -> Buffer:
        """Return buffers of bytes, which are zero."""

    def allgather(self, buffer: Buffer, ranges: Sequence[Ranges]) -> None:
        """Overwrite the ranges of the other ranks with what these have there.

        Args:
            buffer: any type.
            ranges: by rank.
        """


def host_shards(comm: Communicator) -> "HostShards | AllReduceShards":
    """Return the collectives for host buffers that suit the world size. Collective."""
    if comm.size > MAX_EXCHANGING_RANKS:
        return AllReduceShards(comm, comm.allocate)
    return HostShards(comm)


class HostShards:
    """The collectives on host memory."""

    def __init__(self, comm: Communicator):
        """Find the ranks that share memory; all ranks of ``comm`` call this."""
        self._rank = comm.rank
        self._nodes = _nodes(comm)
        """The ranks of each node."""
        self._cross: Communicator | None = comm
        """One rank of each node, all with the same number there; None where there is one node."""
        self._barrier: NodeBarrier | None = None
        self._group: CommunicatorGroup | None = None
        if len(self._nodes[0]) > 1:
            self._share_memory(comm)
        ranks = next(ranks for ranks in self._nodes if comm.rank in ranks)
        self._local = ranks.index(comm.rank)

    def _share_memory(self, comm: Communicator) -> None:
        """Let the ranks of each node share memory, or treat each as a node of its own."""
        node, cross = comm, None
        if len(self._nodes) > 1:
            place = next(
                (n, r.index(comm.rank)) for n, r in enumerate(self._nodes) if comm.rank in r
            )
            parts = comm.split(place[0]), comm.split(place[1])
            assert parts[0] is not None
            node, cross = parts[0], parts[1]
        group = CommunicatorGroup(node)
        try:
            barrier = NodeBarrier(group)
            if isinstance(comm, BaseCommunicator):  # also for a rank that is lost on another node
                barrier.failure = comm.failure
        except HpcDlError as error:  # on all ranks of this node
            log.warning("ranks of one node send messages to each other: %s", error)
            barrier = None
        if CommunicatorGroup(comm).all(barrier is not None):
            self._group, self._barrier, self._cross = group, barrier, cross
        else:
            self._nodes = [[rank] for rank in range(comm.size)]

    def allocate(self, nbytes: int, used: int | None = None) -> Buffer:
        """Return buffers of bytes; see ``Shards``.

        Args:
            used: those at the front of this rank's that are ever touched; None: all.

        Raises:
            HpcDlError: on all ranks of the node: there is not enough shared memory.
        """
        if self._group is None:
            own = np.zeros(nbytes, np.uint8)
            return Buffer(own, [own])
        segment = allocate(self._group, nbytes, used)
        return Buffer(segment.own(), segment.parts)

    def reduce_scatter(
        self, buffer: Buffer, bounds: Sequence[int], outs: Sequence[Array], op: Op, scale: float
    ) -> None:
        """Reduce the buffers of all ranks, and write this rank's shard of the result to ``outs``.

        Other ranks may read the buffer until this rank's next call has returned.

        Args:
            buffer: Viewed as the data type that is reduced.
            bounds: The shard of rank r is ``bounds[r]:bounds[r + 1]``.
            outs: Flat arrays whose total length is that of this rank's shard.
            op: SUM, MIN, MAX or PRODUCT.
            scale: A factor on the result.
        """
        self._wait()
        if self._cross is None:
            _reduce(buffer.views, bounds[self._rank], outs, op, scale)
            return
        dtype = buffer.own.dtype
        inside, between = split_scale(dtype, scale, len(self._nodes[0]))
        sent = []
        for ranks in self._nodes:
            owner = ranks[self._local]
            sums = np.empty(bounds[owner + 1] - bounds[owner], dtype)
            _reduce(buffer.views, bounds[owner], [sums], op, inside)
            sent.append(sums)
        _reduce(self._cross.alltoall(sent), 0, outs, op, between)

    def allgather(self, buffer: Buffer, ranges: Sequence[Ranges]) -> None:
        """Exchange the ranges; see ``Shards``."""
        own = buffer.own
        if self._cross is not None and len(self._nodes) > 1:
            sent = np.concatenate([own[:0], *(own[lo:hi] for lo, hi in ranges[self._rank])])
            received = self._cross.allgather(sent)
            for ranks, values in zip(self._nodes, received, strict=True):
                if (owner := ranks[self._local]) != self._rank:
                    fill(own, ranges[owner], values)
        self._wait()
        for local, view in enumerate(buffer.views):
            if local != self._local:
                for ranks in self._nodes:
                    for lo, hi in ranges[ranks[local]]:
                        own[lo:hi] = view[lo:hi]
        self._wait()  # Who goes on may change its part.

    @property
    def is_one_node(self) -> bool:
        """Whether there are several ranks, and all share memory."""
        return self._cross is None

    def in_rank_order(self, items: Iterable[T]) -> Iterator[T]:
        """Yield each when the ranks before this one are done with it; only if ``is_one_node``."""
        assert self._barrier is not None
        return self._barrier.in_rank_order(items)

    def _wait(self) -> None:
        if self._barrier is not None:
            self._barrier.wait()


class AllReduceShards:
    """``GatheredBuffers`` built on all-reduce, whose cost in Python is independent of the job size.

    This serves host buffers in large jobs, communicators without a native all-gather of device
    tensors, such as Horovod, and shards that are too uneven for one. For the other device buffers,
    see ``hpc_dl.torch.zero.device_layout``.
    """

    def __init__(self, comm: Communicator, allocate: Callable[[int], Any]):
        """Wrap a communicator.

        Args:
            allocate: Returns a zeroed flat array or device tensor of this many bytes.
        """
        self._comm, self._allocate = comm, allocate

    def allocate(self, nbytes: int) -> Buffer:
        """Return a zeroed byte buffer."""
        own = self._allocate(nbytes)
        return Buffer(own, [own])

    def allgather(self, buffer: Buffer, ranges: Sequence[Ranges]) -> None:
        """All-gather the ranges, which together must cover every byte except padding."""
        _gather_by_allreduce(self._comm, buffer.own, ranges[self._comm.rank])


class PrivateHostBuffers:
    """``GatheredBuffers`` where ranks may be lost: those that are left can make a call again."""

    def __init__(self, comm: Communicator):
        self._comm = comm

    def allocate(self, nbytes: int) -> Buffer:
        """Return buffers of bytes; see ``GatheredBuffers``."""
        own = np.zeros(nbytes, np.uint8)
        return Buffer(own, [own])

    def allgather(self, buffer: Buffer, ranges: Sequence[Ranges]) -> None:
        """Exchange the ranges; see ``GatheredBuffers``."""
        if not any(ranges):
            return
        comm, own = self._comm, buffer.own
        if comm.size > MAX_EXCHANGING_RANKS:
            # On a copy, because the survivors of a rank failure need their shards to try again.
            own[:] = _gather_by_allreduce(comm, concatenate([own]), ranges[comm.rank])
            return
        sent = concatenate([own[:0], *(own[lo:hi] for lo, hi in ranges[comm.rank])])
        for rank, values in enumerate(self._allgather(sent)):
            if rank != comm.rank:
                fill(own, ranges[rank], values)

    def _allgather(self, sent: Any) -> Sequence[Any]:
        return self._comm.allgather(sent)


def _gather_by_allreduce(comm: Communicator, flat: Any, own: Ranges) -> Any:
    """Zero the bytes outside this rank's ranges, then take their maximum over the ranks."""
    end = 0
    for lo, hi in (*sorted(own), (len(flat), len(flat))):
        gap, end = flat[end:lo], hi
        if isinstance(gap, np.ndarray):
            gap.fill(0)
        else:
            gap.zero_()
    comm.allreduce(flat, Op.MAX)
    return flat


def _reduce(
    buffers: Sequence[Array], start: int, outs: Sequence[Array], op: Op, scale: float
) -> None:
    """Combine what buffers have from ``start`` on into flat arrays, one after the other."""
    for out in outs:
        parts = [buffer[start : start + len(out)] for buffer in buffers]
        reduce_in_place(parts, 0, len(out), op, scale, out=[out])
        start += len(out)


def fill(buffer: Any, ranges: Ranges, values: Any) -> None:
    """Write values, which follow each other, to the ranges of a buffer."""
    at = 0
    for lo, hi in ranges:
        buffer[lo:hi] = values[at : at + hi - lo]
        at += hi - lo


def _nodes(comm: Communicator) -> list[list[int]]:
    """Return the ranks that share memory, node by node; each alone where nodes differ in size."""
    own = f"{shared_memory_of_this_process()} {comm.cross_rank if comm.cross_size > 1 else 0}"
    names = [x.tobytes() for x in comm.allgather(np.frombuffer(own.encode(), np.uint8))]
    by_name: dict[bytes, list[int]] = {}
    for rank, name in enumerate(names):
        by_name.setdefault(name, []).append(rank)
    nodes = list(by_name.values())
    if len({len(ranks) for ranks in nodes}) > 1:
        return [[rank] for rank in range(comm.size)]
    return nodes


class CommunicatorGroup:
    """The ranks of a communicator, as ``NodeGroup``."""

    def __init__(self, comm: Communicator):
        self.rank, self.size, self._comm = comm.rank, comm.size, comm

    def broadcast(self, text: bytes) -> bytes:
        """Return the text of rank 0."""
        return self._comm.allgather(np.frombuffer(text, np.uint8))[0].tobytes()

    def all(self, succeeded: bool) -> bool:
        """Tell whether all ranks have succeeded, once all of them have called this."""
        return bool(self._comm.allgather_into_array(np.array([succeeded], np.int64)).all())
