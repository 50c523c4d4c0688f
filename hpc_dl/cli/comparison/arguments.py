"""Read the arguments with which a run was started."""

import os
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from hpc_dl.cli.run_selection import submission_of
from hpc_dl.core.redaction import redact, redact_words
from hpc_dl.launch.slurm import record, user_command
from hpc_dl.runs.experiment import SCRIPT, by_name
from hpc_dl.runs.provenance import read_starts

#: The name under which the index of an array's task counts as an argument.
TASK = "task"


class Arguments(NamedTuple):
    """The script, options and submitted variables of a run, by the names of their columns."""

    values: Mapping[str, str]
    """The values to compare. They may be secrets, and are never shown."""
    shown: Mapping[str, str]
    array: str = ""
    """The array of which the run is a task, if any."""
    task: str = ""
    """The index of that task."""

    def with_index(self) -> "Arguments":
        """Add the task's index, from which its script may have taken a seed or other settings."""
        task = {TASK: self.task}
        return self._replace(values={**self.values, **task}, shown={**self.shown, **task})


def read_arguments(run: Path, read_submission: Callable[[Path], record.Record]) -> Arguments | None:
    """Return the arguments of a run, or None if this user cannot know them.

    Each script that has reported in the run contributes those of its last start, so an evaluation
    does not hide the arguments of the training.

    Args:
        run: The run directory.
        read_submission: Reads a submission like `record.read_summary`, which the tasks of an array
            share.
    """
    folder = submission_of(run)
    submitted = None if folder is None else read_submission(folder)
    if submitted is not None and not submitted.command:  # another user's summary
        return None
    commands = [[str(word) for word in x.command] for x in read_starts(run) if x.command]
    variables: Mapping[str, object] = {}
    array = index = ""
    if submitted is not None:
        variables = submitted.settings.get("environment") or {}
        if folder != run:
            array, index = str(folder), run.name
        elif submitted.jobs:
            array, _, index = submitted.jobs[-1].partition("_")
        if submitted.tasks or not commands:
            commands = [_submitted_command(submitted, index)]
        if submitted.tasks:
            index = ""  # The grid identifies a task of a sweep.
    commands = [x[1:] if x[0] == "-m" else x for x in commands if x]
    by_script = {os.path.basename(x[0]): _without_run(x[1:], run) for x in commands}
    if not by_script:
        return None
    values = {SCRIPT: next(iter(by_script))}
    shown = dict(values)
    for script, words in by_script.items():
        redacted = _by_column(redact_words(words))
        for name, text in _by_column(words).items():
            column = name if values.get(name, text) == text else f"{script}:{name}"
            values[column] = text
            if name in redacted:
                shown[column] = redacted[name]
    for name, value in variables.items():
        if not name.startswith("HPC_DL_"):
            values[f"environment.{name}"] = str(value)
            shown[f"environment.{name}"] = redact(name, str(value))
    return Arguments(values, shown, array if index else "", index)


def _without_run(words: Sequence[str], run: Path) -> list[str]:
    """Replace the path of a run's own directory, which does not make it another experiment."""
    pattern = re.escape(os.path.abspath(run))
    if os.sep in (relative := os.path.relpath(run)):  # A bare name such as "3" may be any value.
        pattern += rf"|(?<![^=])(\./)?{re.escape(relative)}"
    return [re.sub(rf"({pattern})(?!\w)", "RUN", word) for word in words]


def _submitted_command(submitted: record.Record, index: str) -> list[str]:
    """Return the script and its arguments as they were submitted."""
    if submitted.template == record.OWN_SCRIPT:
        command = user_command.with_worker(submitted.command) or [user_command.WORKER]
        return command[command.index(user_command.WORKER) + 1 :]
    is_in_grid = index.isdecimal() and int(index) < len(submitted.tasks)
    task = submitted.tasks[int(index)] if is_in_grid else {}
    return [*submitted.command, *record.task_arguments(task)]


def _by_column(words: Sequence[str]) -> dict[str, str]:
    """Divide a script's arguments by name.

    >>> _by_column(["--lr", "0.1", "model.depth=4", "--amp", "--run-dir=a", "--tag", "a b"])
    {'lr': '0.1', 'model.depth': '4', 'amp': 'yes', 'tag': 'a b'}
    """
    columns: dict[str, str] = {}
    for name, value in by_name(words).items():
        if name != "--run-dir":
            short = column_name(name)
            text = " ".join(shlex.split(value)) if value else "yes"
            columns[name if short in (*columns, SCRIPT) else short] = text
    return columns


def column_name(argument: str) -> str:
    """Return the name of an option or of a key for Hydra, without its punctuation."""
    return argument.lstrip("-").removesuffix("=")
