"""Report a script that continues from a checkpoint which other code or configuration has saved.

Continuing after an edit is often intended, so the files are only named. But a script that then has
nothing left to train would present the former experiment's result as that of the edited one.
"""

import json
import logging
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hpc_dl.core.json_lines import append_line, parse_object, read_log
from hpc_dl.core.run_files import SAVES
from hpc_dl.core.run_identity import (
    Author,
    current_author,
    describe_remedy,
    is_entitled,
    is_same_command,
)
from hpc_dl.core.stopping.shutdown import at_clean_exit
from hpc_dl.core.text import shortened
from hpc_dl.errors import CheckpointError
from hpc_dl.health.instrumentation import observed
from hpc_dl.health.settings import run_directory
from hpc_dl.observe.sources import source_checksums

log = logging.getLogger("hpc_dl.checkpoint")

#: The entry of a checkpoint's facts that holds the `source_checksums`.
SOURCES_KEY = "sources"
#: The event in ``saves.jsonl`` that ``hpc-dl status`` shows.
_EVENT = "edited"


@dataclass
class Continuation:
    """The verdict on this process, should it end without having trained."""

    has_trained: bool = False
    optimizer_steps: int = 0
    """The steps that preceded the resume, such as those with which an optimizer is tried out."""
    warning: str = ""
    error: str = ""


continuation = Continuation()


def note_training() -> None:
    """Record that this process has trained, so that its result is its own."""
    continuation.has_trained = True


def note_resume(path: Path, facts: Mapping[str, Any]) -> None:
    """Name the files that differ from those of a checkpoint that is loaded. Call it on rank 0."""
    author, this, edited = Author.from_facts(facts), current_author(), _edited_files(facts)
    if edited:
        _warn(f"{path} was saved with another version of {edited}")
    # Another script, such as an evaluation, is not expected to train.
    is_same_script = author.words[0] == this.words[0]
    if is_same_script and (edited or not is_same_command(author, this)):
        difference = f"with another version of {edited}" if edited else f"by `{author.command}`"
        continuation.warning = (
            f"nothing was trained, so the weights are those of {path}, which was saved "
            f"{difference}. To train from the start, use another checkpoint directory"
        )
        continuation.optimizer_steps = observed.steps
        continuation.error = describe_foreign_result(path, facts)
        at_clean_exit(_warn_if_untrained)  # Under plain mpirun, nothing calls `check_result`.


def describe_foreign_result(path: Path, facts: Mapping[str, Any]) -> str:
    """Return the error for ending with a checkpoint's weights, or "" if this run may do so.

    It may not if it continues another run, with other files, only because of its command. A job
    without a run directory may be the same experiment, repeated for its edited evaluation.
    """
    if not (edited := _edited_files(facts)):
        return ""
    author, this = Author.from_facts(facts), current_author()
    if not this.run or is_entitled(path, author, this) or not is_same_command(author, this):
        return ""
    return (
        f"this run has trained nothing: its weights are those of {author}, which saved {path} "
        f"with another version of {edited}. {describe_remedy(path, author)}"
    )


def check_result() -> None:
    """Warn at the end of a script that has been edited, but has not trained.

    Raises:
        CheckpointError: Its weights are those of another run.
    """
    if continuation.error and not _has_trained():
        raise CheckpointError(continuation.error)
    _warn_if_untrained()


def read_edits(run: Path) -> list[str]:
    """Return the warnings about edited files that a run has logged."""
    entries = read_log(run / SAVES, parse_object)
    return list(dict.fromkeys(str(x.get("text")) for x in entries if x.get("event") == _EVENT))


def _edited_files(facts: Mapping[str, Any]) -> str:
    """Name the files that both a checkpoint and this process have, with different contents."""
    saved = facts.get(SOURCES_KEY)
    if not isinstance(saved, dict):  # Earlier releases recorded none.
        return ""
    names = [name for name, now in source_checksums().items() if saved.get(name, now) != now]
    return shortened(names)


def _has_trained() -> bool:
    has_stepped = observed.steps > continuation.optimizer_steps or observed.has_uncounted_steps
    return continuation.has_trained or has_stepped


def _warn_if_untrained() -> None:
    warning, continuation.warning = continuation.warning, ""
    if warning and not _has_trained():
        _warn(warning)


def _warn(text: str) -> None:
    """Show a warning in the log and in ``hpc-dl status``."""
    log.warning("%s", text)
    if (run := run_directory(os.environ)) is not None:
        line = json.dumps({"event": _EVENT, "text": text, "time": time.time()})
        with suppress(OSError):  # A full disk is the script's to report.
            run.mkdir(parents=True, exist_ok=True)
            append_line(run / SAVES, line)
