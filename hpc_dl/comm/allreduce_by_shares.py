"""Pipelined inter-node all-reduce: a direct reduce-scatter followed by an all-gather."""

from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np

from hpc_dl.comm.kernels import reduce_in_place, share_bounds
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.core.arrays import is_half


class Turns(Protocol):
    """Pairwise exchanges between all nodes. Every node takes the same turns in the same order."""

    def take(self, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
        """Start sending one chunk to each node and receiving one from each.

        Args:
            outgoing: Contiguous chunks, by node. They must not be modified until the turn
                completes.
            incoming: Receive buffers, by node, each as long as the chunk that the node sends.
        """

    def end(self, pending: int = 0) -> None:
        """Wait until at most the last ``pending`` exchanges are in flight."""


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
    """Reduce 1-D arrays over all nodes, in place. Each node reduces one shard.

    A chunk is reduced as soon as it has arrived from all nodes, and the result is sent while later
    chunks are still arriving. Sums are computed in rank order, first within each node and then
    across nodes.

    Args:
        begin: Creates a sequence of exchanges, given a tag and the maximum number in flight.
        rank: Index of this node.
        size: Number of nodes.
        views: The arrays of this node's ranks.
        op: SUM, MIN, MAX or PRODUCT.
        inside: Factor applied to a node's partial result before it is sent.
        between: Factor applied to the final result.
        piece_bytes: Maximum message size.
        under_way: Maximum number of exchanges in flight.
    """
    flat, others = views[0], size - 1
    longest = -(-len(flat) // size)
    step = min(piece_bytes // flat.itemsize, longest)
    rounds = [_pieces(len(flat), size, at, step) for at in range(0, longest, step)]
    # Pipeline depth: the rounds between sending and reducing a chunk, and again until it is
    # complete.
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
    """Return the chunks of one round: one from each node's shard, starting at offset ``at``."""
    shares = (share_bounds(length, owner, size) for owner in range(size))
    return [slice(min(lo + at, hi), min(lo + at + step, hi)) for lo, hi in shares]


def split_scale(dtype: np.dtype[np.generic], scale: float, ranks: int) -> tuple[float, float]:
    """Split ``scale`` into a factor on each node's partial sum and a factor on the result.

    Partial sums of 16-bit floats are sent in 16 bits. For an average, each node therefore sends its
    mean, which neither overflows nor underflows with many nodes.

    Args:
        ranks: Number of ranks on the largest node.
    """
    if ranks > 1 and is_half(dtype) and 0 < scale < 1:
        inside = max(scale, 1 / ranks)
        return inside, scale / inside
    return 1.0, scale
