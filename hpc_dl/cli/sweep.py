"""``hpc-dl sweep``: submit a grid search as one job array, and rank and tabulate its results."""

import csv
import itertools
import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click
from rich.markup import escape
from rich.table import Table

from hpc_dl.cli.output import console
from hpc_dl.cli.run_status import COMPLETE, STATES, UNFINISHED, find_run, task_state
from hpc_dl.cli.submit import JobRequest, ScriptCommand, job_settings, submit_job
from hpc_dl.errors import DataError, OptionError
from hpc_dl.launch.slurm import record
from hpc_dl.observe.divergence import non_finite
from hpc_dl.observe.metrics import is_number, read_metrics, steps_over_epochs, training_steps
from hpc_dl.observe.plots import comparison
from hpc_dl.observe.run_directory import METRICS, SUMMARY

#: Metrics that are always shown if the runs have them.
_COLUMNS = (
    *("test_accuracy", "test_loss", "seconds", "images_per_second", "tokens_per_second"),
    "bytes_sent",
)
#: By default, runs are ranked by the first of these that they report.
_DEFAULT_METRICS = ("test_accuracy", "val_accuracy", "accuracy", "test_loss", "val_loss", "loss")
#: Words in the names of metrics for which lower is better.
_COSTS = {"loss", "error", "err", "perplexity", "ppl", "nll", "mse", "rmse", "mae", "wer", "cer"}
_COSTS |= {"fid", "bpb", "seconds", "bytes", "memory", "mape", "rmsle", "latency", "runtime"}
_NUMBER = re.compile(r"[-+]?[0-9]*\.?[0-9]+(e[-+]?[0-9]+)?", re.IGNORECASE)

#: An escaped comma, a bracket, or a comma that does not continue a spec such as
#: ``topk:ratio=0.01,momentum=0.9``.
_SYNTAX = re.compile(r"\\,|[\[\](){}]|,(?!\w+=)")
_NAME = re.compile(r"[A-Za-z_][\w.-]*")
#: A key of Hydra's override grammar, such as ``+trainer.max_epochs`` or ``model/optimizer@opt``.
_KEY = re.compile(r"(\+\+?|~)?[A-Za-z_][\w./@-]*")
#: Functions of that grammar that only Hydra's own sweepers expand.
_HYDRA_SWEEP = re.compile(r"(choice|range|glob|interval)\(")
#: Hydra's default is named after the time, so tasks that start together would share it.
_HYDRA_RUN_DIR = "hydra.run.dir=${oc.env:HPC_DL_RUN_DIR}/hydra"


class SweepGroup(click.Group):
    """A click group in which ``sweep SCRIPT`` is short for ``sweep start SCRIPT``."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Treat any name that is not a subcommand as a script."""
        if args and args[0] not in self.commands:
            return "start", start, args
        return super().resolve_command(ctx, args)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Pass options before the script to the command that starts a sweep."""
        if args and args[0].startswith("-") and args[0] not in ctx.help_option_names:
            args = ["start", *args]
        return super().parse_args(ctx, args)


@click.group("sweep", cls=SweepGroup)
def command() -> None:
    """Run a hyperparameter sweep as a Slurm job array, and compare the results.

    \b
    Examples:
      hpc-dl sweep jobs/digits.py --grid lr=0.01,0.1 --grid compression=none,topk:ratio=0.01
      hpc-dl sweep report
      hpc-dl sweep start --help
    """


@command.command("start", cls=ScriptCommand)
@click.option(
    "--grid",
    "texts",
    multiple=True,
    metavar="OPTION=A,B",
    help="A script option and the values to try (repeatable). A comma inside brackets, or written "
    "as \\, belongs to the value.",
)
@click.option(
    "--hydra",
    is_flag=True,
    help="Pass the values as KEY=VALUE instead of --OPTION=VALUE, and put Hydra's output directory "
    "in each task's run directory.",
)
@click.option(
    "--max-parallel",
    type=click.IntRange(min=1),
    help="Maximum number of tasks that run at the same time.",
)
@job_settings
def start(job: JobRequest, texts: tuple[str, ...], hydra: bool, max_parallel: int | None) -> None:
    """Submit a grid search as one Slurm job array.

    Each combination of values is a task with its own directory, and requeues itself like any job
    from `hpc-dl submit`. Without --grid, the script's arguments of the form KEY=A,B are swept, as
    by Hydra's --multirun.

    \b
    Examples:
      hpc-dl sweep jobs/digits.py --grid lr=0.01,0.1 --max-parallel 8 --nodes 2
      hpc-dl sweep jobs/digits.py --grid compression=none,topk:ratio=0.01 -- --epochs 20
      hpc-dl sweep jobs/resnet50.py --grid batch-size=32,64 --grid lr=0.0125,0.025 --nodes 4
      hpc-dl sweep train.py --hydra model.optimizer.lr=0.1,0.01 trainer=ddp
    """
    split = 2 if job.command[0] == "-m" else 1
    script, arguments = job.command[:split], job.command[split:]
    has_keys = hydra or not texts
    if has_keys:
        swept = tuple(filter(_has_several_values, arguments))
        texts += swept
        # The job array replaces Hydra's own sweeper.
        arguments = tuple(x for x in arguments if x not in (*swept, "--multirun"))
    if not texts:
        raise OptionError("there is nothing to sweep; pass --grid OPTION=A,B, or KEY=A,B for Hydra")
    tasks = grid(texts, has_keys)
    if hydra and not any(x.lstrip("+").startswith("hydra.run.dir=") for x in (*arguments, *texts)):
        arguments += (_HYDRA_RUN_DIR,)
    if not has_keys and (dotted := [name for name in tasks[0] if "." in name]):
        click.echo(f"passing --{dotted[0]}=VALUE; for {dotted[0]}=VALUE, add --hydra", err=True)
    if has_keys:
        tasks = [{f"{key}=": value for key, value in task.items()} for task in tasks]
    array = f"0-{len(tasks) - 1}" + (f"%{max_parallel}" if max_parallel else "")
    job = job._replace(command=(*script, *arguments))
    submit_job(job, job.settings({"array": array}), "array", tasks)


def _has_several_values(argument: str) -> bool:
    """Return whether a script argument is a sweep in Hydra's syntax."""
    key, _, values = argument.partition("=")
    if not _KEY.fullmatch(key):
        return False
    return len(_split_values(values)) > 1 or bool(_HYDRA_SWEEP.match(values))


@command.command("report")
@click.argument("run", required=False, metavar="[RUN|JOB]")
@click.option(
    "--metric",
    help="Metric to rank by. Default: the first of test_accuracy, val_accuracy, accuracy, "
    "test_loss, val_loss and loss that the runs report.",
)
@click.option(
    "--lowest/--highest",
    default=None,
    help="Whether lower or higher values are better. Default: lower for a loss, error, perplexity "
    "or time, and higher otherwise.",
)
def report(run: str | None, metric: str | None, lowest: bool | None) -> None:
    """Compare the runs of a sweep in a table, and write sweep.csv and sweep.png.

    Complete runs come first, from best to worst. Unfinished runs follow with their latest values,
    and diverged runs come last.

    \b
    Examples:
      hpc-dl sweep report
      hpc-dl sweep report runs/digits-20261218-150000 --metric test_loss
    """
    folder = find_run(run)
    tasks = [
        {name.removesuffix("="): value for name, value in task.items()}
        for task in record.read(folder).tasks
    ]
    if not tasks:
        raise OptionError(
            f"{folder} is not a sweep; use `hpc-dl report` for a single run, or start a sweep with "
            "`hpc-dl sweep SCRIPT --grid ...`"
        )
    results: list[Result] = [
        read_result(folder / str(number), task) for number, task in enumerate(tasks)
    ]
    if not any(result.epochs for result in results):
        raise OptionError(f"no run of {folder} has recorded metrics yet; see `hpc-dl status`")
    metric = choose_metric(results, metric)
    lowest = lower_is_better(metric) if lowest is None else lowest
    results = rank(results, metric, lowest)
    console().print(make_table(results, metric))
    click.echo(f"ranked by {metric}, {'lowest' if lowest else 'highest'} first")
    lines = [
        (r.label if r.state == COMPLETE else f"{r.label} ({r.state})", r.epochs) for r in results
    ]
    try:
        write_csv(results, folder / "sweep.csv", metric)
        comparison(lines, folder / "sweep.png", metric)
    except OSError as error:
        raise DataError(f"cannot write {error.filename or folder}: {error.strerror}") from error
    click.echo(f"written to {folder / 'sweep.csv'} and {folder / 'sweep.png'}")


def grid(texts: Sequence[str], has_keys: bool = False) -> list[dict[str, str]]:
    """Return every combination of the values of each option.

    Args:
        texts: ``option=value,value``.
        has_keys: Whether the texts are Hydra's overrides rather than options.

    Raises:
        OptionError: A text is malformed, or an option is given twice.

    >>> grid(["lr=0.1,0.2", "compression=none,topk:ratio=0.01,momentum=0.9"])[1]
    {'lr': '0.1', 'compression': 'topk:ratio=0.01,momentum=0.9'}
    """
    values: dict[str, list[str]] = {}
    for text in texts:
        name, _, rest = text.partition("=")
        name = name.strip().removeprefix("--")
        several = _split_values(rest)
        if not _KEY.fullmatch(name) or not all(several):
            raise OptionError(f"--grid {text!r}: expected OPTION=VALUE,VALUE")
        if not has_keys:
            if not _NAME.fullmatch(name):
                raise OptionError(
                    f"--grid {text!r}: {name} is not the name of an option; if it is a key for "
                    "Hydra, add --hydra"
                )
            several = [value.replace("\\,", ",") for value in several]  # Hydra does this itself.
        elif any(map(_HYDRA_SWEEP.match, several)):
            raise OptionError(f"{text!r}: list the values instead, as in {name}=A,B")
        if name in values:
            raise OptionError(f"--grid {name} is given twice; list all its values in one --grid")
        values[name] = list(dict.fromkeys(several))
    return [dict(zip(values, point, strict=True)) for point in itertools.product(*values.values())]


def _split_values(text: str) -> list[str]:
    """Split at the commas that are outside brackets and quotes, and are not escaped.

    >>> _split_values("[64,64], [128,128]")
    ['[64,64]', '[128,128]']
    """
    values = []
    start = 0
    depth = 0
    is_nested = False
    for match in _SYNTAX.finditer(text):
        head = text[start : match.start()].strip()
        if head[:1] in ("'", '"') and head.count(head[0]) % 2:
            is_nested |= match[0] == ","
        elif match[0] in "[({":
            depth += 1
        elif match[0] in "])}":
            depth = max(0, depth - 1)
        elif match[0] == "," and depth:
            is_nested = True
        elif match[0] == ",":
            values.append(head)
            start, is_nested = match.end(), False
    last = text[start:].strip()
    if is_nested and (depth or (last[0] in "'\"" and last.count(last[0]) % 2)):
        raise OptionError(
            f"--grid: {last!r} has an unclosed bracket or quote, so it is unclear where its values "
            "end; close it"
        )
    return [*values, last]


class Result(NamedTuple):
    """A task of a sweep: its settings, its summary, and its records by epoch or step."""

    task: Mapping[str, str]
    summary: Mapping[str, Any]
    epochs: list[dict[str, Any]]
    state: str = UNFINISHED

    @property
    def label(self) -> str:
        """The task's settings, on one line."""
        return "  ".join(f"{key} {value}" for key, value in self.task.items())

    def value(self, metric: str) -> float | None:
        """Return the last value of a metric, which may be NaN; None if it was never reported."""
        for values in (self.summary, *reversed(self.epochs)):
            if is_number(values.get(metric)):
                return float(values[metric])
            if metric in (found := non_finite(values)):
                return float(found[metric])
        return None


def read_result(folder: Path, task: Mapping[str, str]) -> Result:
    """Read the directory of a task, which need not exist yet.

    Raises:
        DataError: Its summary or metrics are corrupt.
    """
    try:
        summary = json.loads((folder / SUMMARY).read_bytes())
    except OSError:
        summary = {}
    except (ValueError, RecursionError) as error:
        raise DataError(f"{folder / SUMMARY} is not valid JSON: {error}") from error
    if not isinstance(summary, dict):
        raise DataError(f"{folder / SUMMARY} does not hold a JSON object")
    epochs = read_metrics(folder / METRICS) if (folder / METRICS).exists() else []
    return Result(task, summary, epochs, task_state(folder))


def choose_metric(results: Sequence[Result], given: str | None) -> str:
    """Return the metric to rank by.

    Raises:
        OptionError: No run reports the given metric.
    """
    for name in _DEFAULT_METRICS if given is None else [given]:
        if _has(results, name):
            return name
    records = [values for result in results for values in result.epochs]
    names = dict.fromkeys(name for values in records for name in values)
    reported = [name for name in names if name not in ("epoch", "step") and _has(results, name)]
    if given is not None:
        raise OptionError.unknown("metric", given, reported)
    if not reported:
        raise OptionError("no run of this sweep has reported a metric; call hvd.report(loss=...)")
    return reported[0]


def lower_is_better(metric: str) -> bool:
    """Guess from the name of a metric whether it is a cost.

    >>> lower_is_better("val/loss"), lower_is_better("images_per_second")
    (True, False)
    """
    words = re.findall(r"[a-z]+", re.sub(r"(?<=[a-z])(?=[A-Z])", "_", metric).lower())
    if "per" in words:
        at = words.index("per")
        if words[at + 1 :] in (["s"], ["sec"], ["second"]):  # a throughput
            return False
        words = words[:at]
    is_loss = any(word.endswith("loss") for word in words)
    return is_loss or words[-1:] == ["time"] or not _COSTS.isdisjoint(words)


def rank(results: Sequence[Result], metric: str, lowest: bool) -> list[Result]:
    """Sort the results by state, and within each state from best to worst."""

    def key(result: Result) -> tuple[int, bool, float]:
        value, state = result.value(metric), STATES.index(result.state)
        if not is_number(value):
            return state, True, 0.0
        return state, False, value if lowest else -value

    return sorted(results, key=key)


def make_table(results: Sequence[Result], metric: str) -> Table:
    """Return the table for the terminal."""
    columns = [name for name in dict.fromkeys((metric, *_COLUMNS)) if _has(results, name)]
    table = Table(show_edge=False)
    for name in results[0].task:
        table.add_column(escape(name), overflow="fold")
    for name in (*columns, _unit(results)):
        table.add_column(escape(name.replace("_", " ")), justify="right")
    for result in results:
        values = [result.value(name) for name in columns]
        shown = ["" if value is None else f"{value:,.4g}" for value in values]
        length = f"{_length(result)}" + ("" if result.state == COMPLETE else f", {result.state}")
        table.add_row(*map(escape, result.task.values()), *shown, length)
    return table


def write_csv(results: Sequence[Result], path: Path, metric: str) -> None:
    """Write the table for spreadsheets."""
    # The usual columns keep their places, whichever metric the runs are ranked by.
    columns = [name for name in dict.fromkeys((*_COLUMNS, metric)) if _has(results, name)]
    with path.open("w", newline="", encoding="utf-8", errors="replace") as file:
        writer = csv.writer(file)
        writer.writerow(map(_as_text, [*results[0].task, *columns, _unit(results), "state"]))
        for result in results:
            values = [result.value(name) for name in columns]
            settings = map(_as_text, result.task.values())
            writer.writerow([*settings, *values, _length(result), result.state])


def _as_text(cell: str) -> str:
    """Prefix a cell with an apostrophe if a spreadsheet would evaluate it as a formula."""
    is_formula = cell.lstrip().startswith(("=", "+", "-", "@")) and not _NUMBER.fullmatch(cell)
    return f"'{cell}" if is_formula else cell


def _unit(results: Sequence[Result]) -> str:
    has_steps = any("step" in values for result in results for values in result.epochs)
    return "steps" if has_steps else "epochs"


def _length(result: Result) -> int:
    """Return the number of epochs or steps that a task has trained."""
    if result.epochs and "step" in result.epochs[-1]:
        return steps_over_epochs(training_steps(result.epochs))[-1]
    return len(result.epochs)


def _has(results: Sequence[Result], metric: str) -> bool:
    return any(result.value(metric) is not None for result in results)
