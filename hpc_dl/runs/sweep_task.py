"""The task of a sweep or job array that this process belongs to, and the paths that tasks own.

A task claims a path by creating a symbolic link to its index in the sweep's ``claims`` directory,
which only one task can do, also across hosts. Nothing is written next to the claimed path, where a
script that lists its checkpoints would find it.
"""

import hashlib
import os
import re
import zlib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hpc_dl.core.retries import retry
from hpc_dl.errors import CheckpointError

#: The task's run directory, and its values of the grid. The job script sets both.
TASK = "HPC_DL_TASK"
TASK_SETTINGS = "HPC_DL_TASK_SETTINGS"
#: Files and directories that the tasks share on purpose, separated by colons.
SHARED_PATHS = "HPC_DL_SHARED_PATHS"


class SweepTask(NamedTuple):
    """A task of a sweep. Its methods take absolute paths with symbolic links resolved."""

    folder: Path
    settings: str
    unclaimed: tuple[Path, ...]
    """The paths that need no claim: the task's directory, and those that are shared on purpose."""

    @property
    def name(self) -> str:
        """A file name that is the same for the same settings in every sweep.

        >>> SweepTask(Path("/run/3"), "--lr=0.1 --model=a/b", ()).name[:-8]
        'task-lr=0.1_model=a_b-'
        """
        if not self.settings:
            return f"task-{self.folder.name}"
        words = re.findall(r"[A-Za-z0-9][A-Za-z0-9_.=-]*", self.settings)
        return f"task-{'_'.join(words)[:80]}-{zlib.crc32(os.fsencode(self.settings)):08x}"

    def needs_claim(self, path: Path) -> bool:
        """Return whether other tasks may name this path by accident."""
        return not any(map(path.is_relative_to, self.unclaimed))

    def is_shared(self, path: Path) -> bool:
        """Return whether ``HPC_DL_SHARED_PATHS`` gives this path to all tasks."""
        return any(map(path.is_relative_to, self.unclaimed[1:]))

    def owner(self, path: Path) -> str | None:
        """Return the index of the task that has claimed a path, if any."""
        link = self._link(path)
        try:
            return retry(lambda: os.readlink(link), link)
        except FileNotFoundError:
            return None

    def claim(self, path: Path) -> str:
        """Claim a path unless another task has done so, and return the index of its owner."""
        link = self._link(path)
        try:
            while (owner := self.owner(path)) is None:
                retry(lambda: link.parent.mkdir(exist_ok=True), link.parent)
                with suppress(FileExistsError):
                    retry(lambda: link.symlink_to(self.folder.name), link)
        except OSError as error:
            raise CheckpointError(
                f"cannot record in {link.parent} that this task owns {path}: {error.strerror}"
            ) from error
        return owner

    def release(self, path: Path) -> None:
        """Give up this task's claim of a path that is being removed."""
        if self.owner(path) == self.folder.name:
            self._link(path).unlink(missing_ok=True)

    def check(self, path: Path, verb: str, claim: bool = False) -> None:
        """Raise a `CheckpointError` if a path belongs to another task.

        Args:
            verb: What this task is about to do with the path, for the error.
            claim: Also claim the path.
        """
        if not self.needs_claim(path):
            return
        owner = self.claim(path) if claim else self.owner(path)
        if owner not in (None, self.folder.name):
            raise CheckpointError(
                f"task {self.folder.name} of this sweep would {verb} {path}, where task {owner} "
                "saves its checkpoints. Give each task its own directory, such as "
                "os.environ['HPC_DL_RUN_DIR'] (as Lightning's default_root_dir, Transformers' "
                "output_dir or Hydra's hydra.run.dir). If the tasks share this path on purpose, "
                f"list it in {SHARED_PATHS}"
            )

    def _link(self, path: Path) -> Path:
        return self.folder.parent / "claims" / hashlib.sha256(os.fsencode(path)).hexdigest()[:32]


def current_task() -> SweepTask | None:
    """Return the task that this process belongs to, or None outside a sweep."""
    if not (folder := os.environ.get(TASK)):
        return None
    shared = filter(None, os.environ.get(SHARED_PATHS, "").split(os.pathsep))
    unclaimed = tuple(Path(os.path.realpath(os.path.expanduser(x))) for x in (folder, *shared))
    return SweepTask(Path(folder), os.environ.get(TASK_SETTINGS, ""), unclaimed)
