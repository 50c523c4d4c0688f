"""``hpc-dl resume``: resubmit a run, optionally with other resources or more arguments."""

import sys
from pathlib import Path
from typing import Any

import click

from hpc_dl.cli.run_status import find_run, is_launched, job_statuses, wait_for
from hpc_dl.cli.submit import ScriptCommand, pop_sbatch_options, read_options, setting_options, warn
from hpc_dl.errors import DataError, OptionError
from hpc_dl.launch.slurm import submission, supervised_resume
from hpc_dl.launch.slurm.jobs import ids
from hpc_dl.launch.slurm.record import OWN_SCRIPT, describe_partial_copy, is_task, read

_SETTINGS = (
    *("nodes", "tasks_per_node", "gpus_per_node", "cpus_per_task", "mem", "time"),
    *("partition", "account", "resumes", "hang_timeout", "step_timeout"),
)


def _resource_options(function: Any) -> Any:
    for option in reversed(setting_options(_SETTINGS)):
        option(function)
    return function


@click.command("resume", cls=ScriptCommand)
@click.argument("run", metavar="RUN|JOB")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@_resource_options
@click.option(
    "--code",
    type=click.Choice(["submitted", "current"]),
    help="Run the code and configuration files as they were submitted (default), or as they are "
    "now, such as after a fix.",
)
@click.option("--wait", is_flag=True, help="Wait for the job to end and return its exit code.")
def command(
    run: str,
    arguments: tuple[str, ...],
    pairs: tuple[str, ...],
    code: str | None,
    wait: bool,
    **values: Any,
) -> None:
    """Resubmit a run, to resume from its last checkpoint.

    Options replace those of the run, and arguments after `--` are appended to its script's. Both
    stay in effect for later starts. With more arguments, a finished run continues too. Nodes that
    failed during the run are excluded. A run that was moved or copied, alone or with its project,
    continues in its new place.

    For a job of `hpc-dl supervise`, the batch script is submitted again, and gets the arguments.

    \b
    Examples:
      hpc-dl resume runs/digits-20261218-150000
      hpc-dl resume runs/digits-20261218-150000 --nodes 4 --time 08:00:00 --mem 128G
      hpc-dl resume runs/train-20261218-150000 -- --epochs 40
      hpc-dl resume runs/digits-20261218-150000 --code current
    """
    folder = find_run(run)
    if problem := describe_partial_copy(folder):
        raise DataError(problem)
    if is_launched(folder) and not is_task(folder):
        raise OptionError(
            f"{run} was not started by `hpc-dl submit` or `supervise`, so there is no job to "
            "submit again. To resume it, run the same command as before"
        )
    more = pop_sbatch_options(values)
    given = read_options(values, pairs, more, ())
    if read(folder).template == OWN_SCRIPT:
        kept = supervised_resume.resume(folder, arguments, given, code, warn)
    else:
        kept = submission.resume(folder, arguments, given, code, warn, lambda: _has_failed(folder))
    click.echo(f"submitted job {ids(kept.jobs[-1:])}; its run directory is {folder}")
    if wait:
        sys.exit(wait_for(folder))


def _has_failed(run: Path) -> bool:
    return any(status.state in ("failed", "diverged") for status in job_statuses(run))
