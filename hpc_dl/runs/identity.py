"""Identify the run that a process belongs to.

A run on Slurm is identified by the ID in its ``submit.json``, which survives a move of its
directory. Other runs are identified by the path of their directory.
"""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.cluster.launcher_env import NEW_RUN_DIR, RUN_DIR, SUPERVISOR, real_path
from hpc_dl.core.retries import is_transient, retry
from hpc_dl.errors import CheckpointError

#: Other runs, or checkpoint paths, that this run continues on purpose, separated by colons.
CONTINUE_FROM = "HPC_DL_CONTINUE_FROM"
SUBMIT = "submit.json"
#: The template in the ``submit.json`` of a job that the user's own batch script has started.
OWN_SCRIPT = "own script"
#: The sbatch command of such a job, if it is known, which ``hpc-dl resume`` repeats.
SBATCH = "slurm/sbatch.json"
#: A file on the launcher's machine, in which the coordinator names the run directory that the
#: script has chosen. It is set only if the launcher was given none.
CHOSEN_RUN = "HPC_DL_CHOSEN_RUN_FILE"


class Run(NamedTuple):
    """A run. Without a run directory, all fields are empty."""

    path: str = ""
    id: str = ""
    submission: Mapping[str, Any] = {}
    """The contents of ``submit.json``, if ``hpc-dl submit`` or ``resume`` has queued this job."""


def run_directory(environ: Mapping[str, str]) -> Path | None:
    """Return the job's run directory, which may not exist yet, or None if it has none."""
    named = environ.get(RUN_DIR) or environ.get(NEW_RUN_DIR)
    return Path(named).absolute() if named else None


def chosen_run(environ: Mapping[str, str]) -> str:
    """Return the run directory that the script has chosen instead of the default, if it has."""
    if not environ.get(RUN_DIR):
        with suppress(KeyError, OSError):
            if os.lstat(environ[CHOSEN_RUN]).st_uid == os.geteuid():  # Anybody can write to /tmp.
                return os.fsdecode(Path(environ[CHOSEN_RUN]).read_bytes())
    return ""


def current_run() -> Run:
    """Describe the run of this process. It reads a file, so call it on one rank."""
    if not (run := os.environ.get(RUN_DIR)):
        return Run()
    run = os.path.abspath(run)
    identity, record = _identify(Path(run))
    # `hpc-dl launch` may run any command in the directory of a submitted run.
    is_submitted = SUPERVISOR in os.environ and record.get("template", OWN_SCRIPT) != OWN_SCRIPT
    return Run(run, identity, record if is_submitted else {})


def _identify(run: Path) -> tuple[str, Mapping[str, Any]]:
    """Return the ID of a run or of an array's task, and its submission if it has one."""
    record = read_object(run / SUBMIT)
    task = ""
    if not record and run.name.isdigit():
        array = read_object(run.parent / SUBMIT)
        if array.get("template") == "array":
            record = array
            task = f"/{run.name}"
    identity = record.get("run_id")
    if identity:
        return f"{identity}{task}", record
    return os.path.realpath(run), record


def read_object(path: Path) -> Mapping[str, Any]:
    """Return the JSON object in a file, or an empty one if the file is missing or corrupt.

    Raises:
        CheckpointError: The file system has a lasting fault, so it is unknown what the file says.
    """
    try:
        values = json.loads(retry(path.read_bytes, path))
    except (OSError, ValueError, RecursionError) as error:
        if isinstance(error, OSError) and is_transient(error):
            raise CheckpointError(f"cannot read {path}: {error.strerror}") from error
        return {}
    return values if isinstance(values, dict) else {}


def is_copy(run: Path, former: Path, identity: str) -> bool:
    """Return whether the run with an ID is still in ``former``, and ``run`` is somewhere else."""
    with suppress(OSError):
        if os.path.samefile(run, former):  # Links and mounts give a directory several names.
            return False
    found, record = _identify(former)
    return bool(record) and found == identity


def shares_with_copy(path: Path, run: Path, former: Path, identity: str) -> bool:
    """Return whether a run has a copy or an original in ``former`` that also uses ``path``.

    It does not if the path was copied too, as part of the run's directory or of its project.
    """
    if is_inside(path, run) or not is_copy(run, former, identity):
        return False
    mine, theirs = (str(_identify(x)[1].get("folder") or os.sep) for x in (run, former))
    counterpart = _real(os.path.join(theirs, os.path.relpath(_real(path), _real(mine))))
    was_copied = is_inside(path, mine) or counterpart.exists()
    return counterpart == _real(path) or not was_copied


def named_path(argument: str) -> str:
    """Return the part of an argument that may be a path.

    >>> named_path("--out=runs/a"), named_path("ckpt=runs/lr=1"), named_path("runs/lr=1")
    ('runs/a', 'runs/lr=1', 'runs/lr=1')
    """
    name, equals, value = argument.partition("=")
    if equals and "/" not in name:
        return value
    return argument


def is_accepted(path: Path, run: str) -> bool:
    """Return whether ``HPC_DL_CONTINUE_FROM`` names checkpoints, or the run that has saved them."""
    accepted = [x for x in os.environ.get(CONTINUE_FROM, "").split(os.pathsep) if x]
    return any(is_inside(place, folder) for place in (path, run) for folder in accepted)


def accept(path: Path) -> None:
    """Let this process continue from the checkpoints below a path, whoever has saved them."""
    accepted = filter(None, (os.environ.get(CONTINUE_FROM), os.path.abspath(path)))
    os.environ[CONTINUE_FROM] = os.pathsep.join(accepted)


def is_inside(path: str | Path, folder: str | Path) -> bool:
    """Return whether a path is a directory or lies below it. An empty string is neither."""
    return bool(path and folder) and _real(path).is_relative_to(_real(folder))


def _real(path: str | Path) -> Path:
    return Path(real_path(os.path.expanduser(path)))
