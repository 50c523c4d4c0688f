"""Detect stragglers: find the rank that all others wait for, and the phase that makes it slow."""

import time
from collections.abc import Sequence
from typing import NamedTuple

from hpc_dl.core.averages import mean, median
from hpc_dl.core.step_clock import StepTimes

#: A rank is reported only if it slows steps down by at least this factor.
MIN_FACTOR = 1.25
#: The number of consecutive comparisons that must find the same rank.
COMPARISONS = 3
#: Links are probed if communication takes at least this fraction of a step.
MIN_REDUCTION = 0.2
#: A link is reported only if it is this many times slower than the median.
MIN_LINK_RATIO = 1.5
#: The local phases of a step, and the cause to report if one of them is slow.
CAUSES = {"data": "data", "compute": "processor", "checkpoint": "disk"}
NETWORK = "network"
_TEXTS = {
    "data": "slow data loading",
    "processor": "slow CPU or GPU",
    "disk": "slow checkpoint writes",
    NETWORK: "slow network link",
}


class SlowRank(NamedTuple):
    """A confirmed straggler."""

    rank: int
    host: str
    cause: str
    """``data``, ``processor``, ``disk`` or ``network``."""
    factor: float
    """The factor by which it slows steps down."""
    since: float
    """The Unix time since which it has been slow."""
    whole_host: bool = False
    """Whether all ranks on its host are slow, which points to the host."""

    def describe(self) -> str:
        """Describe the straggler in one line.

        >>> SlowRank(3, "n4", "data", 1.86, time.time()).describe()  # doctest: +ELLIPSIS
        'rank 3 on n4 has been a straggler since ...: slow data loading; steps take 1.9 times ...'
        """
        who = f"host {self.host}" if self.whole_host else f"rank {self.rank} on {self.host}"
        begun = time.localtime(self.since)
        today = begun[:3] == time.localtime()[:3]
        since = time.strftime("%H:%M:%S" if today else "%Y-%m-%d %H:%M", begun)
        return (
            f"{who} has been a straggler since {since}: {_TEXTS.get(self.cause, self.cause)}; "
            f"steps take {self.factor:.1f} times as long"
        )


class Suspect(NamedTuple):
    """A possible straggler, found by a single comparison of the ranks."""

    rank: int
    cause: str
    factor: float
    whole_host: bool = False

    def is_like(self, other: "Suspect", hosts: Sequence[str]) -> bool:
        """Return whether two suspects match. The ranks of a slow host may take turns."""
        both = self.whole_host and other.whole_host and hosts[self.rank] == hosts[other.rank]
        return self.cause == other.cause and (self.rank == other.rank or both)


def separate_waiting(ranks: Sequence[StepTimes]) -> list[StepTimes]:
    """Reclassify reduction time beyond the shortest of any rank as waiting.

    GPUs do not report when each rank arrives at a collective.
    """
    shortest = min(t.reduction + t.waiting for t in ranks)
    found = []
    for t in ranks:
        after = t.reduction + t.waiting
        waiting = max(t.waiting, after - shortest)
        found.append(t._replace(reduction=after - waiting, waiting=waiting))
    return found


def find_late(ranks: Sequence[StepTimes], hosts: Sequence[str]) -> Suspect | None:
    """Return the rank that reaches the reduction last, if it delays the others significantly.

    Args:
        ranks: Each rank's mean step.
        hosts: Each rank's host.
    """
    own = [t.data + t.compute + t.checkpoint for t in ranks]
    rank = max(range(len(own)), key=own.__getitem__)
    factor = _factor(ranks, own[rank] - _others(own, rank))
    if factor < MIN_FACTOR:
        return None

    def excess(part: str) -> float:
        values: list[float] = [getattr(t, part) for t in ranks]
        return values[rank] - _others(values, rank)

    cause = CAUSES[max(CAUSES, key=excess)]
    return Suspect(rank, cause, factor, _is_whole_host(own, rank, hosts))


def _is_whole_host(own: Sequence[float], rank: int, hosts: Sequence[str]) -> bool:
    """Return whether the rank shares its host with other ranks that are all nearly as late."""
    here = [seconds for seconds, host in zip(own, hosts, strict=True) if host == hosts[rank]]
    elsewhere = [seconds for seconds, host in zip(own, hosts, strict=True) if host != hosts[rank]]
    if len(here) == 1 or not elsewhere:
        return False
    return min(here) - median(elsewhere) > (own[rank] - median(elsewhere)) / 2


def is_bound_by_links(ranks: Sequence[StepTimes]) -> bool:
    """Return whether communication takes enough of a step for a slow link to matter."""
    return seconds_on_links(ranks) > MIN_REDUCTION * mean(t.total for t in ranks)


def seconds_on_links(ranks: Sequence[StepTimes]) -> float:
    """Return the communication time per step, including the last rank's wait for messages."""
    return mean(t.reduction for t in ranks) + min(t.waiting for t in ranks)


def find_slow_link(ranks: Sequence[StepTimes], links: Sequence[float]) -> Suspect | None:
    """Return the rank whose link is much slower than the others, if that slows steps down.

    Args:
        ranks: Each rank's mean step.
        links: The seconds that the same message takes over each rank's link, or 0 if not measured.
            With only two links, it is impossible to know which is slow.
    """
    measured = [rank for rank, seconds in enumerate(links) if seconds > 0]
    if len(measured) < 3:
        return None
    slowest = max(measured, key=links.__getitem__)
    ratio = links[slowest] / median(links[rank] for rank in measured if rank != slowest)
    factor = _factor(ranks, seconds_on_links(ranks) * (1 - 1 / ratio))
    if ratio < MIN_LINK_RATIO or factor < MIN_FACTOR:
        return None
    return Suspect(slowest, NETWORK, factor, whole_host=True)


def _others(values: Sequence[float], rank: int) -> float:
    return median([*values[:rank], *values[rank + 1 :]] or [values[rank]])


def _factor(ranks: Sequence[StepTimes], excess: float) -> float:
    """Return the slowdown factor that ``excess`` seconds per step cause."""
    step = mean(t.total for t in ranks)
    return step / max(step - excess, 1e-3 * step) if step > 0 else 1.0


class SlowRankWatch:
    """Confirms a straggler after consecutive comparisons agree; ``hosts`` has each rank's host."""

    def __init__(self, hosts: Sequence[str]):
        self._hosts = hosts
        self._found: list[Suspect] = []
        self._since = 0.0
        """When the suspect first appeared."""
        self._others = 0
        """The comparisons since the suspect was last confirmed."""
        self.slow: SlowRank | None = None
        """The current straggler, if any."""

    def update(self, suspect: Suspect | None, since: float) -> bool:
        """Add the result of a comparison, and return whether ``slow`` has changed.

        Args:
            since: The Unix time at which the compared steps began.
        """
        found = self._found
        if suspect is not None and found and suspect.is_like(found[-1], self._hosts):
            self._others = 0
        elif self.slow is not None:
            self._others += 1
            if self._others < COMPARISONS:
                return False
            self.slow = None
            self._found = []
            return True
        else:
            found.clear()
            self._since = since
        if suspect is not None:
            found.append(suspect)
        del found[:-COMPARISONS]
        if self.slow is not None or len(found) < COMPARISONS:
            return False
        rank, cause, _, whole = found[-1]
        factor = mean(each.factor for each in found)
        self.slow = SlowRank(rank, self._hosts[rank], cause, factor, self._since, whole)
        return True
