"""``hpc-dl compare``: tabulate, rank, average and plot the results of runs."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

import click

from hpc_dl.cli.comparison.arguments import column_name
from hpc_dl.cli.comparison.groups import group_runs, mean_curve, reason_to_omit, statistic
from hpc_dl.cli.comparison.results import UNREADABLE, Objective, Result, read_results
from hpc_dl.cli.comparison.table import Column, format_metric, format_table, printable, write_csv
from hpc_dl.cli.run_health import format_hours
from hpc_dl.cli.run_selection import select_runs
from hpc_dl.cli.run_status import DIVERGED
from hpc_dl.core.text import plural, shortened, size_text
from hpc_dl.errors import DataError, OptionError
from hpc_dl.launch.restarts.ending import FINISHED
from hpc_dl.observe.metrics import is_number
from hpc_dl.observe.plots import check_figure_path, comparison

#: The runs of one row: a single run, or those that ``--over`` averages.
Row = Sequence[Result]

#: The order of the states in a ranking. Any other state comes second.
_PLACES = {FINISHED: 0, DIVERGED: 2, UNREADABLE: 3}


def comparison_options[Command: Callable[..., Any]](function: Command) -> Command:
    """Add the options that ``compare`` shares with ``sweep report``."""
    options = [
        click.option(
            "--metric",
            metavar="NAME",
            help="Rank the runs by their best value of this metric. Needs --highest or --lowest.",
        ),
        click.option(
            "--lowest/--highest", default=None, help="Whether lower or higher values are better."
        ),
        click.option(
            "--over",
            multiple=True,
            metavar="ARGUMENT",
            help="Average the finished runs that differ only in this argument (repeatable).",
        ),
    ]
    for option in reversed(options):
        function = option(function)
    return function


@click.command("compare")
@click.argument("runs", nargs=-1, required=True, metavar="RUN|JOB...")
@comparison_options
@click.option(
    "--plot",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Plot the curves of --metric, or of each metric, in this .png, .pdf or .svg file.",
)
@click.option(
    "--csv",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the table to this file, with all digits.",
)
def command(runs: tuple[str, ...], **options: Any) -> None:
    """Compare runs, arrays, sweeps, or all runs in a directory.

    Shows the arguments that differ, and each run's state, last metrics, node-hours and disk use.
    With --metric, finished runs come first, from best to worst, and that metric's column has the
    best value of each run. With --over, each row has the mean and the sample standard deviation of
    a group of runs.

    The arguments are the script's name and options, and the variables of --set environment; code
    and configuration files are not compared. If the tasks of an array have equal arguments, their
    index is the argument `task`. Only you can read the files of --csv and --plot, because an
    argument may be a secret.

    \b
    Examples:
      hpc-dl compare runs
      hpc-dl compare runs/resnet-* --metric val_f1 --highest
      hpc-dl compare 4711 --metric val_loss --lowest --over seed --plot curves.png --csv seeds.csv
    """
    compare(select_runs(runs), **options)


def compare(
    runs: Sequence[Path],
    metric: str | None,
    lowest: bool | None,
    over: Sequence[str],
    plot: Path | None,
    csv: Path | None,
) -> None:
    """Print the comparison of runs, and write its files. The arguments are those of the command."""
    objective = _choose_objective(metric, lowest)
    if plot is not None:
        check_figure_path(plot)
    results = read_results(runs, objective, with_curves=plot is not None)
    for result in results:
        if result.problem:
            click.echo(printable(f"Warning: {result.run}: {result.problem}"), err=True)
    if all(result.state == UNREADABLE for result in results):
        raise OptionError("there is no readable run; pass run directories, or one that holds them")
    metrics = _names(result.metrics for result in results)
    metrics.sort(key=lambda name: name == "seconds" or name.endswith("_per_second"))  # These last.
    if metric is not None and metric not in metrics:
        if not metrics:
            raise OptionError("no run has recorded metrics yet; call hvd.report(loss=...) in them")
        raise OptionError.unknown("metric", metric, metrics)
    over = [column_name(name) for name in over]
    rows: Sequence[Row] = _group(results, over, metric) if over else [[x] for x in results]
    if objective is not None:
        rows = sorted(rows, key=lambda row: _place(row, objective))

    arguments = _argument_columns(rows, over)
    columns = [*arguments, *_result_columns(rows, metrics, objective, is_grouped=bool(over))]
    if not over:
        columns.insert(0, Column("run", [str(run.run) for (run,) in rows]))
    click.echo(format_table(columns))
    click.echo(_describe_totals(results))
    if objective is not None:
        click.echo(printable(f"ranked by the {'lowest' if lowest else 'highest'} {metric}"))
    try:
        for path in filter(None, (csv, plot)):
            _make_private(path)
        if csv is not None:
            write_csv(columns, csv)
        if plot is not None:
            # The time is an axis of the figure, and not one of its curves.
            plotted = [metric] if metric else [name for name in metrics if name != "seconds"]
            _plot(rows, arguments, plotted, plot)
    except OSError as error:
        raise DataError(f"cannot write {error.filename}: {error.strerror}") from error
    if written := [str(path) for path in (csv, plot) if path is not None]:
        click.echo(f"written to {' and '.join(written)}")


def _make_private(path: Path) -> None:
    """Create or protect a file that is going to show arguments, any of which may be a secret."""
    if not path.exists():
        path.touch(0o600)
    elif path.is_file():  # It may be /dev/stdout.
        path.chmod(0o600)


def _choose_objective(metric: str | None, lowest: bool | None) -> Objective | None:
    if metric is not None and lowest is not None:
        return Objective(metric, lowest)
    if metric is not None:
        raise OptionError(f"say which values of {metric} are better: add --highest or --lowest")
    if lowest is not None:
        raise OptionError("--highest and --lowest need a metric: add --metric NAME")
    return None


def _names(mappings: Iterable[Iterable[str]]) -> list[str]:
    return list(dict.fromkeys(name for mapping in mappings for name in mapping))


def _group(results: Sequence[Result], over: Sequence[str], metric: str | None) -> Sequence[Row]:
    """Group the runs for ``--over``, and say which ones are left out."""
    known = _names(result.arguments.shown for result in results if result.arguments)
    for name in over:
        if known and name not in known:
            raise OptionError.unknown("argument", name, known)
    by_reason: dict[str, list[Result]] = {}
    for result in results:
        by_reason.setdefault(reason_to_omit(result, metric), []).append(result)
    included = by_reason.pop("", [])
    for reason, omitted in by_reason.items():
        runs = shortened([result.run for result in omitted])
        click.echo(printable(f"left out ({reason}): {runs}"), err=True)
    if not included:
        raise OptionError("--over needs finished runs whose arguments you may read; omit it")
    return group_runs(included, over)


def _place(row: Row, objective: Objective) -> tuple[int, bool, float]:
    state = _PLACES.get(row[0].state, 1)
    value = statistic(row, objective.metric)
    if value is None or not is_number(value.mean):
        return state, True, 0.0
    return state, False, value.mean if objective.lowest else -value.mean


def _argument_columns(rows: Sequence[Row], over: Collection[str]) -> list[Column]:
    """Return a column for each argument in which the rows differ."""
    every = [row[0].arguments for row in rows]
    known = [arguments for arguments in every if arguments is not None]
    return [
        Column(name, ["?" if x is None else x.shown.get(name) for x in every])
        for name in _names(arguments.shown for arguments in known)
        if name not in over and len({arguments.values.get(name) for arguments in known}) > 1
    ]


def _result_columns(
    rows: Sequence[Row], metrics: Sequence[str], objective: Objective | None, is_grouped: bool
) -> list[Column]:
    def metric_column(name: str) -> Column:
        cells = [statistic(row, name) if is_grouped else row[0].metrics.get(name) for row in rows]
        return Column(name, cells, format_metric)

    ranking = [metric_column(objective.metric)] if objective else []
    others = [metric_column(name) for name in metrics if not objective or name != objective.metric]
    if is_grouped:
        columns = [Column("count", [len(row) for row in rows], str), *ranking, *others]
    else:
        runs = [run for (run,) in rows]
        unit = _unit(runs)
        best = Column(f"best_{unit}", [run.best_step for run in runs], "{:,}".format)
        last = Column(f"last_{unit}", [run.last_step for run in runs], "{:,}".format)
        columns = [Column("state", [run.state for run in runs]), *ranking, best, *others, last]
    columns += [
        Column("node_hours", [_total(x.node_hours for x in row) for row in rows], format_hours),
        Column("disk", [_total(x.disk_bytes for x in row) for row in rows], size_text),
    ]
    return [column for column in columns if any(cell is not None for cell in column.cells)]


def _unit(results: Iterable[Result]) -> str:
    return "_or_".join(sorted({result.unit for result in results if result.unit})) or "step"


def _total(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) if known else None


def _describe_totals(results: Sequence[Result]) -> str:
    states = Counter(result.state for result in results)
    text = f"{plural(len(results), 'run')} ("
    text += ", ".join(f"{count:,} {state}" for state, count in states.most_common())
    text += f"), {size_text(_total(result.disk_bytes for result in results) or 0)} on disk"
    if hours := [result.node_hours for result in results if result.node_hours is not None]:
        text += f", {format_hours(sum(hours))} node-hours"
        if len(hours) < len(results):
            text += f" in the {plural(len(hours), 'run')} with recorded times"
    return text


def _plot(
    rows: Sequence[Row], arguments: Sequence[Column], metrics: Sequence[str], path: Path
) -> None:
    lines = []
    for number, row in enumerate(rows):
        cells = {x.title: x.cells[number] for x in arguments if x.cells[number] is not None}
        label = ", ".join(f"{name} {value}" for name, value in cells.items())
        if len(row) > 1:
            label = f"{label or 'mean'} ({len(row)} runs)"
        elif not label or row[0].arguments is None:
            label = str(row[0].run)
        if row[0].state != FINISHED:
            label += f" ({row[0].state})"
        curves = {name: mean_curve(row, name) for name in metrics}
        lines.append((label, {name: x for name, x in curves.items() if x is not None}))
    comparison(lines, path, _unit(result for row in rows for result in row).replace("_", " "))
