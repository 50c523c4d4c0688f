"""``hpc-dl resume``: resubmit a run, optionally with other resources or more arguments."""

import sys
from typing import Any

import click

from hpc_dl.cli.run_status import find_run, wait_for
from hpc_dl.cli.submit import ScriptCommand, pop_sbatch_options, read_options, setting_options
from hpc_dl.launch.slurm.jobs import ids
from hpc_dl.launch.slurm.submission import resume

_SETTINGS = (
    *("nodes", "tasks_per_node", "gpus_per_node", "cpus_per_task", "mem", "time"),
    *("partition", "account", "hang_timeout"),
)


def _resource_options(function: Any) -> Any:
    for option in reversed(setting_options(_SETTINGS)):
        option(function)
    return function


@click.command("resume", cls=ScriptCommand)
@click.argument("run", metavar="RUN|JOB")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@_resource_options
@click.option("--wait", is_flag=True, help="Wait for the job to end and return its exit code.")
def command(
    run: str, arguments: tuple[str, ...], pairs: tuple[str, ...], wait: bool, **values: Any
) -> None:
    """Resubmit a run, to resume from its last checkpoint.

    Options replace those of the run, and arguments after `--` are appended to its script's. Both
    stay in effect for later starts. With more arguments, a finished run continues too. Nodes that
    failed during the run are excluded.

    \b
    Examples:
      hpc-dl resume runs/digits-20261218-150000
      hpc-dl resume runs/digits-20261218-150000 --nodes 4 --time 08:00:00 --mem 128G
      hpc-dl resume runs/digits-20261218-150000 -- --epochs 40
    """
    folder = find_run(run)
    more = pop_sbatch_options(values)
    kept = resume(folder, arguments, read_options(values, pairs, more, None))
    click.echo(f"submitted job {ids(kept.jobs[-1:])}; its run directory is {folder}")
    if wait:
        sys.exit(wait_for(folder))
