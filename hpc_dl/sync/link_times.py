"""Time the network link of each host while a job runs."""

import functools
import sys
from collections.abc import Callable, Sequence
from statistics import median
from typing import Any

import numpy as np

from hpc_dl.core.network import neighbour_pairs
from hpc_dl.observe.stragglers import MIN_FACTOR
from hpc_dl.sync.auto.measure import is_resident, seconds_of
from hpc_dl.world.calls import CallSignature
from hpc_dl.world.group import Group

#: The fewest and the most bytes that two hosts send each other.
FEWEST_BYTES, MOST_BYTES = 1 << 20, 1 << 26
#: Seconds that this should take: more than processors and full buffers add to it.
LONG_ENOUGH = 0.025
#: Seconds that healthy links are timed for each comparison of the ranks, on average: a hundredth of
#: the time between two. The training waits meanwhile, and longest on the slowest networks.
BUDGET = 0.1
#: A probe costs each rank CPU time in proportion to the world size. So after healthy links, one
#: comparison is skipped for every so many ranks.
RANKS_PER_COMPARISON = 160


class ProbeSchedule:
    """Says at which comparisons of the ranks the links are timed; all ranks tell it the same."""

    def __init__(self) -> None:
        """Begin with the next one."""
        self._left_out, self._on_links = 0, 0.0

    def is_due(self, on_links: float) -> bool:
        """Count a comparison, at which a step has waited so many seconds for the links."""
        self._left_out -= 1
        return self._left_out < 0 or on_links > MIN_FACTOR * self._on_links

    def record(self, seconds: Sequence[float], on_links: float, healthy: bool) -> None:
        """Leave out comparisons after healthy links, unless steps wait longer for them than now.

        Args:
            seconds: what each rank has measured; 0: nothing.
        """
        rounds = len([*neighbour_pairs(sum(each > 0 for each in seconds))])
        skipped = max(int(rounds * max(seconds) / BUDGET), len(seconds) // RANKS_PER_COMPARISON)
        self._left_out = skipped if healthy else 0
        self._on_links = on_links


def next_probe_bytes(nbytes: int, seconds: Sequence[float]) -> int:
    """Return how many bytes to send next time, the same on all ranks.

    Args:
        nbytes: what was sent this time.
        seconds: what each rank has measured; 0: nothing.
    """
    measured = [each for each in seconds if each > 0]
    too_short = bool(measured) and median(measured) < LONG_ENOUGH
    return min(2 * nbytes, MOST_BYTES) if too_short else nbytes


def time_links(
    group: Group, leaders: list[int], nbytes: int = FEWEST_BYTES, device: Any = None
) -> float:
    """Return the seconds of an exchange with the better of two neighbours; all ranks call this.

    Of a slow link both ends are slow, but only one of them is so with its other neighbour, too. If
    a rank is lost meanwhile and the others go on, they begin again.

    Args:
        leaders: a rank of each host.
        nbytes: what two hosts send each other.
        device: of torch, where gradients lie. Its backend, such as NCCL, may use other network
            interfaces than the host's, so the probe takes that path.

    Returns:
        0 on ranks that are no leaders, which only take part in the calls.
    """
    call = CallSignature("step times", "links", (nbytes,))
    seconds: float = group.run(call, lambda: _time_links(group.comm, leaders, nbytes, device))
    return seconds


def _time_links(comm: Any, leaders: list[int], nbytes: int, device: Any) -> float:
    best, device = 0.0, device if is_resident(comm, device) else None
    for pairs in neighbour_pairs(len(leaders)):
        partners = {leaders[a]: leaders[b] for pair in pairs for a, b in (pair, pair[::-1])}
        partner = partners.get(comm.rank)
        counts = [0] * comm.size
        if partner is not None and partner < comm.size:  # It may have been lost.
            counts[partner] = nbytes
        probe = _probe(comm, counts, device)
        if device is not None:  # NCCL connects two ranks when they first send to each other.
            probe()
            comm.wait_for_devices()
        comm.barrier()
        seconds = seconds_of(probe, device)
        if partner is not None:
            best = min(best or seconds, seconds)
    return best


def _probe(comm: Any, counts: list[int], device: Any) -> Callable[[], object]:
    """Return an all-to-all that exchanges so many bytes with each rank."""
    if device is None:
        parts = {count: np.zeros(count, np.uint8) for count in set(counts)}
        return functools.partial(comm.alltoall, [parts[count] for count in counts])
    torch = sys.modules["torch"]
    sent = torch.zeros(sum(counts), dtype=torch.uint8, device=device)
    return functools.partial(comm.alltoall_into, torch.empty_like(sent), sent, counts, counts)
