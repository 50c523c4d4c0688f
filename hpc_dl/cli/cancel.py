"""``hpc-dl cancel``: cancel the Slurm jobs of a run."""

import signal
from functools import partial
from pathlib import Path

import click

from hpc_dl.cli.run_status import find_runs, is_launched, jobs_of
from hpc_dl.errors import DataError, HpcDlError, OptionError
from hpc_dl.launch.slurm import jobs, record, relocation
from hpc_dl.launch.slurm.cancellation import save_before_cancel


@click.command("cancel")
@click.argument("run", metavar="RUN|JOB")
def command(run: str) -> None:
    """Cancel a Slurm job. Use `hpc-dl resume` to continue it later.

    A running job is first asked to save, and gets as long as before its time limit: the setting
    warn_seconds, by default two minutes. Ctrl-C ends the wait and cancels at once. Canceling one
    job of a chain cancels the whole chain.

    The job is cancelled at once if it is pending, has warn_seconds=0 (the default for a shell
    script without restarts), has a job script from hpc_dl 0.3.0 or earlier, or is named by its ID
    and has no run in ./runs. A Python script that does not handle SIGUSR1 is cancelled after a few
    seconds. Ranks that still run then get SIGTERM, and have the site's KillWait, often 30 s, to
    save.

    In a sweep, array or chain, the pending jobs are cancelled first. A job that depends on the
    success of a cancelled one does not start.

    \b
    Examples:
      hpc-dl cancel runs/digits-20261218-150000
      hpc-dl cancel 4711
    """
    folder = Path(run)
    if problem := record.describe_partial_copy(folder):
        raise DataError(problem)
    if is_launched(folder) and not record.is_task(folder):
        raise OptionError(
            f"{run} was not started by `hpc-dl submit` or `supervise`. To stop it, press Ctrl-C in "
            "its terminal, or pass the ID of the Slurm job in which it runs"
        )
    known = jobs_of(run)
    if folder.is_dir() and (original := relocation.original(folder, record.read(folder))):
        raise OptionError(
            f"{run} is a copy of {original}, and has no job of its own yet; to end the job of "
            "the original, cancel that"
        )
    states = {one: jobs.find(one) for one in known}
    found = {one: tasks for one, tasks in states.items() if not all(job.ended for job in tasks)}
    if not found:
        raise OptionError(f"{run}: nothing to cancel; job {jobs.ids(known)} has ended")
    say = partial(click.echo, err=True)
    # A closed terminal must not leave the job running.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, _interrupt)
            click.get_current_context().call_on_close(
                partial(signal.signal, number, signal.SIG_DFL)
            )
    try:
        save_before_cancel(find_runs(run), found, say)
    except (HpcDlError, KeyboardInterrupt) as error:
        say(f"not waiting for a save: {str(error) or 'interrupted'}")
    finally:
        jobs.cancel(found)
    click.echo(f"cancelled job {jobs.ids(found)}")


def _interrupt(number: int, _frame: object) -> None:
    signal.signal(number, signal.SIG_IGN)  # The shell and the kernel both signal a hangup.
    raise KeyboardInterrupt
