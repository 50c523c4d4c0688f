"""Pairwise-exchange all-to-all and all-gather over MPI.

In turn s, rank r sends a chunk to r + s and receives one from r - s, so each link carries one
message in each direction (Thakur, Rabenseifner and Gropp, "Optimization of collective communication
operations in MPICH", 2005). If all ranks sent to all others at once, messages would collide at each
receiver's link, switches would drop packets, and TCP would wait to retransmit (incast; Phanishayee
et al., FAST 2008). If each turn waited for the previous one, a link would idle whenever one of its
ranks is late. So a fixed number of turns is kept in flight.

Every turn costs Python calls, so above ``MAX_RANKS`` ranks the MPI library's collectives take over.
"""

import time
from collections import deque
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.mpi import large_count
from hpc_dl.comm.mpi.library import MPI
from hpc_dl.comm.mpi.waiting import wait_with_backoff
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.small_collectives import Rows, row_bytes

#: Chunk size. Including its header, a chunk stays below Open MPI's eager limit of 64 KB for TCP.
PIECE_BYTES = 60 * 1024
#: Turns in flight: enough for links with a large bandwidth-delay product, and for ranks that are
#: occasionally descheduled.
UNDER_WAY = 8
#: The longest sleep between polls in seconds, unless the links are known to be slow.
LONGEST_SLEEP = 2.5e-4
#: From this size, an inter-node all-gather is bound by bandwidth rather than latency.
LARGE_BYTES = 64 * 1024
#: Maximum number of ranks for the pairwise exchange.
MAX_RANKS = 64
Counts = NDArray[np.int64]
#: Exchanges with turns in flight. After an exception, this keeps their buffers alive for MPI.
_unfinished: "set[Turns]" = set()


def allgather_rows(comm: MPI.Comm, pairs: MPI.Comm | None, x: Array, counts: Counts) -> Rows:
    """Return the rows of all ranks.

    Args:
        pairs: A duplicate of ``comm`` for pairwise messages, or None on a single node.
        x: This rank's array.
        counts: Number of rows on each rank.
    """
    everyone = np.empty((int(counts.sum()), *x.shape[1:]), x.dtype)
    received = Rows(counts, everyone)
    if pairs is not None and comm.size <= MAX_RANKS and everyone.nbytes >= LARGE_BYTES:
        alltoall(pairs, [x] * comm.size, received.parts())
        return received
    if len(everyone) > large_count.MAX_COUNT:
        parts = received.parts()
        parts[comm.rank][...] = x
        for root, part in enumerate(parts):
            large_count.broadcast(comm, part.reshape(-1), root)
        return received
    with large_count.bytes_type(row_bytes(x)) as row:
        if row is not None:
            comm.Allgatherv([x, len(x), row], [everyone, counts, row])
    return received


def alltoall_rows(
    comm: MPI.Comm, pairs: MPI.Comm | None, sent: Rows, counts: Counts, longest: int
) -> Rows:
    """Send each rank its rows, and return the received ones.

    Args:
        pairs: See ``allgather_rows``.
        counts: Number of rows that each rank sends to this one.
        longest: Maximum number of rows that any rank sends to any other.
    """
    like = sent.example
    received = Rows(counts, np.empty((int(counts.sum()), *like.shape[1:]), like.dtype))
    if pairs is not None and comm.size <= MAX_RANKS:
        alltoall(pairs, sent.parts(), received.parts())
        return received
    step = large_count.MAX_COUNT // comm.size
    with large_count.bytes_type(row_bytes(like)) as row:
        if row is None:
            return received
        if longest <= step:
            comm.Alltoallv([sent.joined(), sent.counts, row], [received.joined(), counts, row])
            return received
        for start in range(0, longest, step):
            outgoing, targets = (
                Rows.of_parts([part[start : start + step] for part in rows.parts()])
                for rows in (sent, received)
            )
            landing = targets.joined()
            comm.Alltoallv(
                [outgoing.joined(), outgoing.counts, row], [landing, targets.counts, row]
            )
            for part, landed in zip(
                targets.parts(), Rows(targets.counts, landing).parts(), strict=True
            ):
                part[...] = landed
    return received


def alltoall(comm: MPI.Comm, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
    """Send ``outgoing[i]`` to rank ``i``, and receive its data into ``incoming[i]``.

    Args:
        comm: A communicator that carries no other messages.
        outgoing: Contiguous arrays.
        incoming: Buffers of exactly the sizes that are sent.
    """
    sent, received = ([part.reshape(-1).view("u1") for part in x] for x in (outgoing, incoming))
    turns = Turns(comm)
    for start in range(0, max(map(len, (*sent, *received))), PIECE_BYTES):
        piece = slice(start, start + PIECE_BYTES)
        turns.take([part[piece] for part in sent], [part[piece] for part in received])
        received[comm.rank][piece] = sent[comm.rank][piece]  # overlaps with the transfers
    turns.end()


class Turns:
    """The pairwise exchanges of one collective. All ranks take the same turns in the same order."""

    def __init__(
        self,
        comm: MPI.Comm,
        tag: int = 0,
        most: int = UNDER_WAY,
        message_bytes: int = large_count.MAX_COUNT,
        longest_sleep: float = LONGEST_SLEEP,
    ):
        """Use ``comm``, on which no other message may have this tag.

        Args:
            most: Maximum number of turns in flight.
            message_bytes: A larger chunk is split into messages of this size.
            longest_sleep: Maximum seconds between polls.
        """
        self._comm = comm
        self._tag = tag
        self._most = most
        self._message_bytes = message_bytes
        self._longest_sleep = longest_sleep
        self._began = time.perf_counter()
        self._under_way: deque[list[MPI.Request]] = deque()

    def take(self, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
        """Exchange one chunk with every other rank; return when only the last few are in flight.

        Args:
            outgoing: Contiguous 1-D chunks, by rank. They must not be modified until their turn
                completes.
            incoming: Receive buffers of the exact sizes, by rank. An empty one needs no message.
        """
        comm = self._comm
        tag = self._tag
        for shift in range(1, comm.size):
            self.end(self._most - 1)
            _unfinished.add(self)
            dest = (comm.rank + shift) % comm.size
            source = (comm.rank - shift) % comm.size
            turn = [comm.Irecv(part, source, tag) for part in self._messages(incoming[source])]
            # A turn without a receive uses a synchronous send. Standard sends complete early, and
            # would pile up at a late rank.
            send = comm.Isend if turn else comm.Issend
            turn += [send(part, dest, tag) for part in self._messages(outgoing[dest])]
            self._under_way.append(turn)

    def _messages(self, chunk: Array) -> list[memoryview]:
        data = chunk.view(np.uint8).data
        step = self._message_bytes
        return [data[start : start + step] for start in range(0, len(data), step)]

    def end(self, pending: int = 0) -> None:
        """Wait until at most the last ``pending`` turns are in flight."""
        while len(self._under_way) > pending:
            wait_with_backoff(self._under_way.popleft(), self._began, self._longest_sleep)
        if not self._under_way:
            _unfinished.discard(self)
