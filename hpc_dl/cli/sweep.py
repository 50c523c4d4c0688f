"""``hpc-dl sweep``: submit a grid search as one job array, and compare its results."""

import itertools
import re
from collections.abc import Sequence
from typing import Any

import click

from hpc_dl.cli.compare import compare, comparison_options
from hpc_dl.cli.run_selection import select_runs
from hpc_dl.cli.run_status import find_run
from hpc_dl.cli.submit import JobRequest, ScriptCommand, job_settings, submit_job
from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm import record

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
@comparison_options
def report(run: str | None, **options: Any) -> None:
    """Compare the runs of a sweep as `hpc-dl compare` does, and write sweep.csv and sweep.png.

    \b
    Examples:
      hpc-dl sweep report
      hpc-dl sweep report runs/digits-20261218-150000 --metric val_loss --lowest
    """
    folder = find_run(run)
    if not record.read(folder).tasks:
        raise OptionError(
            f"{folder} is not a sweep; use `hpc-dl compare` for other runs, or start a sweep with "
            "`hpc-dl sweep SCRIPT --grid ...`"
        )
    runs = select_runs([str(folder)])
    compare(runs, plot=folder / "sweep.png", csv=folder / "sweep.csv", **options)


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
