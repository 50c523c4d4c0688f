"""Let the jobs of a run save before they are cancelled.

scancel sends SIGTERM to every process of a job, including the children that a step needs. So a job
first gets the stop request that precedes its time limit, which reaches only the ranks. A mark tells
its supervisor to cancel the job afterwards, instead of requeuing it.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from hpc_dl.errors import HpcDlError
from hpc_dl.launch.slurm import jobs, record
from hpc_dl.launch.slurm.jobs import SlurmJob
from hpc_dl.runs import start_events, start_record
from hpc_dl.runs.old_marks import read_marks
from hpc_dl.runs.run_files import CANCEL, RECORD

#: Seconds between two queries of Slurm.
POLL_INTERVAL = 2.0


def save_before_cancel(
    runs: Sequence[Path], found: Mapping[str, Sequence[SlurmJob]], say: Callable[[str], None]
) -> None:
    """Ask the running jobs to save, and wait for at most the run's ``warn_seconds``.

    The caller must cancel all jobs afterwards, even if this function raises.

    Args:
        runs: The run directory, or those of the tasks of a supervised array.
        found: The jobs as sbatch printed them, each with its state or those of its tasks.
        say: Shows a message to the user.
    """
    running = _running(found)
    asked: dict[str, Path] = {}
    signaled: list[str] = []
    seconds = 0.0
    for run in runs:
        submitted = record.read(run)
        if not submitted.settings.get("warn_seconds"):  # The script expects no stop request.
            continue
        if submitted.template == record.OWN_SCRIPT:  # Each task of such an array has its own run.
            folders = {name: run for name in submitted.jobs if name in running}
        else:
            folders = {name: run / jobs.ids([name]).partition("_")[2] for name in running}
        marked = {name: folder for name, folder in folders.items() if _mark_cancelled(folder)}
        if not marked:
            continue
        asked |= marked
        seconds = max(seconds, submitted.settings["warn_seconds"])
        # The signal would kill a batch script's shell, so its supervisor looks for the mark.
        if not submitted.settings.get("in_shell"):
            signaled += marked
    if not asked:
        return
    # The next job of a chain, or task of an array, would otherwise take a stopped one's place.
    pending = [job for job in found if any(task.state == "PENDING" for task in found[job])]
    jobs.cancel(pending, "--state=PENDING")
    limit = jobs.duration(seconds)
    deadline = time.monotonic() + seconds
    say(f"waiting up to {limit} for job {jobs.ids(found)} to save; Ctrl-C cancels at once")
    failure = ""
    try:
        jobs.cancel(signaled, "--state=RUNNING", "--batch", "--signal=USR1")
    except HpcDlError as error:
        # While other tasks of its array are pending, a task gets the signal, but scancel fails.
        failure = f"; {error}"
    latest = found
    has_warned = False
    while time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)
        # One query covers all tasks of an array.
        remaining = [job for job in latest if asked.keys() & _running({job: latest[job]})]
        try:
            latest = {job: jobs.find(job) for job in remaining}
        except HpcDlError as error:  # A busy controller is no reason to interrupt a save.
            if not has_warned:
                say(f"still waiting, although a query of Slurm failed: {error}")
            has_warned = True
        left = [name for name in _running(latest) if name in asked]
        if all(_has_no_handler(asked[name]) for name in left):
            if left:
                say(f"job {jobs.ids(left)} has no Checkpointer or handler for SIGUSR1")
            return
    say(f"job {jobs.ids(found)} has not stopped within {limit}, and may not have saved{failure}")


def _running(found: Mapping[str, Sequence[SlurmJob]]) -> list[str]:
    """Return the running jobs and tasks with their clusters, such as ``12_3;alpha``."""
    return [
        job.replace(jobs.ids([job]), task.number, 1)
        for job, tasks in found.items()
        for task in tasks
        # The components of a heterogeneous job share the batch script of the first.
        if task.state == "RUNNING" and ("_" in task.number or task.number == jobs.ids([job]))
    ]


def _mark_cancelled(folder: Path) -> bool:
    """Tell a job's supervisor not to requeue it, and return whether that was possible."""
    try:
        # The supervisor of an earlier release would ignore the mark, and has not created the file.
        with (folder / "slurm" / RECORD / CANCEL).open("r+") as file:
            file.write("cancelled\n")
    except OSError:
        return False
    return True


def _has_no_handler(folder: Path) -> bool:
    start = folder / "slurm" / RECORD
    events = start_record.read(start, start_events.UNHANDLED) + read_marks(start)
    return bool(start_events.select(events, start_events.UNHANDLED))
