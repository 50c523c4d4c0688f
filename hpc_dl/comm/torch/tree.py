"""Host collectives over a spanning tree, for the small messages that coordinate a job.

A rank talks only to its parent and its children, so its messages and connections do not grow with
the job, and a collective takes O(log n) hops. The ranks of a node form a subtree: only the node's
leader talks to other nodes. Sums are formed in a fixed order, so they are reproducible.
"""

from collections.abc import Hashable, Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.kernels import combine
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.core.arrays import is_half

Bytes = NDArray[np.uint8]

#: A rank has at most this many children in its node; a leader has as many again on other nodes.
FAN_OUT = 4
#: A broadcast is forwarded in chunks of this size, so that all levels of the tree work at once.
CHUNK_BYTES = 1 << 20


class RankLinks(Protocol):
    """Ordered messages between ranks."""

    def send(self, data: Bytes, dest: int) -> None:
        """Send ``data`` without waiting for the receiver; it may be modified afterwards."""

    def receive(self, source: int) -> Bytes:
        """Wait for the next message from ``source``."""


def parents_of(nodes: Sequence[Hashable]) -> list[int]:
    """Return each rank's parent, given each rank's node. The root is rank 0, with the parent -1."""
    parents: list[int] = []
    leaders: list[int] = []
    ranks_of: dict[Hashable, list[int]] = {}
    for rank, node in enumerate(nodes):
        neighbours = ranks_of.setdefault(node, [])
        heap = neighbours or leaders
        if heap:
            parents.append(heap[(len(heap) - 1) // FAN_OUT])
        else:
            parents.append(-1)
        if not neighbours:
            leaders.append(rank)
        neighbours.append(rank)
    return parents


class Tree:
    """One rank's view of the tree. Every rank must make the same calls in the same order.

    Args:
        nodes: Identifies the node of each rank.
    """

    def __init__(self, links: RankLinks, rank: int, nodes: Sequence[Hashable]):
        self._links = links
        self.rank = rank
        self.size = len(nodes)
        self._parents = np.array(parents_of(nodes), np.int32)
        self.parent = int(self._parents[rank])
        self.children: list[int] = np.flatnonzero(self._parents == rank).tolist()

    def broadcast(self, flat: Array, root: int = 0) -> None:
        """Overwrite the contiguous array ``flat`` with the values of rank ``root``."""
        source = self._neighbour_towards(root)
        data = as_bytes(flat)
        dests = [rank for rank in (self.parent, *self.children) if rank not in (source, -1)]
        for start in range(0, len(data), CHUNK_BYTES):
            chunk = data[start : start + CHUNK_BYTES]
            if self.rank != root:
                chunk[:] = self._links.receive(source)
            for dest in dests:
                self._links.send(chunk, dest)

    def _neighbour_towards(self, rank: int) -> int:
        """Return the first hop on the path to ``rank``, or -1 for this rank itself."""
        if rank == self.rank:
            return -1
        while rank > 0 and self._parents[rank] != self.rank:
            rank = int(self._parents[rank])
        return rank if rank > 0 else self.parent

    def allreduce(self, flat: Array, op: Op, scale: float = 1.0) -> None:
        """Reduce the 1-D ``flat`` in place; partial sums of 16-bit floats are kept in float32."""
        own = flat.astype(np.float32) if is_half(flat.dtype) else flat
        parts = [own, *(self._links.receive(child).view(own.dtype) for child in self.children)]
        if self.rank:
            self._links.send(as_bytes(combine(parts, op)), self.parent)
        else:
            with np.errstate(all="ignore"):
                flat[:] = combine(parts, op, scale)
        self.broadcast(flat)

    def allgather_rows(self, row: Array) -> Array:
        """Gather equally long 1-D rows into an array of shape (size, len(row))."""
        table = np.empty((self.size, len(row)), row.dtype)
        ranks, data = self._gather(as_bytes(row))
        if self.rank == 0:
            table[ranks] = data.view(row.dtype).reshape(table.shape)
        self.broadcast(table)
        return table

    def allgather_bytes(self, data: Bytes, lengths: NDArray[np.int64]) -> Bytes:
        """Concatenate the bytes of all ranks, whose ``lengths`` every rank knows."""
        whole = np.empty(int(lengths.sum()), np.uint8)
        ranks, gathered = self._gather(data)
        if self.rank == 0:
            parts = np.split(gathered, np.cumsum(lengths[ranks])[:-1])
            np.concatenate([parts[i] for i in np.argsort(ranks)], out=whole)
        self.broadcast(whole)
        return whole

    def _gather(self, data: Bytes) -> tuple[NDArray[np.int64], Bytes]:
        """Send this subtree's ranks and their bytes to the parent, and return both."""
        ranks = [np.array([self.rank], np.int64)]
        parts = [data]
        for child in self.children:
            its_ranks, its_data = _unpack(self._links.receive(child))
            ranks.append(its_ranks)
            parts.append(its_data)
        subtree = np.concatenate(ranks)
        gathered = np.concatenate(parts)
        if self.rank:
            self._links.send(_pack(subtree, [gathered]), self.parent)
        return subtree, gathered

    # An all-to-all would put n * n parts on the links of the root. Bruck's algorithm needs log n
    # further peers instead: in round k, every part whose distance has bit k moves 2**k ranks on.

    def alltoall_rows(self, table: Array) -> Array:
        """Send row ``i`` of ``table`` to rank ``i``, and return the received rows by source."""
        distances = np.arange(self.size)
        rows = np.roll(table, -self.rank, axis=0)
        for hop in self._hops():
            moving = (distances & hop) != 0
            received = self._shift(as_bytes(rows[moving]), hop)
            rows[moving] = received.view(table.dtype).reshape(rows[moving].shape)
        by_source: Array = rows[(self.rank - distances) % self.size]
        return by_source

    def alltoall_bytes(self, sent: Sequence[Bytes]) -> list[Bytes]:
        """Like ``alltoall_rows``, for parts of any length."""
        parts = [*sent[self.rank :], *sent[: self.rank]]
        for hop in self._hops():
            moving = np.flatnonzero(np.arange(self.size) & hop).tolist()
            leaving = [parts[i] for i in moving]
            lengths = np.array([len(part) for part in leaving], np.int64)
            lengths, data = _unpack(self._shift(_pack(lengths, leaving), hop))
            for i, part in zip(moving, np.split(data, np.cumsum(lengths)[:-1]), strict=True):
                parts[i] = part
        return [parts[(self.rank - source) % self.size] for source in range(self.size)]

    def _hops(self) -> list[int]:
        return [1 << k for k in range((self.size - 1).bit_length())]

    def _shift(self, data: Bytes, hop: int) -> Bytes:
        self._links.send(data, (self.rank + hop) % self.size)
        return self._links.receive((self.rank - hop) % self.size)


def as_bytes(x: Array) -> Bytes:
    """View a contiguous array as flat bytes."""
    return x.reshape(-1).view(np.uint8)


def _pack(numbers: NDArray[np.int64], parts: Sequence[Bytes]) -> Bytes:
    return np.concatenate([as_bytes(np.array([len(numbers)], np.int64)), as_bytes(numbers), *parts])


def _unpack(message: Bytes) -> tuple[NDArray[np.int64], Bytes]:
    end = 8 * (1 + int(message[:8].view(np.int64)[0]))
    return message[8:end].view(np.int64), message[end:]
