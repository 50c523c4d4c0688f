"""The results of ``hpc-dl scaling``: what each run has measured, as a table and a picture."""

import csv
import io
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click
from rich.markup import escape
from rich.table import Table

from hpc_dl.cli.output import console
from hpc_dl.cli.scaling_runs import END
from hpc_dl.cli.watch import job_statuses
from hpc_dl.launch.job_result import TIMED_OUT
from hpc_dl.launch.slurm import record
from hpc_dl.observe.folder import METRICS
from hpc_dl.observe.heartbeat import read_run_position
from hpc_dl.observe.metrics import read_metrics, steps_over_epochs, training_steps
from hpc_dl.observe.scaling_chart import scaling_chart
from hpc_dl.observe.step_times import read_last

FORMATS = ("text", "csv", "json")
#: Exit codes of runs that have ended well: at their end, after a save, or when their time was over.
_ENDED = (0, 75, TIMED_OUT)
_NO_SPEED = (
    "reported no speed: call hvd.report(step=step) after each step, and let it run for more steps "
    "or --minutes"
)


class Size(NamedTuple):
    """A run on some ranks."""

    number: int
    """Of ranks or nodes, as the user has given it."""
    ranks: int
    state: str
    """In words; empty for one with a result."""
    is_due: bool = False
    """Whether to start it, perhaps again."""
    speed: float | None = None
    """Steps a second."""
    samples: float | None = None
    """Of a step, over all ranks."""
    counted: str = "batches"
    waiting: float | None = None
    """The part of the time in which ranks wait for the reduction and for each other."""


def read_size(place: Path, number: int, ranks: int) -> Size:
    """Return the state and the result of a run from its directory."""
    empty = Size(number, ranks, "not run yet", is_due=True)
    if not place.exists():
        return empty
    if (place / record.SUBMIT).exists():
        status = job_statuses(place)[0]
        if status.code is None:
            state = ", ".join(filter(None, (status.state, status.message)))
            return empty._replace(state=state, is_due=False)
        failure = f"{status.state}: {status.message}" if status.code not in _ENDED else ""
        # Slurm may have ended it in time, whatever the script makes of that.
        found = _measured(place, empty)
        return found if found.speed else empty._replace(state=failure or _NO_SPEED)
    try:
        end = json.loads((place / END).read_text())
    except (OSError, ValueError):
        return empty._replace(state="interrupted")
    if end["code"] not in _ENDED:
        return empty._replace(state=f"failed: {end['message']}")
    return _measured(place, empty)


def _measured(place: Path, empty: Size) -> Size:
    """Return the speed of a run that has ended."""
    position = read_run_position(place)
    if position is not None and position.speed:
        counted = position.counted if position.samples else "batches"
        waiting = _waiting(place)
        waiting = position.waiting if waiting is None else waiting
        measured = position.speed, position.samples, counted, waiting
        return Size(empty.number, empty.ranks, "", False, *measured)
    if speed := _reported_speed(place / METRICS):
        return Size(empty.number, empty.ranks, "", False, speed, waiting=_waiting(place))
    return empty._replace(state=_NO_SPEED)


def _waiting(place: Path) -> float | None:
    """Return the part of the time in which ranks wait, in the mean over all; None: not known."""
    line = read_last(place)
    if line is None or not (total := sum(rank.total for rank in line.ranks)):
        return None
    return sum(rank.reduction + rank.waiting for rank in line.ranks) / total


def _reported_speed(path: Path) -> float | None:
    """Return the steps a second in the later half of what a script has reported."""
    records = read_metrics(path) if path.exists() else []
    known = [record for record in records if "seconds" in record and "step" in record]
    steps = steps_over_epochs(training_steps(known))
    points = [(record["seconds"], step) for record, step in zip(known, steps, strict=True)]
    if len(points) < 2:
        return None
    (begin, _), (end, last) = points[0], points[-1]
    since, first = next(point for point in points if point[0] >= (begin + end) / 2)
    if since == end:
        since, first = points[0]
    return (last - first) / (end - since) if end > since and last > first else None


def rows(sizes: Sequence[Size], unit: str, strong: bool) -> list[dict[str, Any]]:
    """Return a row for each size: throughput, and efficiency compared with the smallest one.

    Args:
        unit: what the user has given numbers of.
        strong: whether the batch of a step is the same for all sizes.
    """
    found: list[dict[str, Any]] = []
    base: tuple[float, int] | None = None
    for size in sizes:
        row: dict[str, Any] = {unit: size.number, "ranks": size.ranks}
        throughput = efficiency = None
        if size.speed is not None:
            throughput = size.speed * (size.samples or (1 if strong else size.ranks))
            base = base or (throughput, size.ranks)
            efficiency = throughput / base[0] * base[1] / size.ranks
        row |= {
            f"{size.counted if size.samples else 'batches'}_per_second": throughput,
            "efficiency": efficiency,
            "waiting": size.waiting,
            "step_ms": 1e3 / size.speed if size.speed else None,
            "state": size.state or "done",
        }
        found.append(row)
    return _same_columns(found)


def _same_columns(found: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Give all rows the column of throughput that those with a result have."""
    known = {k for row in found for k, v in row.items() if k.endswith("_per_second") and v}
    name = next(iter(known), "batches_per_second")
    return [
        {(name if key.endswith("_per_second") else key): value for key, value in row.items()}
        for row in found
    ]


def show(sizes: Sequence[Size], folder: Path, kind: str, unit: str, strong: bool) -> None:
    """Print the results, and write scaling.csv and scaling.png."""
    found = rows(sizes, unit, strong)
    text = _csv(found)
    (folder / "scaling.csv").write_text(text)
    scaling_chart(found, folder / "scaling.png", "strong scaling" if strong else "weak scaling")
    if kind == "csv":
        click.echo(text, nl=False)
    elif kind == "json":
        click.echo(json.dumps(found, indent=2))
    else:
        console().print(_table(found))
        click.echo(f"written to {folder / 'scaling.csv'} and {folder / 'scaling.png'}")


def _csv(found: Sequence[dict[str, Any]]) -> str:
    file = io.StringIO()
    writer = csv.DictWriter(file, list(found[0]), lineterminator="\n")
    writer.writeheader()
    writer.writerows(found)
    return file.getvalue()


def _table(found: Sequence[dict[str, Any]]) -> Table:
    table = Table(show_edge=False)
    for name in found[0]:
        justify: Any = "left" if name == "state" else "right"
        table.add_column(name.replace("_per_second", "/s").replace("_", " "), justify=justify)
    for row in found:
        table.add_row(*(escape(_cell(name, value)) for name, value in row.items()))
    return table


def _cell(name: str, value: Any) -> str:
    if value is None:
        return ""
    if name in ("efficiency", "waiting"):
        return f"{value:.0%}"
    return f"{value:,.1f}" if isinstance(value, float) else str(value)
