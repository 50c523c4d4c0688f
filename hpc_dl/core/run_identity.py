"""Identify the run that a process belongs to, and decide whose checkpoints it may continue from.

Every checkpoint carries the `Author` that has trained and saved it. A submitted run is identified
by a random ID in its ``submit.json``, which survives a rename of its directory. Other runs, and
those of earlier releases, are identified by the path of their directory.
"""

import hashlib
import json
import os
import shlex
import sys
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.launcher_env import RUN_DIR, SUPERVISOR, real_path
from hpc_dl.core.retries import is_transient, retry
from hpc_dl.core.sweep_task import current_task
from hpc_dl.errors import CheckpointError

#: Other runs, or checkpoint paths, that this run continues on purpose, separated by colons.
CONTINUE_FROM = "HPC_DL_CONTINUE_FROM"
SUBMIT = "submit.json"


class Author(NamedTuple):
    """The run that saves a checkpoint. Whatever is unknown is an empty string."""

    run: str = ""
    """Its directory, at the time of the save."""
    run_id: str = ""
    command: str = ""
    """The script and its arguments, as the rank has received them."""
    submitted: str = ""
    """A hash of the command as it was submitted. Unlike `command`, it has no paths of one job."""
    array_task: str = ""
    """``JOB_INDEX`` in a user's own job array, whose script may derive settings from the index."""

    @classmethod
    def from_facts(cls, facts: Mapping[str, Any]) -> "Author":
        """Read the entries that were stored with a checkpoint."""
        author = cls(*(str(facts.get(name) or "") for name in cls._fields))
        if author.run and not author.run_id:
            return author._replace(run_id=os.path.realpath(author.run))
        return author

    @property
    def words(self) -> list[str]:
        """The script's file name and its arguments."""
        try:
            script, *arguments = shlex.split(self.command)
        except ValueError:
            return [""]
        return [os.path.basename(script), *arguments]

    def __str__(self) -> str:
        if not self.command:
            return f"the run {self.run}" if self.run else "an unknown job"
        name = f"the run {self.run}" if self.run else "a job without a run directory"
        return f"{name} (`{self.command}`)"


def current_author() -> Author:
    """Describe the run of this process. It reads a file, so call it on one rank."""
    command = shlex.join(sys.argv)
    array_task = ""
    # The tasks of `hpc-dl submit` and `sweep` get separate checkpoint directories instead.
    if os.environ.get("SLURM_ARRAY_JOB_ID") and current_task() is None:
        array_task = f"{os.environ['SLURM_ARRAY_JOB_ID']}_{os.environ.get('SLURM_ARRAY_TASK_ID')}"
    if not (run := os.environ.get(RUN_DIR)):
        return Author(command=command, array_task=array_task)
    run = os.path.abspath(run)
    submitted = ""
    identity, record = _identify(Path(run))
    # `hpc-dl launch` may run any command in the directory of a submitted run.
    if SUPERVISOR in os.environ:
        with suppress(KeyError, TypeError, ValueError):
            script, *arguments = record["command"]
            task = current_task()
            variables = dict(record["settings"]["environment"])
            variables.pop(CONTINUE_FROM, None)
            settings = task.settings if task else ""
            words = [os.path.normpath(script), *arguments, settings]
            text = json.dumps([" ".join(words).split(), variables], sort_keys=True)
            submitted = hashlib.sha256(text.encode()).hexdigest()[:16]
    return Author(run, identity, command, submitted, array_task)


def was_submitted_before(moment: str) -> bool:
    """Return whether ``hpc-dl submit`` or ``resume`` queued this job before an ISO 8601 time.

    The result is False if either time is unknown. It reads a file, so call it on one rank.
    """
    run = os.environ.get(RUN_DIR)
    if not run or SUPERVISOR not in os.environ:
        return False
    _, record = _identify(Path(run))
    try:
        return datetime.fromisoformat(record["submitted"]) < datetime.fromisoformat(moment)
    except (KeyError, TypeError, ValueError):
        return False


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


def is_own(author: Author, this: Author) -> bool:
    """Return whether a checkpoint was saved by this run, under whichever name it had then."""
    if not this.run or author.run_id != this.run_id:
        return False
    return not is_copy(Path(this.run), Path(author.run), this.run_id)


def named_path(argument: str) -> str:
    """Return the part of an argument that may be a path.

    >>> named_path("--out=runs/a"), named_path("ckpt=runs/lr=1"), named_path("runs/lr=1")
    ('runs/a', 'runs/lr=1', 'runs/lr=1')
    """
    name, equals, value = argument.partition("=")
    if equals and "/" not in name:
        return value
    return argument


def may_continue(path: Path, author: Author, this: Author) -> bool:
    """Return whether this run may train on from checkpoints, and replace them.

    Args:
        path: The checkpoint, or the directory with the checkpoints.
        author: The run that has saved the newest one.
        this: The result of `current_author`.
    """
    path = _real(path)
    if not (author.run or this.run):  # Only the directory tells such jobs apart.
        return True
    if is_entitled(path, author, this):
        return True
    if author.run_id == this.run_id:  # A copy has the command of its original.
        return False
    # A path that both commands name is shared by accident as easily as one in the script.
    return is_same_command(author, this) or bool(_named_by(this, path) - _named_by(author, path))


def is_entitled(path: Path, author: Author, this: Author) -> bool:
    """Return whether checkpoints are this run's own, or the user has given them to it."""
    path = _real(path)
    if is_own(author, this) or (this.run and path.is_relative_to(_real(this.run))):
        return True
    if is_accepted(path, author):
        return True
    return (task := current_task()) is not None and not task.needs_claim(path)


def is_accepted(path: Path, author: Author) -> bool:
    """Return whether ``HPC_DL_CONTINUE_FROM`` names checkpoints, or the run that has saved them."""
    accepted = [_real(x) for x in os.environ.get(CONTINUE_FROM, "").split(os.pathsep) if x]
    places = [_real(place) for place in (path, author.run) if place]
    return any(place.is_relative_to(folder) for place in places for folder in accepted)


def is_same_command(author: Author, this: Author) -> bool:
    """Return whether two runs have the same script and arguments."""
    if author.submitted and this.submitted:
        return author.submitted == this.submitted
    return author.words == this.words


def may_load(author: Author, this: Author) -> bool:
    """Return whether a job may load what it may not continue, as an evaluation does.

    Another run of the same script may not, because it could present the result as its own.
    """
    return author.run_id != this.run_id and (not this.run or author.words[0] != this.words[0])


def accept(path: Path) -> None:
    """Let this process continue from the checkpoints below a path, whoever has saved them."""
    accepted = filter(None, (os.environ.get(CONTINUE_FROM), os.path.abspath(path)))
    os.environ[CONTINUE_FROM] = os.pathsep.join(accepted)


def describe_refusal(path: Path, author: Author, this: Author) -> str:
    """Return the error for checkpoints that fail `may_continue`."""
    if author.run_id == this.run_id:
        relation = f"the run {this.run} is a copy of it, or its original"
    else:
        relation = f"this is {this}"
    return f"{_real(path)} was saved by {author}, and {relation}. {describe_remedy(path, author)}"


def describe_remedy(path: Path, author: Author) -> str:
    """Return the advice for a run that has found the checkpoints of another."""
    option = shlex.quote(f"{CONTINUE_FROM}={author.run or _real(path)}")
    if SUPERVISOR in os.environ:
        how = f"pass `--set environment.{option}` to `hpc-dl resume` or `hpc-dl submit`"
    else:
        how = f"set {option}"
    return (
        f"To keep the runs apart, save in os.environ['{RUN_DIR}'], or move those checkpoints "
        f"away. To load them, and replace them with any new ones, {how}"
    )


def _named_by(author: Author, path: Path) -> set[Path]:
    """Return the arguments of a command that lead to a path, other than the working directory."""
    named = {_real(text) for word in author.words[1:] if (text := named_path(word))}
    return {x for x in named if path.is_relative_to(x) and not _real(".").is_relative_to(x)}


def _real(path: str | Path) -> Path:
    return Path(real_path(os.path.expanduser(path)))
