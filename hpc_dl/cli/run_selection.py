"""Find the runs and their states for the commands that take any number of them."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hpc_dl.cli.run_status import (
    COMPLETE,
    DIVERGED,
    find_runs,
    is_launched,
    job_statuses,
    launched_status,
    task_state,
)
from hpc_dl.errors import DataError, HpcDlError, MissingComponentError, NoAnswerError
from hpc_dl.launch.restarts.ending import FINISHED
from hpc_dl.launch.slurm import arrays, record
from hpc_dl.runs.run_files import summary_of


def select_runs(names: Iterable[str]) -> list[Path]:
    """Return the run directories for paths and job IDs, each once.

    An array or a sweep stands for its tasks, whose directories need not exist yet, and any other
    directory for the runs in it. Files are ignored, because ``runs/*`` may match some. A directory
    that holds no run, or that this user may not enter, is returned as it is.

    Raises:
        OptionError: A name is neither a path nor the ID of a job in ``./runs``.
    """
    found: list[Path] = []
    for name in names:
        if os.path.isdir(name):
            found += _runs_in(Path(name))
        elif not os.path.exists(name):
            for run in find_runs(name):
                index = name.partition("_")[2]
                found += [x for x in _tasks(run) if x == run or index in ("", x.name)]
    unique: dict[str, Path] = {}
    for run in found:
        unique.setdefault(os.path.realpath(run), run)
    return list(unique.values())


def is_run(folder: Path) -> bool:
    """Return whether a directory holds the records or the checkpoints of a run."""
    names = (record.SUBMIT, summary_of(record.SUBMIT), "checkpoints")
    return any(os.path.exists(folder / name) for name in names) or is_launched(folder)


def _runs_in(folder: Path) -> list[Path]:
    if is_run(folder):
        return _tasks(folder)
    inside = _subdirectories(folder)
    if any(x.name.startswith("lock.") for x in inside):  # It is a checkpoint directory.
        return [folder]
    inside = [x for x in inside if is_run(x) or not os.access(x, os.X_OK)]
    return [task for run in inside for task in _tasks(run)] or [folder]


def _subdirectories(folder: Path) -> list[Path]:
    try:
        return sorted(Path(entry) for entry in os.scandir(folder) if entry.is_dir())
    except OSError:
        return []


def _tasks(run: Path) -> list[Path]:
    """Return the directories of an array's tasks, or the run itself if it is no array."""
    if not os.path.exists(run / record.SUBMIT):
        return [run]
    indices = {int(x.name) for x in _subdirectories(run) if x.name.isdecimal()}
    with suppress(DataError):  # Whoever reads the tasks reports that.
        submitted = record.read_summary(run)
        if submitted.template != "array":
            return [run]
        indices.update(range(len(submitted.tasks)))
        with suppress(OSError):
            indices.update(arrays.tasks((run / record.SCRIPT).read_text(errors="replace")))
    return [run / str(index) for index in sorted(indices)] or [run]


def submission_of(run: Path) -> Path | None:
    """Return the directory that holds a run's submission, or None for a launched run."""
    if os.path.exists(run / record.SUBMIT):
        return run
    is_task = run.name.isdecimal() and os.path.exists(run.parent / record.SUBMIT)
    return run.parent if is_task else None


class RunStates:
    """Gives the states that ``hpc-dl status`` shows, and asks Slurm once for each submission.

    Where Slurm cannot tell, as for runs that were copied to a laptop, the run's files decide.
    """

    def __init__(self) -> None:
        self._by_submission: dict[Path, dict[Path, str]] = {}
        self._can_ask = True

    def of(self, run: Path) -> str:
        """Return the state of one result of `select_runs`."""
        submission = submission_of(run)
        if submission is None:
            return launched_status(run).state
        ending = record.outcome(run)
        if ending != FINISHED:
            states = self._ask(submission)
            # The pending tasks of an array share one entry.
            state = states.get(run) or ("pending" if states.get(submission) == "pending" else "")
            if state not in ("", "unknown"):
                return state
        state = task_state(run)
        if state == DIVERGED:
            return state
        return ending or (FINISHED if state == COMPLETE else state)

    def _ask(self, submission: Path) -> dict[Path, str]:
        if submission not in self._by_submission:
            states = self._by_submission[submission] = {}
            try:
                if self._can_ask:
                    states.update((x.run, x.state) for x in job_statuses(submission))
            except (MissingComponentError, NoAnswerError):
                self._can_ask = False
            except HpcDlError as error:
                # An unreachable controller would take many seconds for each further run.
                self._can_ask = isinstance(error, DataError)
        return self._by_submission[submission]
