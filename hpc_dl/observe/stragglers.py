"""Find the rank that slows down all others, and the part of its steps that does."""

import time
from collections.abc import Sequence
from statistics import fmean, median
from typing import NamedTuple

from hpc_dl.core.step_clock import StepTimes

#: Steps must take at least so many times as long because of a rank before it is named.
MIN_FACTOR = 1.25
#: How many comparisons in a row must find the same rank.
COMPARISONS = 3
#: The links are measured if gradients are on their way for at least this part of a step.
MIN_REDUCTION = 0.2
#: How many times slower than the others a link must be.
MIN_LINK_RATIO = 1.5
#: Parts of a step that a rank does alone, and what is to blame for a long one.
CAUSES = {"data": "data", "compute": "processor", "checkpoint": "disk"}
NETWORK = "network"
_TEXTS = {
    "data": "slow data loading",
    "processor": "slow CPU or GPU",
    "disk": "slow checkpoint writes",
    NETWORK: "slow network link",
}


class SlowRank(NamedTuple):
    """A rank for which all others wait."""

    rank: int
    host: str
    cause: str
    """``data``, ``processor``, ``disk`` or ``network``."""
    factor: float
    """How many times as long the steps take because of it."""
    since: float
    """Seconds since 1970."""
    whole_host: bool = False
    """Whether all ranks of the host are alike, so that the host is slow."""

    def describe(self) -> str:
        """Describe it in one line.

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
    """What a single comparison of the ranks has found."""

    rank: int
    cause: str
    factor: float
    whole_host: bool = False

    def is_like(self, other: "Suspect", hosts: Sequence[str]) -> bool:
        """Tell whether two comparisons have found the same; the ranks of a host may take turns."""
        both = self.whole_host and other.whole_host and hosts[self.rank] == hosts[other.rank]
        return self.cause == other.cause and (self.rank == other.rank or both)


def separate_waiting(ranks: Sequence[StepTimes]) -> list[StepTimes]:
    """Count as waiting what the last rank to come does not spend after backward.

    GPUs and Horovod do not tell when the ranks come.
    """
    shortest = min(t.reduction + t.waiting for t in ranks)
    found = []
    for t in ranks:
        after = t.reduction + t.waiting
        waiting = max(t.waiting, after - shortest)
        found.append(t._replace(reduction=after - waiting, waiting=waiting))
    return found


def find_late(ranks: Sequence[StepTimes], hosts: Sequence[str]) -> Suspect | None:
    """Return the rank that comes last to the reduction, if others wait long for it.

    Args:
        ranks: a mean step of each rank.
        hosts: the host of each rank.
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
    """Tell whether the other ranks of a host, of which there are several, are nearly as late."""
    here = [seconds for seconds, host in zip(own, hosts, strict=True) if host == hosts[rank]]
    elsewhere = [seconds for seconds, host in zip(own, hosts, strict=True) if host != hosts[rank]]
    if len(here) == 1 or not elsewhere:
        return False
    return min(here) - median(elsewhere) > (own[rank] - median(elsewhere)) / 2


def is_bound_by_links(ranks: Sequence[StepTimes]) -> bool:
    """Tell whether a slow link could slow down these steps."""
    return seconds_on_links(ranks) > MIN_REDUCTION * fmean(t.total for t in ranks)


def seconds_on_links(ranks: Sequence[StepTimes]) -> float:
    """Return the seconds of messages: also what the last rank to come waits for those of others."""
    return fmean(t.reduction for t in ranks) + min(t.waiting for t in ranks)


def find_slow_link(ranks: Sequence[StepTimes], links: Sequence[float]) -> Suspect | None:
    """Return the rank whose link is slower than the others, if that makes steps longer.

    Args:
        ranks: a mean step of each rank.
        links: seconds that the same message takes over the link of each rank; 0: not measured. Of
            two links nobody can tell which is the slow one.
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
    """Return how many times as long a step takes because of ``excess`` seconds."""
    step = fmean(t.total for t in ranks)
    return step / max(step - excess, 1e-3 * step) if step > 0 else 1.0


class SlowRankWatch:
    """Names a rank when several comparisons in a row have found it."""

    def __init__(self, hosts: Sequence[str]):
        """Begin without a suspect; ``hosts``: that of each rank."""
        self._hosts = hosts
        self._found: list[Suspect] = []
        self._since, self._others = 0.0, 0
        """When the steps began in which the suspect was found first; comparisons since it was."""
        self.slow: SlowRank | None = None
        """The rank that is slow now."""

    @property
    def is_in_doubt(self) -> bool:
        """Whether the last comparison failed to confirm ``slow``."""
        return self._others > 0

    def update(self, suspect: Suspect | None, since: float) -> bool:
        """Take the result of a comparison; return whether ``slow`` has changed.

        Args:
            since: when the steps began that were compared, in seconds since 1970.
        """
        found = self._found
        if suspect is not None and found and suspect.is_like(found[-1], self._hosts):
            self._others = 0
        elif self.slow is not None:
            self._others += 1
            if self._others < COMPARISONS:
                return False
            self.slow, self._found = None, []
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
        factor = fmean(each.factor for each in found)
        self.slow = SlowRank(rank, self._hosts[rank], cause, factor, self._since, whole)
        return True
