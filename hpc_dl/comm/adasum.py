"""Adasum reduction on top of any communicator, by recursive pairwise combination.

Maleki et al., "Scaling distributed training with adaptive summation" (MLSys 2021). Each rank
receives one shard of every vector, combines them, and all-gathers its shard of the result. As in a
ring all-reduce, it sends and receives 2 (n-1)/n times the size of a vector.
"""

import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from hpc_dl.comm.protocol import Array, Op
from hpc_dl.errors import UnsupportedError

#: A vector with a smaller squared norm is treated as zero, as in Horovod.
TINY = float(np.sqrt(np.finfo(np.float64).tiny))


def check_size(size: int) -> None:
    """Raise ``UnsupportedError`` unless the number of ranks is a power of two."""
    if size & (size - 1):
        raise UnsupportedError(
            f"Adasum combines pairs of ranks and needs a power of two of them; got {size}. Use "
            "op=Average"
        )


def combine(shares: list[Array], sum_rows: Callable[[Array], Array]) -> Array:
    """Combine the corresponding shards of all ranks' vectors.

    Args:
        shares: One shard per rank. Their number must be a power of two.
        sum_rows: Sums a row over all ranks, with a bitwise identical result on each.
    """
    # A warning raised as an error on one rank would hang the others.
    with np.errstate(all="ignore"):
        while len(shares) > 1:
            pairs = list(zip(shares[::2], shares[1::2], strict=True))
            products = sum_rows(np.array([(a @ b, a @ a, b @ b) for a, b in pairs]).reshape(-1))
            shares = [
                _weight(dot, aa) * a + _weight(dot, bb) * b
                for (a, b), (dot, aa, bb) in zip(pairs, products.reshape(-1, 3), strict=True)
            ]
    return shares[0]


def combine_on_device(comm: Any, x: Any, scale: float) -> None:
    """Combine a contiguous device tensor in place, without waiting for the device.

    This is ``combine`` with all pairs of a level in one batch. Collective: every rank must call it.

    Args:
        comm: A ``BaseCommunicator`` that has ``gathers_device_tensors``.
    """
    if not x.numel():
        return
    torch, flat = sys.modules["torch"], x.detach().view(-1)
    padded = flat.new_zeros(comm.size * -(-len(flat) // comm.size))
    padded[: len(flat)] = flat
    received = torch.empty_like(padded)
    comm._alltoall_into(received, padded, None, None)
    shares = received.view(comm.size, -1).double()
    while len(shares) > 1:
        pairs = shares.view(len(shares) // 2, 2, -1)
        products = pairs @ pairs.mT  # for each pair, [[a.a, a.b], [b.a, b.b]]
        comm._allreduce_device(products, Op.SUM, 1.0)
        dots, squares = products[:, :1, 1], products.diagonal(dim1=1, dim2=2)
        weights = (1.0 - dots / (2.0 * squares)).masked_fill_(squares < TINY, 1.0)
        shares = (weights[:, :, None] * pairs).sum(dim=1)
    comm._allgather_into(padded, (shares[0] * scale).to(x.dtype))
    flat.copy_(padded[: len(flat)])


def _weight(dot: float, square: float) -> float:
    """Return the factor that removes half of a vector's projection on the other of its pair."""
    return 1.0 if square < TINY else 1.0 - dot / (2.0 * square)
