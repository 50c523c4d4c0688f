"""Stop a task of a sweep before its script reads or replaces a checkpoint of another task.

The script chooses these paths, so they cannot be redirected. A task claims each checkpoint that it
writes. A file that it writes once before its first optimizer step holds no result of training, so
it is left to all tasks, as a data cache must be.
"""

import os
from contextlib import suppress
from functools import cache
from pathlib import Path

from hpc_dl.cluster.launcher_env import real_path
from hpc_dl.core.file_events import FileEvent
from hpc_dl.health.instrumentation import observed, watch_files, watch_steps
from hpc_dl.runs.sweep_task import SweepTask, current_task

#: The formats of Keras and TensorFlow, whose steps are not counted. They hold only models.
_MODEL_SUFFIXES = (".keras", ".h5", ".index")


@cache
def install() -> None:
    """Check the script's file operations, if this process belongs to a task of a sweep."""
    if (task := current_task()) is not None:
        watch_steps()
        watch_files(_Guard(task))


class _Guard:
    def __init__(self, task: SweepTask) -> None:
        self._task = task
        self._saved_before_training = set[Path]()

    def __call__(self, event: FileEvent) -> None:
        if event.action == "read" and not event.is_checkpoint:
            return  # Most reads are of samples and modules.
        path = Path(real_path(event.path))
        if event.action == "read":
            if path.exists():  # Otherwise, the script may expect a FileNotFoundError.
                self._task.check(path, "read")
        elif event.action == "write":
            self._write(path, event.is_checkpoint)
        elif event.action == "rename":
            if not os.path.islink(event.source):
                self._rename(Path(real_path(event.source)), path, event.is_checkpoint)
        elif not os.path.islink(event.path):
            self._task.check(path, "remove")
            self._task.release(path)

    def _write(self, path: Path, is_checkpoint: bool) -> None:
        is_trained = (
            observed.steps or observed.has_uncounted_steps or path.suffix in _MODEL_SUFFIXES
        )
        if path in self._saved_before_training and _has_content(path):
            is_checkpoint = True  # A loop without a torch optimizer replaces what it has saved.
        elif is_checkpoint and not is_trained:
            is_checkpoint = False
            self._saved_before_training.add(path)
        self._task.check(path, "overwrite", claim=is_checkpoint)

    def _rename(self, source: Path, target: Path, is_checkpoint: bool) -> None:
        for file in source.rglob("*") if source.is_dir() else [source]:
            self._task.check(file, "move")
            moved = target / file.relative_to(source)
            if self._task.owner(file) is not None:
                self._task.check(moved, "overwrite", claim=True)
                self._task.release(file)
            else:
                self._write(moved, is_checkpoint or file in self._saved_before_training)


def _has_content(path: Path) -> bool:
    with suppress(OSError):
        return path.stat().st_size > 0
    return False
