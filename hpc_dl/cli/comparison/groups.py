"""Group the runs that differ only in given arguments, such as their seed."""

import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np

from hpc_dl.cli.comparison.results import Result
from hpc_dl.errors import OptionError
from hpc_dl.launch.restarts.ending import FINISHED
from hpc_dl.observe.metrics import is_number
from hpc_dl.observe.plots import Curve


class Statistic(NamedTuple):
    """The mean of a metric over the runs of a group, and its sample standard deviation."""

    mean: float
    deviation: float | None
    """None for a single run."""


def reason_to_omit(result: Result, metric: str | None) -> str:
    """Return why a run belongs to no group, or an empty string if it belongs to one."""
    if result.state != FINISHED:
        return result.state
    if result.arguments is None:
        return "unknown arguments"
    if metric is not None and not is_number(result.metrics.get(metric)):
        return f"no {metric}"
    return ""


def group_runs(results: Sequence[Result], over: Collection[str]) -> list[list[Result]]:
    """Group runs whose arguments are equal except for those in ``over``.

    Raises:
        OptionError: Two runs have the same arguments. Either one repeats the other, or they differ
            in something that is not compared, so a mean over both would be wrong.
    """
    groups: dict[frozenset[tuple[str, str]], list[Result]] = {}
    seen: dict[frozenset[tuple[str, str]], Result] = {}
    for result in results:
        assert result.arguments is not None
        arguments = frozenset(result.arguments.values.items())
        if (first := seen.setdefault(arguments, result)) is not result:
            raise OptionError(
                f"{first.run} and {result.run} have the same arguments, so one repeats the other, "
                "or they differ in their code or configuration; pass only one of them with --over"
            )
        others = frozenset(item for item in arguments if item[0] not in over)
        groups.setdefault(others, []).append(result)
    return list(groups.values())


def statistic(group: Sequence[Result], metric: str) -> Statistic | None:
    """Return the statistic of a metric, or None unless all runs of the group have reported it."""
    values = [result.metrics[metric] for result in group if metric in result.metrics]
    if len(values) < len(group):
        return None
    if not all(map(math.isfinite, values)):
        return Statistic(math.nan, None)
    offsets = np.subtract(values, values[0])  # Equal values then have no rounding error.
    deviation = float(offsets.std(ddof=1)) if len(values) > 1 else None
    return Statistic(values[0] + float(offsets.mean()), deviation)


def mean_curve(group: Sequence[Result], metric: str) -> Curve | None:
    """Return the mean and deviation of a metric over the steps that all runs have reached."""
    curves = [x.curves[metric] for x in group if metric in x.curves and len(x.curves[metric].steps)]
    if len(curves) < len(group):
        return None
    steps = curves[0].steps
    begin = max(curve.steps[0] for curve in curves)
    end = min(curve.steps[-1] for curve in curves)
    steps = steps[(begin <= steps) & (steps <= end)]
    # Long runs record about once a second, and so at different steps.
    seconds = np.array([np.interp(steps, curve.steps, curve.seconds) for curve in curves])
    values = np.array([np.interp(steps, curve.steps, curve.values) for curve in curves])
    deviation = values.std(axis=0, ddof=1) if len(curves) > 1 else None
    return Curve(steps, seconds.mean(axis=0), values.mean(axis=0), deviation)
