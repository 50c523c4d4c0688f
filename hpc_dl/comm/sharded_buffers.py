"""Reduce-scatter and all-gather for ZeRO's flat buffers, whose shards may differ in size.

The ranks of a node read each other's buffers directly in shared memory, so each byte is read once,
by the rank that needs it. Between nodes, ranks with the same local rank exchange their shards.
Large jobs use all-reduces instead.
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

#: Half-open (start, stop) ranges of a flat buffer.
Ranges = Sequence[tuple[int, int]]
#: The most ranks that exchange exactly their shards. That takes a Python call per rank and a
#: message per node; in larger jobs these cost more than the additional bytes of an all-reduce.
MAX_EXCHANGING_RANKS = 256


class Buffer(NamedTuple):
    """A flat buffer that is allocated on every rank."""

    own: Any
    """This rank's array or device tensor."""
    views: list[Any]
    """The buffers of all ranks that share memory with this one, by local rank."""


class GatheredBuffers(Protocol):
    """Allocates and all-gathers sharded buffers. Every method is collective."""

    def allocate(self, nbytes: int) -> Buffer:
        """Return a zeroed byte buffer."""

    def allgather(self, buffer: Buffer, ranges: Sequence[Ranges]) -> None:
        """Overwrite the ranges of the other ranks with their values.

        Args:
            ranges: The ranges that each rank owns, by rank.
        """


class ScatteredBuffers(GatheredBuffers, Protocol):
    """``GatheredBuffers`` that can also be reduce-scattered."""

    def reduce_scatter(
        self, buffer: Buffer, bounds: Sequence[int], outs: Sequence[Any], op: Op, scale: float
    ) -> None:
        """Reduce the buffers of all ranks; see ``HostShards.reduce_scatter``."""


def host_shards(comm: Communicator) -> ScatteredBuffers:
    """Return the collectives for host buffers that suit the world size. Collective."""
    if comm.size > MAX_EXCHANGING_RANKS:
        return AllReduceShards(comm, comm.allocate)
    return HostShards(comm)


class HostShards:
    """Reduce-scatter and all-gather of host buffers, through shared memory within each node."""

    def __init__(self, comm: Communicator):
        """Find the ranks that share memory. Collective: every rank must call it."""
        self._rank = comm.rank
        self._nodes = _nodes(comm)
        """The ranks of each node."""
        self._cross: Communicator | None = comm
        """The ranks with this local rank, one per node; None if there is only one node."""
        self._barrier: NodeBarrier | None = None
        self._group: CommunicatorGroup | None = None
        if len(self._nodes[0]) > 1:
            self._share_memory(comm)
        ranks = next(ranks for ranks in self._nodes if comm.rank in ranks)
        self._local = ranks.index(comm.rank)

    def _share_memory(self, comm: Communicator) -> None:
        """Set up shared memory within each node; if that fails, treat every rank as a node."""
        node = comm
        cross = None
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
            if isinstance(comm, BaseCommunicator):  # Also detect failures on other nodes.
                barrier.failure = comm.failure
        except HpcDlError as error:  # It is raised on all ranks of this node.
            log.warning(
                "shared memory is unavailable, so the ranks of a node exchange messages: %s", error
            )
            barrier = None
        if CommunicatorGroup(comm).all(barrier is not None):
            self._group = group
            self._barrier = barrier
            self._cross = cross
        else:
            self._nodes = [[rank] for rank in range(comm.size)]

    def allocate(self, nbytes: int, used: int | None = None) -> Buffer:
        """Return a zeroed byte buffer.

        Args:
            used: How many leading bytes of this rank's buffer are ever accessed. None means all.

        Raises:
            HpcDlError: There is not enough shared memory. It is raised on all ranks of the node.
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
        """Overwrite the ranges of the other ranks with their values."""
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
        self._wait()  # No rank may modify its shard while others still read it.

    @property
    def is_one_node(self) -> bool:
        """Whether there are several ranks, and all of them share memory."""
        return self._cross is None

    def in_rank_order(self, items: Iterable[T]) -> Iterator[T]:
        """Yield each item once the lower ranks are done with it. Requires ``is_one_node``."""
        assert self._barrier is not None
        return self._barrier.in_rank_order(items)

    def _wait(self) -> None:
        if self._barrier is not None:
            self._barrier.wait()


class AllReduceShards:
    """``ScatteredBuffers`` built on all-reduce, with no Python loop over the ranks.

    This serves host buffers in large jobs, communicators without a native all-gather of device
    tensors, such as MPI, and shards that are too uneven for one. For the other device buffers,
    see ``hpc_dl.torch.zero.device_layout``.
    """

    def __init__(self, comm: Communicator, allocate: Callable[[int], Any]):
        """Wrap a communicator.

        Args:
            allocate: Returns a zeroed flat array or device tensor of this many bytes.
        """
        self._comm = comm
        self._allocate = allocate

    def allocate(self, nbytes: int) -> Buffer:
        """Return a zeroed byte buffer."""
        own = self._allocate(nbytes)
        return Buffer(own, [own])

    def reduce_scatter(
        self, buffer: Buffer, bounds: Sequence[int], outs: Sequence[Any], op: Op, scale: float
    ) -> None:
        """All-reduce the buffer in place, and copy this rank's shard to ``outs``."""
        self._comm.allreduce(buffer.own, op, scale)
        start = bounds[self._comm.rank]
        for out in outs:
            out[:] = buffer.own[start : start + len(out)]
            start += len(out)

    def allgather(self, buffer: Buffer, ranges: Sequence[Ranges]) -> None:
        """All-gather the ranges, which together must cover every byte except padding."""
        _gather_by_allreduce(self._comm, buffer.own, ranges[self._comm.rank])


class PrivateHostBuffers:
    """``GatheredBuffers`` for elastic jobs, where the survivors of a failure repeat the call."""

    def __init__(self, comm: Communicator):
        self._comm = comm

    def allocate(self, nbytes: int) -> Buffer:
        """Return a zeroed byte buffer."""
        own = np.zeros(nbytes, np.uint8)
        return Buffer(own, [own])

    def allgather(self, buffer: Buffer, ranges: Sequence[Ranges]) -> None:
        """Overwrite the ranges of the other ranks with their values."""
        if not any(ranges):
            return
        comm = self._comm
        own = buffer.own
        if comm.size > MAX_EXCHANGING_RANKS:
            # Use a copy, because the survivors of a rank failure need their shards to try again.
            own[:] = _gather_by_allreduce(comm, concatenate([own]), ranges[comm.rank])
            return
        sent = concatenate([own[:0], *(own[lo:hi] for lo, hi in ranges[comm.rank])])
        for rank, values in enumerate(self._allgather(sent)):
            if rank != comm.rank:
                fill(own, ranges[rank], values)

    def _allgather(self, sent: Any) -> Sequence[Any]:
        return self._comm.allgather(sent)


def _gather_by_allreduce(comm: Communicator, flat: Any, own: Ranges) -> Any:
    """Zero the bytes outside this rank's ranges, then combine them over the ranks."""
    end = 0
    for lo, hi in (*sorted(own), (len(flat), len(flat))):
        gap, end = flat[end:lo], hi
        if isinstance(gap, np.ndarray):
            gap.fill(0)
        else:
            gap.zero_()
    if isinstance(flat, np.ndarray) and flat.nbytes % 4 == 0:
        # Horovod would all-gather every rank's full buffer to reduce bytes on the host. Each byte
        # is nonzero on at most one rank, so a sum of words never carries.
        comm.allreduce(flat.view(np.int32), Op.SUM)
    else:
        comm.allreduce(flat, Op.MAX)
    return flat


def _reduce(
    buffers: Sequence[Array], start: int, outs: Sequence[Array], op: Op, scale: float
) -> None:
    """Reduce the buffers from element ``start`` on, filling ``outs`` one after the other."""
    for out in outs:
        parts = [buffer[start : start + len(out)] for buffer in buffers]
        reduce_in_place(parts, 0, len(out), op, scale, out=[out])
        start += len(out)


def fill(buffer: Any, ranges: Ranges, values: Any) -> None:
    """Scatter concatenated values to some ranges of a buffer."""
    at = 0
    for lo, hi in ranges:
        buffer[lo:hi] = values[at : at + hi - lo]
        at += hi - lo


def _nodes(comm: Communicator) -> list[list[int]]:
    """Group the ranks by shared memory. If the nodes differ in size, every rank is a group."""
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
    """Adapts a communicator to the ``NodeGroup`` protocol."""

    def __init__(self, comm: Communicator):
        self.rank = comm.rank
        self.size = comm.size
        self._comm = comm

    def broadcast(self, text: bytes) -> bytes:
        """Return the text of rank 0."""
        return self._comm.allgather(np.frombuffer(text, np.uint8))[0].tobytes()

    def all(self, succeeded: bool) -> bool:
        """Return whether all ranks succeeded. This is also a barrier."""
        return bool(self._comm.allgather_into_array(np.array([succeeded], np.int64)).all())
