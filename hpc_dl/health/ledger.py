"""The ledger of a rank: how it has spent its time, as stored in ``goodput/*.json``.

A few ranks of each start write one each (`hpc_dl.health.accounting`), and `hpc_dl.health.goodput`
adds them up. A ledger has a bounded size however long the rank runs. All times are Unix times.
"""

import functools
import json
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain, starmap
from pathlib import Path
from typing import NamedTuple

FOLDER = "goodput"
#: The maximum number of intervals in a ledger.
MAX_INTERVALS = 128
#: Seconds after its last write at which a ledger's rank no longer counts as running.
STALE_SECONDS = 30.0


class LedgerInterval(NamedTuple):
    """The totals of one rank between the end of the previous interval and ``end``.

    The phases are those of `hpc_dl.core.step_clock`, in seconds. The remainder is compute.
    """

    end: float
    data: float = 0.0
    checkpoint: float = 0.0
    waiting: float = 0.0
    reduction: float = 0.0
    steps: float = 0.0
    samples: float = 0.0
    flops: float = 0.0


#: The fields of an `LedgerInterval` that are seconds.
PHASES = ("data", "checkpoint", "waiting", "reduction")


class Ledger(NamedTuple):
    """The record of one process."""

    rank: int
    """The rank at the process's start. New ranks of an elastic job continue the numbering."""
    host: str
    began: float
    time: float
    """When the ledger was written."""
    closed: bool = False
    """Whether the script has returned."""
    launched: float | None = None
    """When ``hpc-dl launch`` began, which is the same for all of its restarts."""
    nodes: int = 1
    """The number of nodes at the start."""
    ranks_per_node: float = 1.0
    elastic: bool = False
    first_step: float | None = None
    """The end of the first step, and so of start-up. The intervals begin here."""
    last_step: float | None = None
    intervals: Sequence[LedgerInterval] = ()
    sizes: Sequence[tuple[float, int]] = ()
    """The world size at the first step, and after each change."""
    saves: Sequence[tuple[float, int]] = ()
    restores: Sequence[tuple[float, int]] = ()
    """The times and steps of a ``Checkpointer``'s recent saves, and of its restores."""
    loaded: float | None = None
    """The modification time of the newest file that the script loaded before its first step."""
    peak_flops: float | None = None
    waits: str = ""
    """How waiting for other ranks is known: ``measured``, ``sampled``, or not at all."""

    def between(self, begin: float, end: float) -> LedgerInterval:
        """Return the totals of a period, assuming constant rates within each interval."""
        rows: list[Sequence[float]] = [LedgerInterval(end)]
        since = self.first_step or 0.0
        for interval in self.intervals:
            if begin <= since < interval.end <= end:
                rows.append(interval)
            elif (overlap := min(end, interval.end) - max(begin, since)) > 0:
                part = overlap / (interval.end - since)
                rows.append([part * x for x in interval])
            since = interval.end
        _, *totals = map(sum, zip(*rows, strict=True))
        return LedgerInterval(end, *totals)

    @property
    def is_running(self) -> bool:
        """Whether the process has written its ledger recently, and has not ended."""
        return not self.closed and time.time() - self.time < STALE_SECONDS


def append_interval(intervals: list[LedgerInterval], begin: float, new: LedgerInterval) -> None:
    """Add the latest interval to those that start at ``begin``, and keep their number bounded.

    A phase is counted only when it ends, so a long one does not fit into its interval. The excess
    is moved to the preceding intervals.
    """
    intervals.append(new._replace(**dict.fromkeys(PHASES, 0.0)))
    for phase in PHASES:
        rest = getattr(new, phase)
        for number in reversed(range(len(intervals))):
            if rest <= 0:
                break
            interval = intervals[number]
            free = interval.end - (intervals[number - 1].end if number else begin)
            # The reduction may be an estimate, which must not displace measured time.
            free -= interval.data + interval.checkpoint + interval.waiting
            free -= interval.reduction if phase == "reduction" else 0.0
            if (part := min(rest, free)) > 0:
                intervals[number] = interval._replace(**{phase: getattr(interval, phase) + part})
                rest -= part
    if len(intervals) > MAX_INTERVALS:
        _merge_similar(intervals, begin)


def _merge_similar(intervals: list[LedgerInterval], begin: float) -> None:
    """Merge the two neighbors whose merger misplaces the fewest seconds."""
    ends = [begin, *(interval.end for interval in intervals)]
    step = (ends[-1] - begin) / (sum(interval.steps for interval in intervals) or math.inf)

    def error(number: int) -> float:
        first, second = intervals[number : number + 2]
        length = second.end - ends[number]
        part = (first.end - ends[number]) / length
        moved = [abs(a - part * (a + b)) for a, b in zip(first[1:6], second[1:6], strict=True)]
        # The last term keeps the intervals of a steady run about equally long.
        return sum(moved[:4]) + moved[4] * step + 1e-3 * length

    number = min(range(len(intervals) - 1), key=error)
    first, second = intervals[number : number + 2]
    sums = (a + b for a, b in zip(first[1:], second[1:], strict=True))
    intervals[number : number + 2] = [LedgerInterval(second.end, *sums)]


def encode(ledger: Ledger) -> bytes:
    """Serialize a ledger as JSON."""
    intervals = [[round(value, 4) for value in interval] for interval in ledger.intervals]
    return json.dumps(ledger._asdict() | {"intervals": intervals}, separators=(",", ":")).encode()


def read_ledgers(run: Path) -> list[Ledger]:
    """Return the ledgers of all starts of a run, oldest first. Corrupt files are skipped."""
    found = []
    for path in (run / FOLDER).glob("*.json"):
        with suppress(
            OSError, ValueError, TypeError, AttributeError, OverflowError, RecursionError
        ):
            found.append(_decode(path.read_text()))
    return sorted(found, key=lambda ledger: ledger.began)


# A run's state, starts and goodput each read its ledgers, which nobody changes afterwards.
@functools.lru_cache(maxsize=64)
def _decode(text: str) -> Ledger:
    known = {name: value for name, value in json.loads(text).items() if name in Ledger._fields}
    ledger = Ledger(**known)
    optional = ("launched", "first_step", "last_step", "loaded", "peak_flops")
    numbers = [name for name in optional if known.get(name) is not None]
    for name in ("began", "time", "nodes", "ranks_per_node", *numbers):
        if not 0 < getattr(ledger, name) < math.inf:
            raise ValueError(f"{name} is not a positive number")
    values = list(chain.from_iterable(ledger.intervals))
    _finite(min(values, default=0.0))
    _finite(sum(values, 0.0))  # A NaN or an infinity anywhere shows in the sum.
    return ledger._replace(
        rank=int(ledger.rank),
        host=str(ledger.host),
        intervals=list(starmap(LedgerInterval, ledger.intervals)),
        sizes=[(_finite(at), int(size)) for at, size in ledger.sizes],
        saves=[(_finite(at), int(step)) for at, step in ledger.saves],
        restores=[(_finite(at), int(step)) for at, step in ledger.restores],
    )


def _finite(value: float) -> float:
    if not 0 <= value < math.inf:
        raise ValueError(f"{value} is negative or not finite")
    return float(value)
