"""Runs that `hpc-dl launch`, or the user, has started without Slurm."""

import time
from pathlib import Path

from hpc_dl.cli.watch import JobStatus, find_run, mark_diverged, progress
from hpc_dl.errors import OptionError
from hpc_dl.launch.elastic.size_changes import read_size_changes
from hpc_dl.launch.slurm import record
from hpc_dl.launch.slurm.jobs import duration
from hpc_dl.observe.divergence import DIVERGED
from hpc_dl.observe.folder import METRICS, SUMMARY
from hpc_dl.observe.heartbeat import POSITION, last_heartbeat
from hpc_dl.observe.starts import read_starts
from hpc_dl.observe.step_times import read_last


def is_launched(run: Path) -> bool:
    """Tell whether a folder holds a run that was not submitted."""
    known = (METRICS, POSITION, SUMMARY, DIVERGED)
    return not (run / record.SUBMIT).exists() and any((run / name).exists() for name in known)


def launched_runs(folder: Path) -> list[Path]:
    """Return such runs below a folder, the newest first."""
    found = [run for run in folder.glob("*") if run.is_dir() and is_launched(run)]
    return sorted(found, key=lambda run: run.stat().st_mtime, reverse=True)


def find_any_run(named: str | None, prefer_running: bool = False) -> Path:
    """Return a run by its path or Slurm job ID; by default, the newest in ./runs.

    Args:
        named: The path or job ID.
        prefer_running: By default, return the newest running run if there is one.

    Raises:
        OptionError: There is no such run.
    """
    if named is not None:
        return find_run(named)
    known = [*record.runs(Path("runs")), *launched_runs(Path("runs"))]
    if not known:
        raise OptionError(f"there is no run in {Path.cwd() / 'runs'}; name a run directory")
    return max(known, key=lambda run: (prefer_running and is_running(run), run.stat().st_mtime))


def is_running(run: Path) -> bool:
    """Tell whether any rank has sent a heartbeat lately."""
    return last_heartbeat(run)[1]


def launched_status(run: Path) -> JobStatus:
    """Return the status of such a run, from its files alone."""
    latest, runs_now = last_heartbeat(run)
    complete = (run / SUMMARY).exists()
    state = "running" if runs_now else "finished" if complete else "stopped"
    changes = read_size_changes(run)[1:]
    message = changes[-1].describe() if changes else ""
    if runs_now and (times := read_last(run)) is not None and times.slow is not None:
        message = times.slow.describe()
    if state == "stopped" and latest is not None:  # killed, or in a very long step
        message = f"no heartbeat for {duration(time.time() - latest)}"
    code = None if runs_now else 0 if complete else 1
    starts, done = len(read_starts(run)), progress(run, runs_now)
    return mark_diverged(JobStatus(run, "", state, message, starts, done, code))
