"""Inter-node all-reduce over MPI, with our algorithms or the library's.

With few nodes, each one reduces a shard of the buffer, pipelined with the intra-node reduction.
That costs a Python call per node and chunk, so larger jobs use the library's collectives, or a ring
with ``builtin``. The choice depends only on sizes, never on timing, so that a resumed run sums in
the same order.
"""

import time
from collections.abc import Sequence
from functools import partial

import numpy as np

from hpc_dl.comm.allreduce_by_shares import allreduce_by_shares as by_shares
from hpc_dl.comm.kernels import reduce_in_place, share_bounds
from hpc_dl.comm.mpi import native_allreduce
from hpc_dl.comm.mpi.library import MPI
from hpc_dl.comm.mpi.pairwise import PIECE_BYTES, UNDER_WAY, Turns
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.core.arrays import is_half

#: The values of the communicator's option ``allreduce``.
ALGORITHMS = ("auto", "builtin", "native")
#: Up to this size, an all-reduce is bound by latency rather than bandwidth.
SMALL_BYTES = 16 * 1024
#: Maximum number of nodes for ``allreduce_by_shares``.
FEW = 32
SEGMENT_BYTES = 256 * 1024
#: On fast links: the maximum bytes per chunk and per round, and the exchanges in flight.
LARGE_PIECE_BYTES = 1 << 20
ROUND_BYTES = 8 << 20
LARGE_UNDER_WAY = 16
#: On slow links: the messages per round, the fewest exchanges in flight, and the longest sleep
#: between polls in seconds, which is less than the messages in flight take at 1 Gbit/s.
ROUND_MESSAGES = 8
SLOW_UNDER_WAY = 2
SLOW_SLEEP = 2e-3
#: Bytes/s per rank above which a link counts as fast, slightly more than 1 Gbit/s.
FAST_BYTES = 150e6
#: The number of all-reduces that are timed, and their minimum size.
TIMED = 8
TIMED_BYTES = 4 << 20


class LinkSpeed:
    """Classifies the links between a communicator's ranks as fast or slow.

    On slow links, small messages keep all links busy, because MPI sends them without a handshake.
    On fast links the CPU is the bottleneck, and large messages relieve it: they need fewer calls,
    and MPI sends them without the copy that it makes of small ones.
    """

    def __init__(self, comm: MPI.Comm):
        self._comm = comm
        self._timed = 0
        self.fast = False

    @property
    def slow(self) -> bool:
        """Whether the timing has ended without a fast all-reduce."""
        return self._timed == TIMED and not self.fast

    def record(self, nbytes: int, seconds: float) -> None:
        """Update the estimate from one of the first large all-reduces. Collective."""
        if self.fast or self.slow or nbytes < TIMED_BYTES:
            return
        self._timed += 1
        sent = 2 * nbytes * (self._comm.size - 1) / self._comm.size
        # Only the last rank to arrive has measured no waiting time.
        rate = np.array([sent / seconds])
        self._comm.Allreduce(MPI.IN_PLACE, rate, MPI.MAX)
        self.fast = bool(rate[0] > FAST_BYTES)


def allreduce(
    comm: MPI.Comm,
    speed: LinkSpeed,
    views: Sequence[Array],
    op: Op,
    inside: float = 1.0,
    between: float = 1.0,
    algorithm: str = "auto",
) -> None:
    """Reduce 1-D arrays over all ranks of all nodes, in place.

    Every rank receives the same bytes. The result is reproducible across runs if the library's
    all-reduce, where used, is reproducible. 16-bit floats accumulate in float32, and are rounded
    once within a multi-rank node and once between nodes.

    Args:
        comm: Contains one rank of each node.
        speed: The speed of the links between these ranks.
        views: The arrays of this node's ranks.
        op: SUM, MIN, MAX or PRODUCT.
        inside: Factor applied to a node's partial result before it is sent.
        between: Factor applied to the final result.
        algorithm: One of ``ALGORITHMS``.
    """
    flat = views[0]
    prefers_native = comm.size > FEW if algorithm == "auto" else algorithm == "native"
    native = prefers_native and native_allreduce.supports(flat, op)
    if not native and flat.nbytes > SMALL_BYTES and (comm.size <= FEW or is_half(flat.dtype)):
        start = time.perf_counter()
        allreduce_by_shares(comm, views, op, inside, between, speed.fast, speed.slow)
        speed.record(flat.nbytes, time.perf_counter() - start)
        return
    if len(views) > 1 or inside != 1.0:
        reduce_in_place(views, 0, len(flat), op, inside, out=[flat])
    if native:
        native_allreduce.allreduce(comm, flat, op, between)
        for view in views[1:]:
            view[:] = flat
    elif flat.nbytes <= SMALL_BYTES:
        everyone = np.empty((comm.size, len(flat)), flat.dtype)
        comm.Allgather([flat, flat.nbytes, MPI.BYTE], [everyone, flat.nbytes, MPI.BYTE])
        reduce_in_place(list(everyone), 0, len(flat), op, between, out=views)
    else:
        allreduce_by_ring(comm, flat, op)
        reduce_in_place([flat], 0, len(flat), op, between, out=views)


def allreduce_by_shares(
    comm: MPI.Comm,
    views: Sequence[Array],
    op: Op,
    inside: float = 1.0,
    between: float = 1.0,
    fast: bool = False,
    slow: bool = False,
) -> None:
    """Implement ``allreduce`` with each node reducing one shard.

    Args:
        fast, slow: What is known about the links; see ``LinkSpeed``.
    """
    piece_bytes = PIECE_BYTES
    under_way = UNDER_WAY
    begin = partial(Turns, comm)
    if fast:
        # Use at least two chunks, so that one is reduced while the other is in flight.
        share_bytes = -(-len(views[0]) // comm.size) * views[0].itemsize
        large = min(LARGE_PIECE_BYTES, ROUND_BYTES // comm.size, share_bytes // 2)
        piece_bytes = max(large, PIECE_BYTES)
        under_way = LARGE_UNDER_WAY
    elif slow:
        # Every round costs Python calls, so with few peers a chunk holds several messages. With
        # many peers, such bursts would collide at the receivers.
        messages = max(ROUND_MESSAGES // (comm.size - 1), 1)
        piece_bytes = messages * PIECE_BYTES
        under_way = max(UNDER_WAY // messages, SLOW_UNDER_WAY)
        begin = partial(begin, message_bytes=PIECE_BYTES, longest_sleep=SLOW_SLEEP)
    sizes = piece_bytes, under_way
    by_shares(begin, comm.rank, comm.size, views, op, inside, between, *sizes)


def allreduce_by_ring(comm: MPI.Comm, flat: Array, op: Op) -> None:
    """Reduce the 1-D array ``flat`` over ``comm`` in place, with a segmented ring all-reduce.

    Patarasuk and Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations"
    (2009). Each block is split into segments, which are forwarded as soon as they are reduced, so
    that communication overlaps with computation.

    Every rank receives the same bytes. The summation order differs between blocks, but not between
    runs. Do not pass 16-bit floats: they would be rounded, and could overflow, at every hop.
    """
    size = comm.size
    bounds = [share_bounds(len(flat), block, size) for block in range(size)]
    blocks = [_segments(flat[lo:hi]) for lo, hi in bounds]
    sends = [_isend(comm, part, 0) for part in blocks[comm.rank]]
    for step in range(2 * (size - 1)):
        block = blocks[(comm.rank - step - 1) % size]
        reducing = step < size - 1
        if reducing:
            landing = [np.empty_like(part) for part in block]
        else:
            landing = block
        receives = _irecvs(comm, landing, step)
        next_sends: list[MPI.Request] = []
        for part, landed, receive in zip(block, landing, receives, strict=True):
            receive.Wait()
            if reducing:
                reduce_in_place([part, landed], 0, len(part), op, out=[part])
            if step < 2 * (size - 1) - 1:
                next_sends.append(_isend(comm, part, step + 1))
        MPI.Request.Waitall(sends)
        sends = next_sends
    MPI.Request.Waitall(sends)


def _segments(block: Array) -> list[Array]:
    step = SEGMENT_BYTES // block.itemsize
    return [block[start : start + step] for start in range(0, len(block), step)]


def _isend(comm: MPI.Comm, part: Array, tag: int) -> MPI.Request:
    return comm.Isend([part, part.nbytes, MPI.BYTE], (comm.rank + 1) % comm.size, tag)


def _irecvs(comm: MPI.Comm, parts: Sequence[Array], tag: int) -> list[MPI.Request]:
    source = (comm.rank - 1) % comm.size
    return [comm.Irecv([part, part.nbytes, MPI.BYTE], source, tag) for part in parts]
