"""The size limits and slots of an elastic job, with exponential backoff for slots that fail."""

import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from hpc_dl.cluster.launcher_env import DEFAULT_ELASTIC_TIMEOUT, ELASTIC, ELASTIC_TIMEOUT
from hpc_dl.errors import OptionError
from hpc_dl.launch.driver.hostfile import read_hosts as read_hosts

#: Seconds before a slot is reused after its first failure, doubling up to the second value.
FIRST_PAUSE = 1.0
LONGEST_PAUSE = 300.0
#: A slot's backoff is reset once a rank has run in it for this multiple of the last pause.
_RECOVERY_FACTOR = 10.0


class WorldSizeRange(NamedTuple):
    """The minimum and maximum world size of an elastic job."""

    least: int
    most: int | None
    """None if only the number of slots limits it."""

    def __str__(self) -> str:
        return f"{self.least}:{self.most or ''}"


def parse_limits(text: str) -> WorldSizeRange:
    """Parse ``MIN:MAX`` or ``MIN``.

    Raises:
        OptionError: The text has another form, or MAX is below MIN.

    >>> parse_limits("2:8"), parse_limits("2")
    (WorldSizeRange(least=2, most=8), WorldSizeRange(least=2, most=None))
    """
    least, _, most = text.partition(":")
    if not re.fullmatch(r"\d{1,20}(:\d{0,20})?", text) or int(least) < 1:
        raise OptionError(
            f"--elastic {text!r}: expected the minimum and maximum number of ranks as MIN:MAX, "
            "such as 2:8, or only MIN"
        )
    limits = WorldSizeRange(int(least), int(most) if most else None)
    if limits.most is not None and limits.most < limits.least:
        raise OptionError(f"--elastic {text}: the maximum must be {limits.least} or more")
    return limits


class ElasticPlan(NamedTuple):
    """The target size of an elastic job."""

    limits: WorldSizeRange
    start: int
    """The initial world size."""
    spares: int = 0
    """The number of additional ranks that are started and wait as replacements."""
    timeout: float = DEFAULT_ELASTIC_TIMEOUT
    """Seconds to wait while the job is below its minimum size."""

    def variables(self) -> dict[str, str]:
        """Return the environment variables that pass the plan to the ranks."""
        least, most = self.limits
        return {ELASTIC: f"{least}:{most or sys.maxsize}", ELASTIC_TIMEOUT: f"{self.timeout:g}"}


def choose_start(limits: WorldSizeRange, slots: int | None, discovers: bool = False) -> int:
    """Return the default initial world size.

    Args:
        limits: The job's size limits.
        slots: The total number of slots on the given hosts, or None without hosts.
        discovers: Whether hosts are discovered later, so that the job grows with them.
    """
    if discovers:
        return limits.least
    return min(limits.most or slots or limits.least, slots or sys.maxsize)


@dataclass(eq=False)
class HostSlot:
    """A place for one rank on a host.

    Args:
        host: The host name, or "" for this machine.
        local_rank: The slot's index on that host.
        member: The number of the member that runs in it.
        pause: The backoff after its last failure, in seconds.
        free_at: The ``time.monotonic`` value from which it may be reused.
        started_at: The ``time.monotonic`` value at which its last rank was started.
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
        """The number of slots on each host."""
        self._slots: list[HostSlot] = []

    def __len__(self) -> int:
        return sum(self.hosts.values())

    def set_hosts(self, hosts: Mapping[str, int]) -> list[int]:
        """Replace the hosts; return the members whose slots are gone."""
        old = {(slot.host, slot.local_rank): slot for slot in self._slots}
        places = [(host, number) for host, count in hosts.items() for number in range(count)]
        self._slots = [old.pop(place) if place in old else HostSlot(*place) for place in places]
        self.hosts = hosts
        return [slot.member for slot in old.values() if slot.member is not None]

    def take(self, now: float) -> HostSlot | None:
        """Return the free slot with the fewest failures, or None if no slot is free now."""
        return next(iter(self.free(now)), None)

    def free(self, now: float) -> list[HostSlot]:
        """Return the slots that may be used at this time, those with the fewest failures first."""
        free = [slot for slot in self._slots if slot.member is None and slot.free_at <= now]
        return sorted(free, key=lambda slot: slot.pause)

    def release(self, slot: HostSlot, now: float) -> None:
        """Free a slot after a failure, for reuse once its backoff has passed."""
        if now - slot.started_at > _RECOVERY_FACTOR * slot.pause:
            slot.pause = 0.0
        slot.pause = min(LONGEST_PAUSE, 2 * slot.pause) or FIRST_PAUSE
        slot.free_at = now + slot.pause
        slot.member = None
