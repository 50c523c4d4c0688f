"""Read the result of each run: its state, arguments, metrics and costs."""

import os
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.cli.comparison.arguments import Arguments, read_arguments
from hpc_dl.cli.run_health import read_goodput
from hpc_dl.cli.run_selection import RunStates, is_run, submission_of
from hpc_dl.core.json_lines import parse_object
from hpc_dl.errors import DataError, HpcDlError
from hpc_dl.launch.slurm import record
from hpc_dl.observe.columns import Columns, Floats, read_columns
from hpc_dl.observe.divergence import NON_FINITE
from hpc_dl.observe.metrics import is_number, steps_over_epochs
from hpc_dl.observe.plots import Curve
from hpc_dl.runs.directory import METRICS, SUMMARY

UNREADABLE = "unreadable"
_NOT_METRICS = ("step", "epoch", NON_FINITE)
#: Of the entries that only a summary has, these are shown unasked.
_OF_SUMMARY = ("bytes_sent",)


class Objective(NamedTuple):
    """The metric by which runs are ranked."""

    metric: str
    lowest: bool


@dataclass
class Result:
    """The result of a run, or whatever could be read of it."""

    run: Path
    state: str = UNREADABLE
    problem: str = ""
    arguments: Arguments | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    """The last value of each metric, which may be NaN. For the objective, it is the best value."""
    unit: str = ""
    """Whether the records count in ``step`` or in ``epoch``; empty without records."""
    last_step: int | None = None
    best_step: int | None = None
    curves: dict[str, Curve] = field(default_factory=dict)
    node_hours: float | None = None
    disk_bytes: int | None = None


def read_results(
    runs: Sequence[Path], objective: Objective | None, with_curves: bool
) -> list[Result]:
    """Read runs one at a time, and keep of their records only what is shown."""
    states = RunStates()
    read_submission = cache(record.read_summary)
    linked_files: set[tuple[int, int]] = set()
    results = [Result(run) for run in runs]
    for result in results:
        run = result.run
        try:
            if os.path.exists(run) and not os.access(run, os.R_OK | os.X_OK):
                raise DataError("you may not read this directory")
            if not is_run(run) and submission_of(run) is None:
                raise DataError("this directory holds no run")
            result.disk_bytes = _disk_use(run, linked_files)
            result.arguments = read_arguments(run, read_submission)
            _read_metrics(result, objective, with_curves)
            goodput = read_goodput(run)
            result.node_hours = None if goodput is None else goodput.node_hours
            result.state = states.of(run)
        # A damaged record can have a value of any type.
        except (HpcDlError, OSError, ValueError, TypeError, AttributeError, KeyError) as error:
            result.problem = str(error)
            result.metrics.clear()
            result.curves.clear()
    _tell_tasks_apart(results)
    return results


def _tell_tasks_apart(results: Sequence[Result]) -> None:
    """Count the index as an argument in the arrays whose tasks have equal arguments."""
    known = [result.arguments for result in results if result.arguments]
    counts = Counter((x.array, *sorted(x.values.items())) for x in known if x.array)
    arrays = {array for (array, *_), count in counts.items() if count > 1}
    for result in results:
        if result.arguments and result.arguments.array in arrays:
            result.arguments = result.arguments.with_index()


def _read_metrics(result: Result, objective: Objective | None, with_curves: bool) -> None:
    columns = read_columns(result.run / METRICS)
    result.problem = "; ".join(columns.problems)
    latest: dict[str, Any] = {name: float(value) for name, value in columns.last.items()}
    summary = _read_summary(result.run / SUMMARY)
    for name in [*latest, *_OF_SUMMARY, *(objective[:1] if objective else ())]:
        if is_number(summary.get(name)):
            latest[name] = summary[name]
    result.metrics = {
        name: float(value)
        for name, value in latest.items()
        if name not in _NOT_METRICS and (isinstance(value, float) or is_number(value))
    }
    if not columns.count:
        return
    result.unit = "step" if "step" in latest else "epoch"
    if result.unit == "step":
        steps = np.array(steps_over_epochs(map(int, columns.steps)), float)
    elif "epoch" in columns.texts:
        raise DataError(f"{result.run / METRICS}: an epoch is not a number")
    else:
        epochs = np.trunc(columns.dense("epoch"))
        steps = np.where(np.isnan(epochs), np.arange(1, columns.count + 1), epochs)
    result.last_step = int(steps[-1])
    if objective is not None:
        curve = _curve(columns, steps, objective.metric)
        if len(curve.values):
            best = curve.values.argmin() if objective.lowest else curve.values.argmax()
            result.metrics[objective.metric] = float(curve.values[best])
            result.best_step = int(curve.steps[best])
    if with_curves:
        names = objective[:1] if objective else result.metrics
        result.curves = {name: _curve(columns, steps, name) for name in names}


def _curve(columns: Columns, steps: Floats, metric: str) -> Curve:
    rows, values = columns.sparse(metric)
    return Curve(steps[rows], columns.dense("seconds")[rows], values)


def _read_summary(path: Path) -> dict[str, Any]:
    try:
        return parse_object(path.read_bytes())
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError, RecursionError) as error:
        raise DataError(f"{path} does not hold a JSON object: {error}") from error


def _disk_use(run: Path, linked_files: set[tuple[int, int]]) -> int:
    """Return the bytes that a directory occupies. As in ``du``, a hard link counts only once."""
    total = 0
    folders = [os.fspath(run)]
    while folders:
        with suppress(OSError), os.scandir(folders.pop()) as entries:
            for entry in entries:
                with suppress(OSError):  # A running job deletes its old checkpoints.
                    status = entry.stat(follow_symlinks=False)
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(entry.path)
                    elif status.st_nlink > 1:
                        if (status.st_dev, status.st_ino) in linked_files:
                            continue
                        linked_files.add((status.st_dev, status.st_ino))
                    total += 512 * status.st_blocks
    return total
