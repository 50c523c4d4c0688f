"""All-reduce between nodes in which each sums a share of the buffer, piece by piece."""

from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np

from hpc_dl.comm.kernels import reduce_in_place, share_bounds
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.core.arrays import is_half


class Turns(Protocol):
    """Messages between all pairs of nodes; all nodes take the same turns in the same order."""

    def take(self, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
        """Start to send each node its piece, and to receive one from each.

        Args:
            outgoing: contiguous pieces by node, not to be written to before the turn is complete.
            incoming: by node, as long as the piece that it sends.
        """

    def end(self, pending: int = 0) -> None:
        """Wait until no more than the ``pending`` last turns with a node are under way."""


def allreduce_by_shares(
    begin: Callable[[int, int], Turns],
    rank: int,
    size: int,
    views: Sequence[Array],
    op: Op,
    inside: float,
    between: float,
    piece_bytes: int,
    under_way: int,
) -> None:
    """Combine 1-D arrays over all nodes, in place.

    A piece is summed when those of all nodes are there, and its sum leaves at once, while later
    pieces still come in. Sums are taken in the order of ranks, first inside a node, then between
    nodes.

    Args:
        begin: starts the messages of one kind, from its number and the most turns under way.
        rank: the number of this node.
        size: the number of nodes.
        views: the arrays of the ranks of this node.
        op: SUM, MIN, MAX or PRODUCT.
        inside: a factor on what each node sends to the others.
        between: a factor on the result.
        piece_bytes: the most bytes of a message.
        under_way: turns with other nodes that are under way at a time.
    """
    flat, others = views[0], size - 1
    longest = -(-len(flat) // size)
    step = min(piece_bytes // flat.itemsize, longest)
    rounds = [_pieces(len(flat), size, at, step) for at in range(0, longest, step)]
    # So many rounds are sent before the first is summed, and again before it is complete.
    ahead = min(1 + under_way // others, len(rounds))
    landing = np.empty((ahead + 1, size, step), flat.dtype)
    scatter, gather = begin(0, under_way), begin(1, under_way)
    for number in range(len(rounds) + 2 * ahead):
        if number < len(rounds):
            if len(views) > 1 or inside != 1.0:
                for piece in rounds[number]:
                    reduce_in_place(views, piece.start, piece.stop, op, inside, out=[flat])
            pieces = [flat[piece] for piece in rounds[number]]
            scatter.take(pieces, list(landing[number % (ahead + 1), :, : len(pieces[rank])]))
        if 0 <= (arrived := number - ahead) < len(rounds):
            scatter.end(pending=others * min(ahead, len(rounds) - arrived - 1))
            pieces = [flat[piece] for piece in rounds[arrived]]
            own = pieces[rank]
            received = list(landing[arrived % (ahead + 1), :, : len(own)])
            received[rank] = own
            reduce_in_place(received, 0, len(own), op, between, out=[own])
            gather.take([own] * size, pieces)
        if len(views) > 1 and (done := number - 2 * ahead) >= 0:
            gather.end(pending=others * min(ahead, len(rounds) - done - 1))
            for piece in rounds[done]:
                for view in views[1:]:
                    view[piece] = flat[piece]
    gather.end()


def _pieces(length: int, size: int, at: int, step: int) -> list[slice]:
    """Return the pieces of one round: one of each node's share, from ``at`` in it on."""
    shares = (share_bounds(length, owner, size) for owner in range(size))
    return [slice(min(lo + at, hi), min(lo + at + step, hi)) for lo, hi in shares]


def split_scale(dtype: np.dtype[np.generic], scale: float, ranks: int) -> tuple[float, float]:
    """Return the factors on what a node sends, and on the result, which together are ``scale``.

    The sum of a node goes on as 16 bits where the type has so many. For an average each node sends
    its mean, which neither overflows nor is lost among many nodes.

    Args:
        dtype: of the arrays.
        scale: a factor on the result.
        ranks: of the largest node.
    """
    if ranks > 1 and is_half(dtype) and 0 < scale < 1:
        inside = max(scale, 1 / ranks)
        return inside, scale / inside
    return 1.0, scale
