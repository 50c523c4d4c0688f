"""Collectives on flat arrays inside a node, for ranks that need no MPI."""

import math
from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.kernels import reduce_in_place, scale_in_place, share_bounds
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.shm.mapped_files import FILE_BYTES, BufferFile, MappedFiles, find_file
from hpc_dl.comm.shm.memory import CACHE_LINE, NodeBarrier, NodeGroup, SmallSums, Windows, allocate

#: Up to this size it is not worth it to share the sum among the ranks.
SMALL_BYTES = 64 * 1024
#: Bytes of each rank's staging area, which should stay in cache.
STAGE_BYTES = 1 << 20
#: The types of which small sums take a short way.
QUICK_TYPES = frozenset({np.dtype(np.float32), np.dtype(np.float64)})

#: Combines the arrays of a node's ranks with those of other nodes, and writes the result to all.
BetweenNodes = Callable[[list[Array], Op, float], None]


class NodeCollectives:
    """Collectives in which all ranks of a node pass 1-D arrays of equal lengths and types."""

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
        """Allocate shared memory; all ranks of the node call this.

        Args:
            node: the ranks.
            between: goes on with a share of an all-reduce where there are other nodes.
            shares: into how many each node then cuts an array: the ranks of the smallest node.
            timeout: seconds after which a rank that waits for others raises an error.
            stage_bytes: of each rank's staging area. With other nodes each piece has a latency.
            barrier: the barrier to use instead of a plain one.
            lazy_staging: Allocate the staging area at its first use.
            maps_files: Check whether large arrays are in ``BufferFile``s, which costs a barrier.
        """
        self.rank, self.size = node.rank, node.size
        self._group = node
        self._between, self._shares = between, shares or node.size
        self.agree: Callable[[bool], bool] | None = None
        """Tells the ranks with the same share, one of each node, whether something holds for all:
        then none has to stage an array, and they send it in one go."""
        self.barrier = barrier or NodeBarrier(node)
        self.barrier.timeout = timeout
        self.sum_small = SmallSums(node, self.barrier, SMALL_BYTES).sum
        """Sums an array of up to SMALL_BYTES and one of QUICK_TYPES, in place."""
        self._staging = StagingArea(node, self.barrier, stage_bytes, lazy_staging)
        self._files = MappedFiles(self.barrier) if maps_files else None
        self.windows = Windows()
        """Memory whose arrays are combined where they lie."""

    def allreduce(self, flat: Array, op: Op, scale: float, file: BufferFile | None = None) -> None:
        """Combine ``flat`` in place.

        Args:
            flat: the array of this rank.
            op: neither AVERAGE nor ADASUM.
            scale: a factor on the result.
            file: where ``flat`` lies; other ranks then work on it directly, if they have one, too.
                By default the one from ``allocate_in_file``.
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
        """Return zeroed memory in which ``allreduce`` is fastest; all ranks call it alike."""
        return self.windows.allocate(self._group, nbytes)

    def _reduce_share(self, views: list[Array], op: Op, scale: float) -> None:
        """Combine this rank's share of the arrays of all ranks, over all nodes, in place."""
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
        """Tell whether all nodes can send an array in one go, of which each has to ask all."""
        if self.agree is None or self.rank >= self._shares:
            return False
        return self.agree(possible)

    def _share_of(self, flat: Array) -> tuple[int, int]:
        """Return the bounds of this rank's share of an array."""
        return share_bounds(len(flat), self.rank, self._shares, CACHE_LINE // flat.itemsize)

    def allgather(self, flat: Array, results: Sequence[Array]) -> None:
        """Write the ``flat`` of rank r to ``results[r]``."""
        self._staging.allgather(flat, results)

    def read_parts(self, sent: Array, longest: int, parts: Sequence[tuple[int, Array]]) -> None:
        """Let each rank read parts of the others' bytes; see ``StagingArea``."""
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
        shape, dtype = parts[0].shape[1:], parts[0].dtype
        received = [np.empty((int(count), *shape), dtype) for count in rows[:, self.rank]]
        width = dtype.itemsize * math.prod(shape)
        starts = (rows[:, : self.rank].sum(axis=1) * width).tolist()
        sent = np.concatenate([_bytes(part) for part in parts])
        longest = int(rows.sum(axis=1).max()) * width
        self.read_parts(sent, longest, list(zip(starts, map(_bytes, received), strict=True)))
        return received

    def broadcast(self, flat: Array, root: int) -> None:
        """Overwrite ``flat`` with that of rank ``root``."""
        self._staging.broadcast(flat, root)

    def reduce_scatter(self, parts: Sequence[Array], result: Array, op: Op, scale: float) -> None:
        """Combine ``parts[r]`` of all ranks into ``result`` of rank r."""
        self._staging.reduce_scatter(parts, result, op, scale)

    def free(self) -> None:
        """Release the staging area and the windows, except memory that callers still refer to."""
        self.windows.clear()
        self._staging.free()

    def close(self) -> None:
        """Leave the others; the memory goes with the last reference to it."""
        self.barrier.leave()


def _bytes(x: Array) -> Array:
    """View a contiguous array as flat bytes."""
    return x.reshape(-1).view(np.uint8)


class StagingArea:
    """Passes arrays through two slots of shared memory for each rank, in turn, piece by piece.

    While one slot is read the next piece is written to the other, so one barrier for each piece is
    enough: a rank that writes to a slot again has since passed the barrier of the other slot, and
    so have all ranks after they had read this one. Small slots stay in cache.
    """

    def __init__(self, node: NodeGroup, barrier: NodeBarrier, nbytes: int, lazy: bool = False):
        """Allocate slots of ``nbytes``, at first use if ``lazy``. Collective within the node."""
        self._rank, self._size, self.nbytes = node.rank, node.size, nbytes
        self._node, self._barrier = node, barrier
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
        """Return the pieces in which arrays of a length pass through the slots."""
        step = self.nbytes // itemsize
        return [slice(at, min(at + step, length)) for at in range(0, length, step)]

    def allreduce(self, flat: Array, op: Op, scale: float) -> None:
        """Combine the 1-D ``flat`` in place.

        Each rank combines a share of a piece: its own values from where they are, those of the
        others from their slots. It needs no room for its own values in its slot, so the result goes
        there, while other parts of the slot already get the next piece but one.
        """
        step = self._row_length(flat.itemsize) * self._size
        pieces = [flat[start : start + step] for start in range(0, len(flat), step)]
        staged = reduced = self._stage_shares(pieces[0])
        for number in range(len(pieces)):
            self._barrier.wait()
            if number > 0:
                self._collect_shares(*reduced)
            shares, rows = reduced = staged
            own = shares[self._rank]
            sources = [slot[self._rank][: len(own)] for slot in rows]
            result, sources[self._rank] = sources[self._rank], own
            reduce_in_place(sources, 0, len(own), op, scale, out=[own, result])
            if number + 1 < len(pieces):
                staged = self._stage_shares(pieces[number + 1])
        self._barrier.wait()
        self._collect_shares(*reduced)

    def _row_length(self, itemsize: int) -> int:
        """Return the most elements of a share: each has a row in a slot, and lines of its own."""
        align = CACHE_LINE // itemsize
        return self.nbytes // itemsize // self._size // align * align

    def _stage_shares(self, piece: Array) -> tuple[list[Array], list[Array]]:
        """Write the shares of the other ranks to this rank's slot.

        Returns:
            all shares of the piece, and the slots of all ranks, with a row for each share.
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
        """Read the results of the other ranks."""
        for rank, share in enumerate(shares):
            if rank != self._rank:
                share[:] = rows[rank][rank][: len(share)]

    def allreduce_between(self, flat: Array, reduce_views: Callable[[list[Array]], None]) -> None:
        """Combine the 1-D ``flat`` in place, also with arrays on other nodes.

        Args:
            flat: of the same length and type on all ranks.
            reduce_views: combines a share of the arrays of all ranks, in place; the shares of all
                ranks are the whole.
        """
        pieces = [flat[piece] for piece in self.pieces(len(flat), flat.itemsize)]
        slots = self._next_slots(flat.dtype)
        own = previous = slots[self._rank]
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
            slots, count = self._next_slots(flat.dtype), piece.stop - piece.start
            slots[self._rank][:count] = flat[piece]
            self._barrier.wait()
            for result, slot in zip(results, slots, strict=True):
                result[piece] = slot[:count]

    def read_parts(self, sent: Array, longest: int, parts: Sequence[tuple[int, Array]]) -> None:
        """Let each rank read parts of the others' bytes.

        Args:
            sent: the bytes of this rank, 1-D.
            longest: the length of the longest ``sent``.
            parts: for each rank, where the part begins in what it has sent, and where it goes.
        """
        for piece in self.pieces(longest, 1):
            slots, own = self._next_slots(sent.dtype), sent[piece]
            slots[self._rank][: len(own)] = own
            self._barrier.wait()
            for slot, (start, result) in zip(slots, parts, strict=True):
                lo, hi = max(start, piece.start), min(start + len(result), piece.stop)
                if lo < hi:
                    result[lo - start : hi - start] = slot[lo - piece.start : hi - piece.start]

    def broadcast(self, flat: Array, root: int) -> None:
        """Overwrite the 1-D ``flat`` with that of rank ``root``."""
        for piece in self.pieces(len(flat), flat.itemsize):
            slot, count = self._next_slots(flat.dtype)[root], piece.stop - piece.start
            if self._rank == root:
                slot[:count] = flat[piece]
            self._barrier.wait()
            if self._rank != root:
                flat[piece] = slot[:count]

    def reduce_scatter(self, parts: Sequence[Array], result: Array, op: Op, scale: float) -> None:
        """Combine ``parts[r]`` of all ranks, 1-D and of one length, into ``result`` of rank r."""
        for piece in self.pieces(len(result), result.itemsize * self._size):
            slots, count = self._next_slots(result.dtype), piece.stop - piece.start
            for rank, part in enumerate(parts):
                slots[self._rank][rank * count : (rank + 1) * count] = part[piece]
            self._barrier.wait()
            own = slice(self._rank * count, (self._rank + 1) * count)
            views = [slot[own] for slot in slots]
            reduce_in_place(views, 0, count, op, scale, out=[result[piece]])
