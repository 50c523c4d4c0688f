"""Collectives inside a node on arrays that lie anywhere, through shared memory."""

from collections.abc import Callable, Sequence

import numpy as np

from hpc_dl.comm.kernels import reduce_in_place
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.shm.group import NodeGroup
from hpc_dl.comm.shm.memory import CACHE_LINE, NodeBarrier, allocate


class Staging:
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
