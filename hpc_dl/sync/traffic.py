"""Counters of the cost of gradient reduction: bytes sent, and seconds spent waiting."""

from collections.abc import Iterable
from typing import NamedTuple


class Traffic(NamedTuple):
    """The steps, bytes and seconds of a reducer since its creation.

    The bytes of an all-reduce are derived from its size, as if each rank had its own link. Ranks
    that share a node reduce within it first, so less than their sum leaves the node. Hierarchical
    compression counts only the bytes between nodes. The steps of a warm-up are included.
    """

    steps: int
    bytes_sent: int
    """Bytes this rank sent: 2 (n - 1) / n of an all-reduced bucket, or the compressed payloads."""
    wait_seconds: float
    """Seconds in which the training thread waited for reductions."""
    bytes_dense: int = 0
    """Bytes that the same gradients would need without compression.

    Dense gradients count as all-reduced, and sparse ones as all-gathered rows with int64 indices.
    """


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
