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
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.launcher_env import RUN_DIR, SUPERVISOR, real_path
from hpc_dl.core.redaction import HIDDEN, redact_command, redact_words
from hpc_dl.core.retries import is_transient, retry
from hpc_dl.core.sweep_task import current_task
from hpc_dl.errors import CheckpointError

#: Other runs, or checkpoint paths, that this run continues on purpose, separated by colons.
CONTINUE_FROM = "HPC_DL_CONTINUE_FROM"
SUBMIT = "submit.json"
#: The fields of an `Author` that a checkpoint stores.
AUTHOR_FACTS = ("run", "run_id", "command", "array_task", "command_digest", "submitted_digest")
#: One salt serves all saves of a process, so that it computes each digest only once.
_SALT = os.urandom(16).hex()
#: The rounds of PBKDF2, which slow down the guessing of a password. They are part of the format.
_ROUNDS = 50_000


class Author(NamedTuple):
    """The run that saves a checkpoint. Whatever is unknown is empty.

    Arguments and variables may hold secrets, and others may read a checkpoint. So it stores only
    the redacted command, for display, and salted digests, for comparison.
    """

    run: str = ""
    """Its directory, at the time of the save."""
    run_id: str = ""
    command: str = ""
    """The script and its redacted arguments."""
    array_task: str = ""
    """``JOB_INDEX`` in a user's own job array, whose script may derive settings from the index."""
    words: tuple[str, ...] = ("",)
    """The script's file name and its arguments, which are redacted if there is a digest."""
    submitted: str = ""
    """A hash of the command as it was submitted. Unlike `words`, it has no paths of one job."""
    command_digest: str = ""
    """The stored form of `words`. Releases up to 0.5.0 stored the whole command instead."""
    submitted_digest: str = ""
    """The stored form of `submitted`. Releases up to 0.5.0 stored that hash without a salt."""

    @classmethod
    def from_facts(cls, facts: Mapping[str, Any]) -> "Author":
        """Read the entries that were stored with a checkpoint."""
        stored: dict[str, Any] = {name: str(facts.get(name) or "") for name in AUTHOR_FACTS}
        author = cls(**stored, submitted=str(facts.get("submitted") or ""))
        if author.run and not author.run_id:
            author = author._replace(run_id=os.path.realpath(author.run))
        try:
            return author.with_command(shlex.split(author.command))
        except ValueError:
            return author

    def with_command(self, command: Sequence[str]) -> "Author":
        """Return a copy that has this script and these arguments."""
        if not command:
            return self
        script, *arguments = command
        shown = f"{shlex.quote(script)} {redact_command(arguments)}".rstrip()
        return self._replace(command=shown, words=(os.path.basename(script), *arguments))

    def facts(self) -> dict[str, str]:
        """Return the entries to store with a checkpoint."""
        facts = {name: getattr(self, name) for name in AUTHOR_FACTS}
        if self.command and not self.command_digest:
            facts["command_digest"] = _digest(json.dumps(self.words), _SALT)
        if self.submitted:
            facts["submitted_digest"] = _digest(self.submitted, _SALT)
        return facts

    def __str__(self) -> str:
        if not self.command:
            return f"the run {self.run}" if self.run else "an unknown job"
        name = f"the run {self.run}" if self.run else "a job without a run directory"
        return f"{name} (`{self.command}`)"


def current_author() -> Author:
    """Describe the run of this process. It reads a file, so call it on one rank."""
    array_task = ""
    # The tasks of `hpc-dl submit` and `sweep` get separate checkpoint directories instead.
    if os.environ.get("SLURM_ARRAY_JOB_ID") and current_task() is None:
        array_task = f"{os.environ['SLURM_ARRAY_JOB_ID']}_{os.environ.get('SLURM_ARRAY_TASK_ID')}"
    if not (run := os.environ.get(RUN_DIR)):
        return Author(array_task=array_task).with_command(sys.argv)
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
    return Author(run, identity, array_task=array_task, submitted=submitted).with_command(sys.argv)


@cache
def _digest(text: str, salt: str) -> str:
    """Return ``SALT:HASH`` for a text that may hold secrets."""
    hashed = hashlib.pbkdf2_hmac("sha256", ascii(text).encode(), ascii(salt).encode(), _ROUNDS)
    return f"{salt}:{hashed.hex()}"


def _is_digest_of(digest: str, text: str) -> bool:
    return digest == _digest(text, digest.partition(":")[0])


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
    if is_same_command(author, this):
        return True
    # A path that both commands name is shared by accident as easily as one in the script.
    arguments: Sequence[str] = this.words[1:]
    if any(HIDDEN in word for word in author.words):  # They may hide the same path.
        arguments = redact_words(arguments)
    return bool(_named_by(arguments, path) - _named_by(author.words[1:], path))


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
    """Return whether a checkpoint's run has the script and arguments of `current_author`."""
    if author.submitted_digest and this.submitted:
        return _is_digest_of(author.submitted_digest, this.submitted)
    if author.submitted and this.submitted:
        return author.submitted == this.submitted
    return has_same_words(author, this)


def has_same_words(author: Author, this: Author) -> bool:
    """Compare like `is_same_command`, but as the ranks have received the commands."""
    if author.command_digest:
        return _is_digest_of(author.command_digest, json.dumps(this.words))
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


def _named_by(arguments: Sequence[str], path: Path) -> set[Path]:
    """Return the arguments of a command that lead to a path, other than the working directory."""
    named = {_real(text) for word in arguments if (text := named_path(word))}
    return {x for x in named if path.is_relative_to(x) and not _real(".").is_relative_to(x)}


def _real(path: str | Path) -> Path:
    return Path(real_path(os.path.expanduser(path)))
