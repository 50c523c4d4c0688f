"""``hpc-dl cancel``: cancel the Slurm jobs of a run."""

from pathlib import Path

import click

from hpc_dl.cli.run_status import jobs_of
from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm import jobs, record, relocation


@click.command("cancel")
@click.argument("run", metavar="RUN|JOB")
def command(run: str) -> None:
    """Cancel a Slurm job. Use `hpc-dl resume` to continue it later.

    A script with a Checkpointer saves first, if it can do so within Slurm's KillWait. Canceling
    one job of a chain cancels the whole chain.

    \b
    Examples:
      hpc-dl cancel runs/digits-20261218-150000
      hpc-dl cancel 4711
    """
    known = jobs_of(run)
    folder = Path(run)
    if folder.is_dir() and (original := relocation.original(folder, record.read(folder))):
        raise OptionError(
            f"{run} is a copy of {original}, and has no job of its own yet; to end the job of "
            "the original, cancel that"
        )
    found = [one for one in known if any(not job.ended for job in jobs.find(one))]
    if not found:
        raise OptionError(f"{run}: nothing to cancel; job {jobs.ids(known)} has ended")
    jobs.cancel(found)
    click.echo(f"cancelled job {jobs.ids(found)}")
