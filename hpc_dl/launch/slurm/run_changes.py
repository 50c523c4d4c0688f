"""Undo the changes to a run directory if its job is not queued after all."""

import os
import shutil
import tempfile
from contextlib import suppress
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import Self

from hpc_dl.errors import OptionError


class RunChanges:
    """A context in which files of a run directory are replaced, and restored unless committed.

    Raises:
        OptionError: The directory cannot be created or written.
    """

    def __init__(self, run: Path) -> None:
        self._run = run
        self._created = [path for path in (run / "slurm", run, *run.parents) if not path.exists()]
        self._backup: Path | None = None
        #: For each replaced path, the place of its earlier content, if it had any.
        self._replaced: dict[Path, Path] = {}
        self._numbers = count()

    def __enter__(self) -> Self:
        return self

    def replace(self, name: str | Path) -> Path:
        """Move a file or directory of the run out of the way, and return its now free path."""
        path = self._run / name
        if self._backup is None:
            (self._run / "slurm").mkdir(parents=True, exist_ok=True)
            self._backup = Path(tempfile.mkdtemp(prefix=".before-", dir=self._run))
        earlier = self._backup / str(next(self._numbers))
        with suppress(FileNotFoundError):
            path.rename(earlier)
        self._replaced.setdefault(path, earlier)  # Only its first content is restored.
        return path

    def remove(self, *names: str | Path) -> None:
        """Remove files or directories of the run, if they exist."""
        for name in names:
            self.replace(name)

    def commit(self) -> None:
        """Keep the changes."""
        self._replaced, self._created = {}, []

    def __exit__(
        self, kind: object, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # A directory may have been replaced after some of its files.
        for path, earlier in reversed(self._replaced.items()):
            shutil.rmtree(path, ignore_errors=True)
            with suppress(OSError):
                path.unlink()
            if os.path.lexists(earlier):
                earlier.rename(path)
        if self._backup is not None:
            shutil.rmtree(self._backup, ignore_errors=True)
        for path in self._created:
            with suppress(OSError):
                path.rmdir()
        if isinstance(error, OSError):
            raise OptionError(
                f"cannot write the run directory {self._run} ({error.strerror}); pass a different "
                "--run-dir"
            ) from error
