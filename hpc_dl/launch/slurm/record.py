"""Read and write the files of a run directory that describe its Slurm jobs.

These are the submission, the environment it was made in, and what `supervisor` notes of each start.
"""

import importlib.metadata
import json
import os
import platform
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.files import replace_file
from hpc_dl.core.programs import git
from hpc_dl.errors import DataError, OptionError

SUBMIT, SCRIPT, LOG, ENVIRONMENT = "submit.json", "job.sbatch", "job.log", "environment.txt"


@dataclass(frozen=True)
class Record:
    """A submission, as ``submit.json`` keeps it.

    Args:
        jobs: its jobs as sbatch names them, ``12`` or ``12;alpha``, the last one last.
        command: what runs, with its arguments.
        site: the site profile.
        template: the template of the script.
        settings: all settings of the script.
        tasks: for a sweep, the options of each task.
        submitted: when.
    """

    jobs: tuple[str, ...]
    command: tuple[str, ...]
    site: str
    template: str
    settings: Mapping[str, Any]
    tasks: tuple[Mapping[str, str], ...] = ()
    submitted: str = ""

    def write(self, run: Path) -> None:
        """Replace the ``submit.json`` of a run directory atomically."""
        values = asdict(self) | {"submitted": datetime.now(UTC).isoformat(timespec="seconds")}
        try:
            write_private(run / SUBMIT, json.dumps(values, indent=2) + "\n")
        except OSError as error:
            raise DataError(f"{run / SUBMIT} cannot be written ({error.strerror})") from error


def write_private(path: Path, text: str) -> None:
    """Write a file that only its owner can read: settings and arguments may hold tokens."""
    try:
        content = os.fsencode(text)  # names of files keep the bytes that they have
    except UnicodeEncodeError:  # a setting that the locale cannot write
        content = text.encode("utf-8", "surrogateescape")
    replace_file(path, [content], mode=0o600, several_writers=True)


def read(run: Path) -> Record:
    """Read the submission of a run directory.

    Raises:
        OptionError: nothing was submitted from it.
        DataError: its ``submit.json`` is damaged.
    """
    path = run / SUBMIT
    try:
        values = json.loads(path.read_text())
        values["jobs"], values["command"] = tuple(values["jobs"]), tuple(values["command"])
        return Record(**values | {"tasks": tuple(values["tasks"])})
    except FileNotFoundError:
        raise OptionError(
            f"{run} holds no {SUBMIT}: give a run directory of `hpc-dl submit`, or a job id"
        ) from None
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise DataError(f"{path} cannot be read: {error}") from error


class Event(NamedTuple):
    """A line of a run's history: the time, the job, the number of its start, and what happened."""

    time: float
    job: str
    start: int
    words: str


def history(run: Path) -> list[Event]:
    """Return the events that the supervisor has noted, oldest first."""
    return list(_events(run / "slurm" / "history"))


def _events(path: Path) -> Iterator[Event]:
    try:
        lines = path.read_text(errors="replace").splitlines()
    except OSError:
        return
    for line in lines:
        parts = line.split(" ", 3)
        if len(parts) == 4 and parts[0].isdigit() and parts[2].isdigit():
            yield Event(float(parts[0]), parts[1], int(parts[2]), parts[3])


def runs(folder: Path) -> list[Path]:
    """Return the run directories below a folder that were submitted, the newest first."""
    found = [path.parent for path in folder.glob(f"*/{SUBMIT}")]
    return sorted(found, key=lambda run: (run / SUBMIT).stat().st_mtime, reverse=True)


def outcome(run: Path) -> str:
    """Return the last outcome of a run: ``finished``, ``saved``, ``unfit``, or nothing.

    During a start there is none: rank 0 may have finished before others.
    """
    if (run / "slurm" / "nodes").exists():
        return ""
    try:
        return (run / "slurm" / "outcome").read_text()
    except OSError:
        return ""


def excluded_nodes(run: Path) -> list[str]:
    """Return the nodes that failed under this run, or were so slow that it is to avoid them."""
    nodes = set[str]()
    for name in ("excluded", "slow"):
        with suppress(OSError):
            nodes.update((run / "slurm" / name).read_text().split())
    return sorted(nodes)


def describe_environment(folder: Path, environ: Mapping[str, str] = os.environ) -> str:
    """Return the versions of Python and all packages, the loaded modules, and git's state.

    Args:
        folder: the folder that the job runs in.
        environ: the present environment.
    """
    packages = {
        f"{item.name}=={item.version}" for item in importlib.metadata.distributions() if item.name
    }
    commit = git(folder, "rev-parse", "HEAD")
    parts = {
        "python": [f"{platform.python_version()} at {sys.executable}"],
        "modules": environ.get("LOADEDMODULES", "").split(":"),
        "git commit": [commit],
        "changed since": git(folder, "status", "--short").splitlines() if commit else [],
        "packages": sorted(packages, key=str.lower),
    }
    lines = []
    for title, values in parts.items():
        lines += [f"# {title}", *filter(None, values), ""]
    return "\n".join(lines)
