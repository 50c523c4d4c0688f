"""``hpc-dl resume``: resubmit the job script of a run."""

import sys

import click

from hpc_dl.cli.run_status import find_run, wait_for
from hpc_dl.launch.slurm.jobs import ids
from hpc_dl.launch.slurm.submission import resume


@click.command("resume")
@click.argument("run", metavar="RUN|JOB")
@click.option("--wait", is_flag=True, help="Wait for the job to end and return its exit code.")
def command(run: str, wait: bool) -> None:
    """Resubmit the unchanged job script of a run, to resume from its last checkpoint.

    Nodes that failed during the run are excluded.

    \b
    Examples:
      hpc-dl resume runs/digits-20261218-150000
    """
    folder = find_run(run)
    kept = resume(folder)
    click.echo(f"submitted job {ids(kept.jobs[-1:])}; its run directory is {folder}")
    if wait:
        sys.exit(wait_for(folder))
