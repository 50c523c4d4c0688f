"""Report a script that continues from a checkpoint which other code or configuration has saved.

Continuing after an edit is often intended, as when an export is repaired, so the files are only
named. But a run that was already queued when the checkpoint was saved is a second experiment. If it
has nothing left to train, it fails rather than present the first one's result as its own. So
does another task of the same job array, unless the array is a chain.
"""

import json
import logging
import os
import re
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from hpc_dl.core.json_lines import append_line, parse_object, read_log
from hpc_dl.core.programs import run_program
from hpc_dl.core.run_files import SAVES
from hpc_dl.core.run_identity import (
    Author,
    current_author,
    describe_remedy,
    is_accepted,
    is_entitled,
    is_same_command,
    was_submitted_before,
)
from hpc_dl.core.stopping.shutdown import at_clean_exit
from hpc_dl.core.text import shortened
from hpc_dl.errors import CheckpointError
from hpc_dl.health.instrumentation import observed
from hpc_dl.health.settings import run_directory
from hpc_dl.observe.sources import may_have_read, source_checksums

log = logging.getLogger("hpc_dl.checkpoint")

#: The entry of a checkpoint's facts that holds the `source_checksums`.
SOURCES_KEY = "sources"
#: The entry that holds the time of a step's first save, if it was saved again without training.
TRAINED_KEY = "trained"
#: The event in ``saves.jsonl`` that ``hpc-dl status`` shows.
_EVENT = "edited"


class _Comparison:
    """The differences between this run and the one that has saved a checkpoint."""

    def __init__(self, path: Path, facts: Mapping[str, Any], saved_at: str) -> None:
        self._path = path
        self._author = Author.from_facts(facts)
        self._different = _different_files(facts)
        self._reported: set[str] = set()
        this = current_author()
        self.is_same_script = self._author.words[0] == this.words[0]
        self._is_same_command = is_same_command(self._author, this)
        self._task = this.array_task
        self._must_train = (
            bool(self._different)
            and self._is_same_command
            and not is_entitled(path, self._author, this)
            and was_submitted_before(facts.get(TRAINED_KEY, saved_at))
        )

    def edited_files(self) -> list[str]:
        """Return the different files that the script has read so far."""
        return [name for name in self._different if may_have_read(name)]

    def report_edits(self) -> None:
        """Warn of the edited files, naming each only once."""
        if names := [name for name in self.edited_files() if name not in self._reported]:
            self._reported.update(names)
            _warn(f"{self._path} was saved with another version of {shortened(names)}")

    def warning(self) -> str:
        """Return the warning for ending with the checkpoint's weights, or ""."""
        if edited := self.edited_files():
            difference = f"with another version of {shortened(edited)}"
        elif not self._is_same_command:
            difference = f"by `{self._author.command}`"
        elif self._is_other_task():
            difference = f"by the array task {self._author.array_task}"
        else:
            return ""
        return (
            f"nothing was trained, so the weights are those of {self._path}, which was saved "
            f"{difference}. To train from the start, use another checkpoint directory"
        )

    def error(self) -> str:
        """Return the error for ending with the checkpoint's weights, or ""."""
        if self._is_parallel_task():
            return (
                f"the array task {self._task} has trained nothing: its weights are those of the "
                f"task {self._author.array_task}, which saved {self._path}. Give each task its own "
                "checkpoint directory, for example by its SLURM_ARRAY_TASK_ID. If the tasks are "
                "meant to continue each other, submit them with --array=1-N%1"
            )
        if not self._must_train or not (edited := self.edited_files()):
            return ""
        return (
            f"this run has trained nothing: its weights are those of {self._author}, which saved "
            f"{self._path} with another version of {shortened(edited)} after this run was "
            f"submitted. {describe_remedy(self._path, self._author)}"
        )

    def _is_other_task(self) -> bool:
        """Return whether an array task with another index has saved the checkpoint."""
        index = self._task.partition("_")[2]
        other = self._author.array_task.partition("_")[2]
        return bool(index and other) and index != other

    def _is_parallel_task(self) -> bool:
        """Return whether that task has this command, and might have run beside this one."""
        if not (self._is_other_task() and self._is_same_command):
            return False
        is_same_array = self._task.partition("_")[0] == self._author.array_task.partition("_")[0]
        if not is_same_array or is_accepted(self._path, self._author):
            return False
        return not _may_be_chain(self._task)


def _may_be_chain(task: str) -> bool:
    """Return whether the tasks of an array run one at a time, or Slurm cannot be asked.

    The last tasks of such a chain rightly find nothing left to train.
    """
    if "singleton" in os.environ.get("SLURM_JOB_DEPENDENCY", ""):
        return True
    try:
        shown = run_program(["scontrol", "--oneliner", "show", "job", task], timeout=30)
    except (OSError, subprocess.TimeoutExpired):  # Containers have no scontrol.
        return True
    return shown.returncode != 0 or re.search(r"ArrayTaskThrottle=1\b", shown.stdout) is not None


@dataclass
class Continuation:
    """The checkpoints that this process has loaded, and whether it has trained since."""

    has_trained: bool = False
    optimizer_steps: int = 0
    """The steps that preceded the resume, such as those with which an optimizer is tried out."""
    loaded: list[_Comparison] = field(default_factory=list)


continuation = Continuation()


def note_training() -> None:
    """Record that this process has trained, so that its result is its own."""
    if not continuation.has_trained:
        continuation.has_trained = True
        _report_edits()  # The script may have read more files since it resumed.


def note_resume(path: Path, facts: Mapping[str, Any], saved_at: str) -> None:
    """Name the files that differ from those of a checkpoint that is loaded. Call it on rank 0.

    Args:
        path: The checkpoint.
        facts: The entries that were stored with it.
        saved_at: The time of its save in ISO 8601 format, or "" if that is unknown.
    """
    comparison = _Comparison(path, facts, saved_at)
    comparison.report_edits()
    # Another script, such as an evaluation, is not expected to train.
    if comparison.is_same_script:
        # Loading its own best weights at the end does not undo a script's training.
        if comparison.warning() or not continuation.loaded:
            continuation.optimizer_steps = observed.steps
        continuation.loaded.append(comparison)
        at_clean_exit(_warn_at_end)  # Under plain mpirun, nothing calls `check_result`.


def modification_time(path: Path) -> str:
    """Return the time of a file for `note_resume`, in whole seconds like that of a submission."""
    try:
        return datetime.fromtimestamp(path.stat().st_mtime, UTC).isoformat(timespec="seconds")
    except OSError:  # Lightning also loads from URLs.
        return ""


def describe_foreign_result(path: Path, facts: Mapping[str, Any], saved_at: str) -> str:
    """Return the error for ending with a checkpoint's weights, or "" if this run may do so.

    It may not if it was submitted before the save, has read other versions of the files, and
    continues the other run only because of its command. The arguments are those of `note_resume`.
    """
    return _Comparison(path, facts, saved_at).error()


def check_result() -> None:
    """Warn at the end of a script that has been edited, but has not trained.

    Raises:
        CheckpointError: Its weights are those of another run.
    """
    if (origin := _origin_of_weights()) and (error := origin.error()):
        raise CheckpointError(error)
    _warn_at_end()


def read_edits(run: Path) -> list[str]:
    """Return the warnings about edited files that a run has logged."""
    entries = read_log(run / SAVES, parse_object)
    return list(dict.fromkeys(str(x.get("text")) for x in entries if x.get("event") == _EVENT))


def _different_files(facts: Mapping[str, Any]) -> list[str]:
    """Return the files that both a checkpoint and this process have, with different contents."""
    saved = facts.get(SOURCES_KEY)
    if not isinstance(saved, dict):  # Earlier releases recorded none.
        return []
    return [name for name, now in source_checksums().items() if saved.get(name, now) != now]


def _origin_of_weights() -> _Comparison | None:
    """Return the last loaded checkpoint that differs from this run, unless this run has trained."""
    has_stepped = observed.steps > continuation.optimizer_steps or observed.has_uncounted_steps
    if continuation.has_trained or has_stepped:
        return None
    return next((loaded for loaded in reversed(continuation.loaded) if loaded.warning()), None)


def _report_edits() -> None:
    for comparison in continuation.loaded:
        comparison.report_edits()


def _warn_at_end() -> None:
    _report_edits()
    if origin := _origin_of_weights():
        _warn(origin.warning())
    continuation.loaded.clear()


def _warn(text: str) -> None:
    """Show a warning in the log and in ``hpc-dl status``."""
    log.warning("%s", text)
    if (run := run_directory(os.environ)) is not None:
        line = json.dumps({"event": _EVENT, "text": text, "time": time.time()})
        with suppress(OSError):  # A full disk is the script's to report.
            run.mkdir(parents=True, exist_ok=True)
            append_line(run / SAVES, line)
