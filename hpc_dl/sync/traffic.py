"""Record what reduction has cost: bytes sent, and seconds of waiting."""

from collections.abc import Iterable
from typing import NamedTuple


class Traffic(NamedTuple):
    """The steps, bytes and seconds of a reducer since it was made.

    Bytes of an all-reduce follow from its size, as if each rank had a link of its own. Where
    several ranks share a node, the communicator ``mpi`` reduces inside it first, so less than their
    sum leaves the node.
    """

    steps: int
    bytes_sent: int
    """Bytes this rank sent: 2 (n - 1) / n of an all-reduced bucket, or what compression sent."""
    wait_seconds: float
    """Seconds in which the training thread waited for reductions."""
    bytes_dense: int = 0
    """Bytes for the same gradients without compression: all-reduced, or for sparse ones,
    all-gathered rows with int64 numbers."""


def sum_traffic(parts: Iterable[Traffic]) -> Traffic:
    """Add up the traffic of an optimizer's reducers in the same steps."""
    listed = [*parts, Traffic(0, 0, 0.0)]
    return Traffic(
        max(part.steps for part in listed),
        sum(part.bytes_sent for part in listed),
        sum(part.wait_seconds for part in listed),
        sum(part.bytes_dense for part in listed),
    )


def allreduce_bytes(nbytes: int, size: int) -> int:
    """Return the bytes that each of ``size`` ranks sends to reduce ``nbytes``, by any algorithm."""
    return 2 * (size - 1) * nbytes // size
