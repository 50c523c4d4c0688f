"""Intra-node collectives in shared memory, used by ``mpi``, ``tcp``, ``torch`` and DDP."""

import math
from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.kernels import reduce_in_place, scale_in_place, share_bounds
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.shm.mapped_files import FILE_BYTES, BufferFile, MappedFiles, find_file
from hpc_dl.comm.shm.memory import (
    CACHE_LINE,
    NodeBarrier,
    NodeGroup,
    SharedWindows,
    SmallSums,
    allocate,
)

#: Up to this size, every rank computes the full sum instead of one shard.
SMALL_BYTES = 64 * 1024
#: Size of each rank's staging area, chosen to fit in cache.
STAGE_BYTES = 1 << 20
#: The dtypes whose small sums take the fast path.
QUICK_TYPES = frozenset({np.dtype(np.float32), np.dtype(np.float64)})

#: Reduces the arrays of a node's ranks with those of other nodes, and writes the result to each
#: array.
BetweenNodes = Callable[[list[Array], Op, float], None]


class NodeCollectives:
    """Shared-memory collectives. All ranks of the node pass 1-D arrays of one length and dtype."""

    description = "shared memory"
    reads_files = True

    def __init__(
        self,
        node: NodeGroup,
        between: BetweenNodes | None = None,
        shares: int | None = None,
        timeout: float = math.inf,
        stage_bytes: int = STAGE_BYTES,
        barrier: NodeBarrier | None = None,
        lazy_staging: bool = False,
        maps_files: bool = True,
    ):
        """Allocate the shared memory. Collective: every rank of the node must call it.

        Args:
            node: The ranks of the node.
            between: Continues the all-reduce of a shard across nodes; None on a single node.
            shares: Number of shards per array, which is the number of ranks on the smallest node.
            timeout: Seconds after which a waiting rank raises an error.
            stage_bytes: Size of each rank's staging area. Across nodes, every chunk pays a network
                latency.
            barrier: Replaces the default ``NodeBarrier``.
            lazy_staging: Allocate the staging area at its first use.
            maps_files: Check whether large arrays are in a ``BufferFile``, which costs a barrier.
        """
        self.rank = node.rank
        self.size = node.size
        self._group = node
        self._between = between
        self._shares = shares or node.size
        self.agree: Callable[[bool], bool] | None = None
        """Logical AND over the ranks that own this shard on each node. If no node has to stage an
        array, it is sent in one piece.
        """
        self.barrier = barrier or NodeBarrier(node)
        self.barrier.timeout = timeout
        self.sum_small = SmallSums(node, self.barrier, SMALL_BYTES).sum
        """Sums an array of at most ``SMALL_BYTES`` with a dtype in ``QUICK_TYPES``, in place."""
        self._staging = StagingArea(node, self.barrier, stage_bytes, lazy_staging)
        self._files = MappedFiles(self.barrier) if maps_files else None
        self.windows = SharedWindows()
        """Shared allocations, whose arrays are reduced without a copy."""

    def allreduce(self, flat: Array, op: Op, scale: float, file: BufferFile | None = None) -> None:
        """Reduce ``flat`` in place.

        Args:
            op: SUM, MIN, MAX or PRODUCT.
            scale: Factor applied to the result.
            file: The file that backs ``flat``; by default the one from ``allocate_in_file``. If
                every rank has one, they access each other's arrays directly.
        """
        if flat.size == 0:
            return
        if self.size == 1 and self._between is None:
            scale_in_place(flat, scale)
        elif self.size == 1:
            self._reduce_share([flat], op, scale)
        elif (
            self._between is None
            and flat.nbytes <= SMALL_BYTES
            and op is Op.SUM
            and flat.dtype in QUICK_TYPES
        ):
            self.sum_small(flat)
            scale_in_place(flat, scale)
        elif (views := self.windows.views(flat)) is not None:
            self.barrier.wait()
            self._reduce_share(views, op, scale)
            self.barrier.wait()
        elif (
            self._files is not None
            and flat.nbytes >= FILE_BYTES
            and (views := self._files.views(flat, file or find_file(flat))) is not None
        ):
            self._reduce_share(views, op, scale)
            self.barrier.wait()
        elif self._between is None:
            self._staging.allreduce(flat, op, scale)
        else:
            if flat.nbytes > self._staging.nbytes:
                self._send_whole(False)
            self._staging.allreduce_between(
                flat, lambda views: self._reduce_share(views, op, scale)
            )

    def allocate(self, nbytes: int) -> NDArray[np.uint8]:
        """Allocate zeroed memory for which ``allreduce`` is fastest. Collective."""
        return self.windows.allocate(self._group, nbytes)

    def _reduce_share(self, views: list[Array], op: Op, scale: float) -> None:
        """Reduce this rank's shard of all local arrays, across all nodes, in place."""
        if self.rank >= self._shares:
            return
        if self._between is None:
            reduce_in_place(views, *self._share_of(views[0]), op, scale)
            return
        # Another node may have to stage the array, and all nodes must send the same pieces.
        pieces = self._staging.pieces(len(views[0]), views[0].itemsize)
        if len(pieces) > 1 and self._send_whole(True):
            pieces = [slice(None)]
        for piece in pieces:
            parts = [view[piece] for view in views]
            lo, hi = self._share_of(parts[0])
            if hi > lo:
                self._between([part[lo:hi] for part in parts], op, scale)

    def _send_whole(self, possible: bool) -> bool:
        """Return whether every node can send the array in one piece. Collective across nodes."""
        if self.agree is None or self.rank >= self._shares:
            return False
        return self.agree(possible)

    def _share_of(self, flat: Array) -> tuple[int, int]:
        """Return the bounds of this rank's shard of an array."""
        return share_bounds(len(flat), self.rank, self._shares, CACHE_LINE // flat.itemsize)

    def allgather(self, flat: Array, results: Sequence[Array]) -> None:
        """Write the ``flat`` of rank r to ``results[r]``."""
        self._staging.allgather(flat, results)

    def read_parts(self, sent: Array, longest: int, parts: Sequence[tuple[int, Array]]) -> None:
        """Read a byte range from every rank; see ``StagingArea.read_parts``."""
        self._staging.read_parts(sent, longest, parts)

    def allgather_arrays(self, x: Array) -> list[Array]:
        """Return the arrays of all ranks, by rank; they may differ in dimension 0."""
        rows = np.empty((self.size, 1), np.int64)
        self.allgather(np.array([len(x)], np.int64), list(rows))
        received = [np.empty((int(count), *x.shape[1:]), x.dtype) for count in rows[:, 0]]
        places = [(0, _bytes(part)) for part in received]
        self.read_parts(_bytes(x), max(part.nbytes for part in received), places)
        return received

    def alltoall(self, parts: Sequence[Array]) -> list[Array]:
        """Send ``parts[i]`` to rank ``i``; return the received parts, by source rank."""
        rows = np.empty((self.size, self.size), np.int64)
        self.allgather(np.array([len(part) for part in parts], np.int64), list(rows))
        shape = parts[0].shape[1:]
        dtype = parts[0].dtype
        received = [np.empty((int(count), *shape), dtype) for count in rows[:, self.rank]]
        width = dtype.itemsize * math.prod(shape)
        starts = (rows[:, : self.rank].sum(axis=1) * width).tolist()
        sent = np.concatenate([_bytes(part) for part in parts])
        longest = int(rows.sum(axis=1).max()) * width
        self.read_parts(sent, longest, list(zip(starts, map(_bytes, received), strict=True)))
        return received

    def broadcast(self, flat: Array, root: int) -> None:
        """Overwrite ``flat`` with the values of rank ``root``."""
        self._staging.broadcast(flat, root)

    def reduce_scatter(self, parts: Sequence[Array], result: Array, op: Op, scale: float) -> None:
        """Reduce ``parts[r]`` over all ranks into ``result`` on rank ``r``."""
        self._staging.reduce_scatter(parts, result, op, scale)

    def free(self) -> None:
        """Release the staging area and the windows, except memory that callers still refer to."""
        self.windows.clear()
        self._staging.free()

    def close(self) -> None:
        """Leave the group. The memory is freed with its last reference."""
        self.barrier.leave()


def _bytes(x: Array) -> Array:
    """View a contiguous array as flat bytes."""
    return x.reshape(-1).view(np.uint8)


class StagingArea:
    """Double-buffered shared memory through which arrays in private memory pass, chunk by chunk.

    Each rank has two slots. One is read while the next chunk is written to the other, so one
    barrier per chunk suffices: before a rank overwrites a slot, it has passed the other slot's
    barrier, which every rank reaches only after reading this one. Small slots stay in cache.
    """

    def __init__(self, node: NodeGroup, barrier: NodeBarrier, nbytes: int, lazy: bool = False):
        """Allocate slots of ``nbytes``, at first use if ``lazy``. Collective within the node."""
        self._rank = node.rank
        self._size = node.size
        self.nbytes = nbytes
        self._node = node
        self._barrier = barrier
        self._slots = [] if lazy else self._allocate()
        self._turn = 0

    def _allocate(self) -> list[list[Array]]:
        parts = allocate(self._node, 2 * self.nbytes).parts
        return [[part[at : at + self.nbytes] for part in parts] for at in (0, self.nbytes)]

    def free(self) -> None:
        """Release the slots."""
        self._slots = []

    def _next_slots(self, dtype: np.dtype[np.generic]) -> list[Array]:
        """Return the slots of all ranks for the next piece."""
        if not self._slots:
            self._slots = self._allocate()
        self._turn ^= 1
        return [slot.view(dtype) for slot in self._slots[self._turn]]

    def pieces(self, length: int, itemsize: int) -> list[slice]:
        """Return the chunks in which an array of this length passes through the slots."""
        step = self.nbytes // itemsize
        return [slice(at, min(at + step, length)) for at in range(0, length, step)]

    def allreduce(self, flat: Array, op: Op, scale: float) -> None:
        """Reduce the 1-D array ``flat`` in place.

        Each rank reduces one shard of a chunk, reading its own values from ``flat`` and the others'
        from their slots. Its own row of its slot is therefore free to hold the result, while the
        other rows already receive the chunk after next.
        """
        step = self._row_length(flat.itemsize) * self._size
        pieces = [flat[start : start + step] for start in range(0, len(flat), step)]
        staged = self._stage_shares(pieces[0])
        reduced = staged
        for number in range(len(pieces)):
            self._barrier.wait()
            if number > 0:
                self._collect_shares(*reduced)
            reduced = staged
            shares, rows = staged
            own = shares[self._rank]
            sources = [slot[self._rank][: len(own)] for slot in rows]
            result = sources[self._rank]
            sources[self._rank] = own
            reduce_in_place(sources, 0, len(own), op, scale, out=[own, result])
            if number + 1 < len(pieces):
                staged = self._stage_shares(pieces[number + 1])
        self._barrier.wait()
        self._collect_shares(*reduced)

    def _row_length(self, itemsize: int) -> int:
        """Return the maximum length of a shard, which occupies one cache-aligned row of a slot."""
        align = CACHE_LINE // itemsize
        return self.nbytes // itemsize // self._size // align * align

    def _stage_shares(self, piece: Array) -> tuple[list[Array], list[Array]]:
        """Copy the other ranks' shards of a chunk to this rank's slot.

        Returns:
            All shards of the chunk, and every rank's slot with one row per shard.
        """
        shape = self._size, self._row_length(piece.itemsize)
        slots = self._next_slots(piece.dtype)
        rows = [slot[: shape[0] * shape[1]].reshape(shape) for slot in slots]
        length = -(-len(piece) // self._size)
        shares = [piece[rank * length : (rank + 1) * length] for rank in range(self._size)]
        for rank, share in enumerate(shares):
            if rank != self._rank:
                rows[self._rank][rank][: len(share)] = share
        return shares, rows

    def _collect_shares(self, shares: list[Array], rows: list[Array]) -> None:
        """Copy the shards that the other ranks have reduced into this rank's chunk."""
        for rank, share in enumerate(shares):
            if rank != self._rank:
                share[:] = rows[rank][rank][: len(share)]

    def allreduce_between(self, flat: Array, reduce_views: Callable[[list[Array]], None]) -> None:
        """Reduce the 1-D array ``flat`` in place, across nodes.

        Args:
            flat: Has the same length and dtype on all ranks.
            reduce_views: Reduces this rank's shard of all local arrays in place. Together, the
                shards of the node's ranks cover the array.
        """
        pieces = [flat[piece] for piece in self.pieces(len(flat), flat.itemsize)]
        slots = self._next_slots(flat.dtype)
        own = slots[self._rank]
        previous = own
        own[: len(pieces[0])] = pieces[0]
        for number, piece in enumerate(pieces):
            self._barrier.wait()
            if number > 0:
                np.copyto(pieces[number - 1], previous[: len(pieces[number - 1])])
            reduce_views([slot[: len(piece)] for slot in slots])
            previous = own
            if number + 1 < len(pieces):
                following = pieces[number + 1]
                slots = self._next_slots(flat.dtype)
                own = slots[self._rank]
                own[: len(following)] = following
        self._barrier.wait()
        np.copyto(pieces[-1], previous[: len(pieces[-1])])

    def allgather(self, flat: Array, results: Sequence[Array]) -> None:
        """Write the 1-D ``flat`` of rank ``r`` to ``results[r]``, of the same length."""
        for piece in self.pieces(len(flat), flat.itemsize):
            slots = self._next_slots(flat.dtype)
            count = piece.stop - piece.start
            slots[self._rank][:count] = flat[piece]
            self._barrier.wait()
            for result, slot in zip(results, slots, strict=True):
                result[piece] = slot[:count]

    def read_parts(self, sent: Array, longest: int, parts: Sequence[tuple[int, Array]]) -> None:
        """Read a byte range from the buffer of every rank.

        Args:
            sent: This rank's bytes, as a 1-D array.
            longest: Maximum length of ``sent`` over all ranks.
            parts: For each rank, the offset into its ``sent`` and the destination array.
        """
        for piece in self.pieces(longest, 1):
            slots = self._next_slots(sent.dtype)
            own = sent[piece]
            slots[self._rank][: len(own)] = own
            self._barrier.wait()
            for slot, (start, result) in zip(slots, parts, strict=True):
                lo = max(start, piece.start)
                hi = min(start + len(result), piece.stop)
                if lo < hi:
                    result[lo - start : hi - start] = slot[lo - piece.start : hi - piece.start]

    def broadcast(self, flat: Array, root: int) -> None:
        """Overwrite the 1-D array ``flat`` with the values of rank ``root``."""
        for piece in self.pieces(len(flat), flat.itemsize):
            slot = self._next_slots(flat.dtype)[root]
            count = piece.stop - piece.start
            if self._rank == root:
                slot[:count] = flat[piece]
            self._barrier.wait()
            if self._rank != root:
                flat[piece] = slot[:count]

    def reduce_scatter(self, parts: Sequence[Array], result: Array, op: Op, scale: float) -> None:
        """Reduce the equally long 1-D ``parts[r]`` over all ranks into ``result`` on rank ``r``."""
        for piece in self.pieces(len(result), result.itemsize * self._size):
            slots = self._next_slots(result.dtype)
            count = piece.stop - piece.start
            for rank, part in enumerate(parts):
                slots[self._rank][rank * count : (rank + 1) * count] = part[piece]
            self._barrier.wait()
            own = slice(self._rank * count, (self._rank + 1) * count)
            views = [slot[own] for slot in slots]
            reduce_in_place(views, 0, count, op, scale, out=[result[piece]])
