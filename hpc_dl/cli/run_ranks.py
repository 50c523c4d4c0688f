"""The table of ranks on the page of ``hpc-dl report``: where the time of each one goes."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from markupsafe import Markup

from hpc_dl.core.step_clock import PARTS
from hpc_dl.launch.slurm.jobs import duration
from hpc_dl.observe.heartbeat import Heartbeat
from hpc_dl.observe.step_times import Line
from hpc_dl.observe.svg import shorten, stacked_bar

#: The most rows: those of the ranks that others wait for.
MOST_RANKS = 64
#: What each part of a step means.
_MEANINGS = {
    "data": "waiting for the next batch",
    "compute": "forward, backward and optimizer",
    "reduction": "exchanging gradients",
    "waiting": "idle until other ranks arrive",
    "checkpoint": "saving",
    "working": "everything but waiting",
}


class Rank(NamedTuple):
    """A row of the table."""

    cells: Sequence[str]
    bar: Markup


class RankTable(NamedTuple):
    """The table; without any rows if nothing is known."""

    columns: Sequence[str]
    rows: Sequence[Rank]
    parts: Sequence[tuple[str, str]]
    """The name and the meaning of each part of the bars."""
    note: str = ""


def rank_table(lines: Sequence[Line], beats: Sequence[Heartbeat], now: float) -> RankTable:
    """Return the table of a run.

    Args:
        lines: where the time of its steps went.
        beats: the last heartbeats of the ranks, if they are training.
        now: the present time, in seconds since 1970.
    """
    times, hosts = _mean_steps(lines), lines[-1].hosts if lines else ()
    known = {beat.rank: beat for beat in beats}
    if not times:
        times = {
            beat.rank: {"working": 1 - beat.waiting, "waiting": beat.waiting}
            for beat in beats
            if beat.waiting is not None
        }
    ranks = sorted(known.keys() | times.keys(), key=lambda rank: (_alone(times.get(rank)), rank))
    shown = sorted(ranks[-MOST_RANKS:])
    longest = max((sum(parts.values()) for parts in times.values()), default=0.0)
    columns = ["rank", "host"]
    columns += ["step", f"{beats[0].counted}/s", "last heartbeat"] if beats else []
    columns += ["ms/step"] if lines else []
    names = [*next(iter(times.values()), {})]
    columns += names
    rows = []
    for rank in shown:
        beat, parts = known.get(rank), times.get(rank, {})
        cells = [str(rank), beat.host if beat else hosts[rank] if rank < len(hosts) else ""]
        if beat:
            speed, age = shorten(round(beat.images_per_second, 1)), duration(now - beat.time)
            cells += [str(beat.steps), speed, f"{age} ago"]
        elif beats:
            cells += ["", "", ""]
        cells += [shorten(round(1000 * sum(parts.values()), 2))] if lines else []
        total = sum(parts.values())
        cells += [f"{parts[name] / total:.0%}" if total else "" for name in names]
        rows.append(Rank(cells, stacked_bar(parts, longest)))
    note = ""
    if len(ranks) > len(shown):
        note = f"Showing the {len(shown)} slowest of {len(ranks)} ranks."
    return RankTable(columns, rows, [(name, _MEANINGS[name]) for name in names], note)


def _alone(parts: Mapping[str, float] | None) -> float:
    """Return the time in which a rank did not wait: for the one with the most, others wait."""
    return sum(value for part, value in (parts or {}).items() if part != "waiting")


def _mean_steps(lines: Sequence[Line]) -> dict[int, dict[str, float]]:
    """Return the parts of a mean step by rank, in seconds, with the last number of ranks."""
    used = [line for line in lines if len(line.ranks) == len(lines[-1].ranks)]
    steps = sum(line.steps for line in used)
    if not steps:
        return {}

    def mean(part: str, rank: int) -> float:
        return float(sum(getattr(line.ranks[rank], part) * line.steps for line in used) / steps)

    return {n: {part: mean(part, n) for part in PARTS} for n in range(len(lines[-1].ranks))}
