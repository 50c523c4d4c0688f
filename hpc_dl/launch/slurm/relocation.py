"""Make a run whose directory was renamed or copied continue in its new place."""

import os
import zlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from hpc_dl.launch.slurm import record
from hpc_dl.launch.slurm.record import Record
from hpc_dl.runs.identity import CONTINUE_FROM, is_copy, named_path

#: The files through which a supervisor or a command would act on the original's running job.
LIVE_STATE = ("slurm/owner", "slurm/grow", "slurm/staging/socket", "health/coordinator.json")


def former_place(run: Path, saved: Record) -> Path | None:
    """Return the directory that a run's job script works in, unless that is ``run``."""
    former = saved.run
    with suppress(OSError, ValueError):
        content = (run / record.SCRIPT).read_bytes()
        if saved.checksum != zlib.crc32(content):  # The user may have changed it there.
            former = record.directory_in(os.fsdecode(content)) or former
    if not os.path.isabs(former) or (os.path.exists(former) and os.path.samefile(run, former)):
        return None
    return Path(former)


def original(run: Path, saved: Record) -> Path | None:
    """Return the run of which this one is a copy, and whose jobs its record still lists."""
    former = former_place(run, saved)
    return former if former and is_copy(run, former, saved.run_id) else None


class Move:
    """Redirects the paths that lead into a run's former directory.

    Args:
        former: The former directory.
        run: The present one.
        folder: The working directory that the run had, from which relative paths start.
        warn: Receives a warning for each path that changes.
    """

    def __init__(self, former: Path, run: Path, folder: str, warn: Callable[[str], object]) -> None:
        self._former, self._run = os.path.realpath(former), Path(os.path.abspath(run))
        self._folder = folder
        self._warn = warn

    def record(self, saved: Record) -> Record:
        """Return a submission with its command, settings and working directory redirected."""
        paths = ("environment", "activate", "image", "mounts", "sbatch_args", "stage_data")
        settings = {key: self.values(x) if key in paths else x for key, x in saved.settings.items()}
        start = 2 if saved.command[0] == "-m" else 0
        command = (*saved.command[:start], *self.values(saved.command[start:]))
        folder = self._target(self._folder) or self._folder
        return replace(saved, command=command, settings=settings, folder=str(folder))

    def values(self, value: Any) -> Any:
        """Redirect an argument, or each of a list of arguments or a dict of variables."""
        if isinstance(value, dict):
            return {key: x if key == CONTINUE_FROM else self.values(x) for key, x in value.items()}
        if isinstance(value, list | tuple):
            return tuple(map(self.values, value))
        path = named_path(value or "")
        if not path or (target := self._target(path)) is None:
            return value
        if not os.path.isabs(path):
            if self._target(self._folder):  # The working directory has moved with the run.
                return value
            if target.is_relative_to(self._folder):
                target = target.relative_to(self._folder)
        slash = "/" if path.endswith("/") else ""
        new = f"{value.removesuffix(path)}{target}{slash}"
        self._warn(f"{value} leads into the run's former directory, so the job gets {new} instead")
        return new

    def _target(self, path: str) -> Path | None:
        real = Path(os.path.realpath(os.path.join(self._folder, path)))
        is_inside = real.is_relative_to(self._former)
        return self._run / real.relative_to(self._former) if is_inside else None
