"""``hpc-dl sweep``: a grid search as one job array, and its report."""

import itertools
import re
from collections.abc import Sequence

import click

from hpc_dl.cli.output import console
from hpc_dl.cli.submit import JobRequest, ScriptCommand, job_settings, submit_job
from hpc_dl.cli.sweep_results import (
    COMPLETE,
    Result,
    choose_metric,
    lower_is_better,
    make_table,
    rank,
    read_result,
    write_csv,
)
from hpc_dl.cli.watch import find_run
from hpc_dl.errors import DataError, OptionError
from hpc_dl.launch.slurm import record
from hpc_dl.observe.curve import comparison

#: An escaped comma, a bracket, or a comma that does not continue a spec such as
#: ``topk:ratio=0.01,momentum=0.9``.
_SYNTAX = re.compile(r"\\,|[\[\](){}]|,(?!\w+=)")
_NAME = re.compile(r"[A-Za-z][\w-]*")


class SweepGroup(click.Group):
    """``sweep report`` is a command; ``sweep SCRIPT`` starts one."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Treat a name that is no command as a script."""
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
    required=True,
    metavar="OPTION=A,B",
    help="A script option and the values to try (repeatable). A comma inside brackets, or written "
    "as \\, belongs to the value.",
)
@click.option(
    "--max-parallel",
    type=click.IntRange(min=1),
    help="Maximum number of tasks that run at the same time.",
)
@job_settings
def start(job: JobRequest, texts: tuple[str, ...], max_parallel: int | None) -> None:
    """Submit a grid search as one Slurm job array.

    Each combination of values is a task with its own directory, and requeues itself like any job
    from `hpc-dl submit`.

    \b
    Examples:
      hpc-dl sweep jobs/digits.py --grid lr=0.01,0.1 --max-parallel 8 --nodes 2
      hpc-dl sweep jobs/digits.py --grid compression=none,topk:ratio=0.01 -- --epochs 20
      hpc-dl sweep jobs/resnet50.py --grid batch-size=32,64 --grid lr=0.0125,0.025 --nodes 4
    """
    tasks = grid(texts)
    array = f"0-{len(tasks) - 1}" + (f"%{max_parallel}" if max_parallel else "")
    submit_job(job, job.settings({"array": array}), "array", tasks)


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
    and diverged runs stand last.

    \b
    Examples:
      hpc-dl sweep report
      hpc-dl sweep report runs/digits-20261218-150000 --metric test_loss
    """
    folder = find_run(run)
    tasks = record.read(folder).tasks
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


def grid(texts: Sequence[str]) -> list[dict[str, str]]:
    """Return every combination of the values of each option.

    Args:
        texts: ``option=value,value``.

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
        if not _NAME.fullmatch(name) or not all(several):
            raise OptionError(f"--grid {text!r}: expected OPTION=VALUE,VALUE")
        if name in values:
            raise OptionError(f"--grid {name} is given twice; list all its values in one --grid")
        values[name] = list(dict.fromkeys(several))
    return [dict(zip(values, point, strict=True)) for point in itertools.product(*values.values())]


def _split_values(text: str) -> list[str]:
    """Split at the commas that are outside brackets and quotes, and are not escaped.

    >>> _split_values("[64,64], [128,128]")
    ['[64,64]', '[128,128]']
    """
    values, start, depth, is_nested = [], 0, 0, False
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
    return [value.replace("\\,", ",") for value in (*values, last)]
