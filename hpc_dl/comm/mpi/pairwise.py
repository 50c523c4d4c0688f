"""All-to-all and all-gather over MPI, as messages between pairs of ranks.

In turn s rank r sends a piece to r + s and receives one from r - s, so each link carries one
in each direction. Where all ranks send to all at once, messages of several senders meet at the
link of each receiver: switches drop packets, and TCP waits before it sends them again (Thakur,
Rabenseifner and Gropp, "Optimization of collective communication operations in MPICH", 2005;
on incast: Phanishayee et al., FAST 2008). Where each turn waits for the one before, a link stands
still as soon as one of its two ranks is late. So a fixed number of turns is under way at a time.

Every turn costs Python calls, so above ``MAX_RANKS`` ranks the MPI library's collectives take over.
"""

from collections import deque
from collections.abc import Sequence

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpc_dl.comm.mpi import large_count
from hpc_dl.comm.protocol import Array

#: Bytes of a piece: with its header less than the 64 KB up to which Open MPI sends over TCP
#: without asking the receiver first.
PIECE_BYTES = 60 * 1024
#: Turns that are under way: enough for links that are fast and long, and for ranks that have to
#: wait for a core now and then.
UNDER_WAY = 8
#: Bytes from which an all-gather between nodes is bound by the links rather than by latency.
LARGE_BYTES = 64 * 1024
#: The most ranks that take turns.
MAX_RANKS = 64
Counts = NDArray[np.int64]


def allgather_rows(comm: MPI.Comm, pairs: MPI.Comm | None, x: Array, counts: Counts) -> list[Array]:
    """Return the arrays of all ranks.

    Args:
        comm: the ranks.
        pairs: the same ranks, for messages between them where they are on several nodes; else None.
        x: the array of this rank.
        counts: rows of each rank.
    """
    everyone = np.empty((int(counts.sum()), *x.shape[1:]), x.dtype)
    parts = np.split(everyone, np.cumsum(counts)[:-1])
    if pairs is not None and comm.size <= MAX_RANKS and everyone.nbytes >= LARGE_BYTES:
        alltoall(pairs, [x] * comm.size, parts)
        return parts
    if len(everyone) > large_count.MAX_COUNT:
        parts[comm.rank][...] = x
        for root, part in enumerate(parts):
            large_count.broadcast(comm, part.reshape(-1), root)
        return parts
    with large_count.bytes_type(x.itemsize * int(np.prod(x.shape[1:]))) as row:
        if row is not None:
            starts = np.cumsum(counts) - counts
            comm.Allgatherv([x, int(counts[comm.rank]), row], [everyone, (counts, starts), row])
    return parts


def alltoall_rows(
    comm: MPI.Comm, pairs: MPI.Comm | None, parts: list[Array], counts: Counts, longest: int
) -> list[Array]:
    """Send each rank its part; return the received parts, by source rank.

    Args:
        comm: the ranks.
        pairs: as for ``allgather_rows``.
        parts: to be sent, by rank.
        counts: rows that each rank sends to this one.
        longest: the most rows that any rank sends to any other.
    """
    shape, dtype = parts[0].shape[1:], parts[0].dtype
    incoming = np.empty((int(counts.sum()), *shape), dtype)
    received = np.split(incoming, np.cumsum(counts)[:-1])
    if pairs is not None and comm.size <= MAX_RANKS:
        alltoall(pairs, parts, received)
        return received
    step = large_count.MAX_COUNT // comm.size
    with large_count.bytes_type(dtype.itemsize * int(np.prod(shape))) as row:
        if row is None:
            return received
        if longest <= step:
            _alltoallv(comm, parts, received, incoming, row)
            return received
        for start in range(0, longest, step):
            piece = slice(start, start + step)
            targets = [part[piece] for part in received]
            landing = np.concatenate(targets)
            _alltoallv(comm, [part[piece] for part in parts], targets, landing, row)
            ends = np.cumsum([len(part) for part in targets])
            for part, landed in zip(targets, np.split(landing, ends[:-1]), strict=True):
                part[...] = landed
    return received


def _alltoallv(
    comm: MPI.Comm, parts: list[Array], targets: list[Array], landing: Array, row: MPI.Datatype
) -> None:
    """Write the received rows to ``landing``, one after the other, as many as ``targets`` have."""
    sent, received = (np.array([len(part) for part in x], np.int64) for x in (parts, targets))
    comm.Alltoallv(
        [np.concatenate(parts), (sent, np.cumsum(sent) - sent), row],
        [landing, (received, np.cumsum(received) - received), row],
    )


def alltoall(comm: MPI.Comm, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
    """Send each rank its part, and write the received parts to ``incoming``.

    Args:
        comm: used for nothing else.
        outgoing: contiguous, by rank.
        incoming: by rank, of the lengths that are sent.
    """
    sent, received = ([part.reshape(-1).view("u1") for part in x] for x in (outgoing, incoming))
    turns = Turns(comm)
    for start in range(0, max(map(len, (*sent, *received))), PIECE_BYTES):
        piece = slice(start, start + PIECE_BYTES)
        turns.take([part[piece] for part in sent], [part[piece] for part in received])
        received[comm.rank][piece] = sent[comm.rank][piece]  # while messages are on their way
    turns.end()


class Turns:
    """The turns of one collective. All ranks take the same ones in the same order."""

    def __init__(self, comm: MPI.Comm, tag: int = 0, most: int = UNDER_WAY):
        """Use ``comm``, where no other message has this tag.

        Args:
            most: the most turns that are under way.
        """
        self._comm, self._tag, self._most = comm, tag, most
        self._under_way: deque[list[MPI.Request]] = deque()

    def take(self, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
        """Take a turn with each other rank, and return when all but the last few are complete.

        Args:
            outgoing: contiguous pieces by rank, not to be written to before their turn is complete.
            incoming: by rank, as long as the piece that it sends; an empty one needs no message.
        """
        comm = self._comm
        for shift in range(1, comm.size):
            self.end(self._most - 1)
            dest, source = (comm.rank + shift) % comm.size, (comm.rank - shift) % comm.size
            # A turn that receives nothing is complete when its message is received. An ordinary
            # send is complete before that, and many would pile up at a rank that is late.
            turn, send = [], comm.Issend
            if nbytes := incoming[source].nbytes:
                turn.append(comm.Irecv([incoming[source], nbytes, MPI.BYTE], source, self._tag))
                send = comm.Isend
            if nbytes := outgoing[dest].nbytes:
                turn.append(send([outgoing[dest], nbytes, MPI.BYTE], dest, self._tag))
            self._under_way.append(turn)

    def end(self, pending: int = 0) -> None:
        """Wait until no more than the ``pending`` last turns are under way."""
        while len(self._under_way) > pending:
            MPI.Request.Waitall(self._under_way.popleft())
