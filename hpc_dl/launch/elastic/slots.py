"""How many ranks an elastic job has, where they run, and when a lost one's slot is used again."""

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from hpc_dl.core.launcher_env import DEFAULT_ELASTIC_TIMEOUT, ELASTIC, ELASTIC_TIMEOUT
from hpc_dl.errors import OptionError
from hpc_dl.launch.hostfile import read_hosts as read_hosts

#: Seconds until a slot is used again after its first failure; they double with each further one.
FIRST_PAUSE, LONGEST_PAUSE = 1.0, 300.0
#: A rank that has lived for so many times the pause before it makes up for the failures there.
_RECOVERY_FACTOR = 10.0


class Limits(NamedTuple):
    """How many ranks an elastic job may have."""

    least: int
    most: int | None
    """None: as many as there are slots."""

    def __str__(self) -> str:
        return f"{self.least}:{self.most or ''}"


def parse_limits(text: str) -> Limits:
    """Read ``MIN:MAX``, or ``MIN``.

    Raises:
        OptionError: it is something else.

    >>> parse_limits("2:8"), parse_limits("2")
    (Limits(least=2, most=8), Limits(least=2, most=None))
    """
    least, _, most = text.partition(":")
    if not (least.isdigit() and (most or "1").isdigit()) or int(least) < 1:
        raise OptionError(
            f"--elastic {text!r}: expected the minimum and maximum number of ranks as MIN:MAX, "
            "such as 2:8, or only MIN"
        )
    limits = Limits(int(least), int(most) if most else None)
    if limits.most is not None and limits.most < limits.least:
        raise OptionError(f"--elastic {text}: the maximum must be {limits.least} or more")
    return limits


class ElasticPlan(NamedTuple):
    """How many ranks a job is to have."""

    limits: Limits
    start: int
    """At the start."""
    spares: int = 0
    """How many more are started, and wait to replace others."""
    timeout: float = DEFAULT_ELASTIC_TIMEOUT
    """Seconds for which the job waits with fewer than the least."""

    def variables(self) -> dict[str, str]:
        """Return what ranks read of it."""
        least, most = self.limits
        return {ELASTIC: f"{least}:{most or sys.maxsize}", ELASTIC_TIMEOUT: f"{self.timeout:g}"}


def choose_start(limits: Limits, slots: int | None, discovers: bool = False) -> int:
    """Return how many ranks a job begins with, where the user does not say it.

    Args:
        limits: of the job.
        slots: of the hosts that are given; None: there are none.
        discovers: hosts come later, and the job grows with them.
    """
    if discovers:
        return limits.least
    return min(limits.most or slots or limits.least, slots or sys.maxsize)


@dataclass(eq=False)
class Slot:
    """Where one rank may run.

    Args:
        host: the name of the machine; "" for this one.
        local_rank: the number of the slot there.
        member: the member that runs in it, by its number.
        pause: seconds that it was left alone after the last failure.
        free_at: when it may be used again, and ``started_at`` when it was used last, as of
            ``time.monotonic``.
    """

    host: str
    local_rank: int
    member: int | None = None
    pause: float = 0.0
    free_at: float = 0.0
    started_at: float = 0.0


class SlotPool:
    """The slots of all hosts, in the order of the hosts."""

    def __init__(self) -> None:
        self.hosts: Mapping[str, int] = {}
        """How many slots each host has."""
        self._slots: list[Slot] = []

    def __len__(self) -> int:
        return sum(self.hosts.values())

    def set_hosts(self, hosts: Mapping[str, int]) -> list[int]:
        """Replace the hosts; return the members whose slots are gone."""
        old = {(slot.host, slot.local_rank): slot for slot in self._slots}
        places = [(host, number) for host, count in hosts.items() for number in range(count)]
        self._slots = [old.pop(place) if place in old else Slot(*place) for place in places]
        self.hosts = hosts
        return [slot.member for slot in old.values() if slot.member is not None]

    def take(self, now: float) -> Slot | None:
        """Return a free slot, that with the fewest failures; None: there is none at this time."""
        return next(iter(self.free(now)), None)

    def free(self, now: float) -> list[Slot]:
        """Return the slots that may be used at this time, those with the fewest failures first."""
        free = [slot for slot in self._slots if slot.member is None and slot.free_at <= now]
        return sorted(free, key=lambda slot: slot.pause)

    def release(self, slot: Slot, now: float) -> None:
        """Let a slot be used again after a failure, but not at once."""
        if now - slot.started_at > _RECOVERY_FACTOR * slot.pause:
            slot.pause = 0.0
        slot.pause = min(LONGEST_PAUSE, 2 * slot.pause) or FIRST_PAUSE
        slot.free_at = now + slot.pause
        slot.member = None
