"""Keep the checkpoints of different runs, and of the tasks of a sweep, apart."""

import ast
import logging
import os
import shlex
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.checkpoint.format.files import exists, on_disk
from hpc_dl.checkpoint.ranks.coordination import RanksOverCollectives
from hpc_dl.checkpoint.store import Entry, Store
from hpc_dl.comm import Communicator
from hpc_dl.core.launcher_env import real_path
from hpc_dl.core.redaction import redact_words
from hpc_dl.core.run_identity import (
    AUTHOR_FACTS,
    Author,
    current_author,
    describe_refusal,
    has_same_words,
    may_continue,
    may_load,
)
from hpc_dl.core.sweep_task import SHARED_PATHS, SweepTask, current_task
from hpc_dl.errors import CheckpointError
from hpc_dl.health.instrumentation import observed
from hpc_dl.observe.edits import SOURCES_KEY, TRAINED_KEY, note_resume
from hpc_dl.observe.sources import source_checksums

log = logging.getLogger("hpc_dl.checkpoint")

#: The entry of a checkpoint's facts that holds the `_hydra_trial`.
_TRIAL_KEY = "trial"
#: The entries of a checkpoint's facts that say who has trained its weights, with what, and when.
AUTHOR_KEYS = (*AUTHOR_FACTS, "task", "commit", SOURCES_KEY, _TRIAL_KEY, TRAINED_KEY)


class Origin(NamedTuple):
    """A checkpoint that this job has loaded. Saving it again without training keeps its author."""

    step: int
    facts: dict[str, Any]
    """Its entries among `AUTHOR_KEYS`."""
    optimizer_steps: int
    """The number of optimizer steps that this process had taken before."""

    @classmethod
    def of(cls, step: int, facts: Mapping[str, Any], saved_at: str) -> "Origin":
        """Describe a checkpoint that has just been loaded."""
        own = {key: facts[key] for key in AUTHOR_KEYS if key in facts}
        # Earlier releases stored secrets, which must not pass into a new checkpoint.
        own |= {key: value for key, value in Author.from_facts(facts).facts().items() if value}
        if isinstance(trial := own.get(_TRIAL_KEY), dict):
            own[_TRIAL_KEY] = trial | {"overrides": _redact_overrides(str(trial.get("overrides")))}
        return cls(step, {TRAINED_KEY: saved_at} | own, observed.steps)

    def is_origin_of(self, step: int) -> bool:
        """Return whether a save of ``step`` has these weights. A script need not count steps."""
        has_stepped = observed.steps > self.optimizer_steps or observed.has_uncounted_steps
        return step == self.step and not has_stepped


def owner_facts() -> dict[str, object]:
    """Return the entries of a manifest that identify this run, its task and its files."""
    task = current_task()
    facts: dict[str, object] = {**current_author().facts(), "task": task and task.name}
    facts[SOURCES_KEY] = source_checksums()
    facts[_TRIAL_KEY] = _hydra_trial()
    return {name: value for name, value in facts.items() if value}


def log_other_owner(entry: Entry) -> None:
    """Log whose checkpoint this run continues from, unless it is its own, and any edits since."""
    author, this = Author.from_facts(entry.manifest.facts), current_author()
    is_same_run = (author.run, author.run_id) == (this.run, this.run_id)
    if not is_same_run or (not this.run and author.command and not has_same_words(author, this)):
        log.warning("continuing from %s, which was saved by %s", entry.folder, author)
    _warn_of_other_trial(entry)
    note_resume(entry.folder, entry.manifest.facts, entry.manifest.created)


def _hydra_trial() -> dict[str, str] | None:
    """Identify the current trial of Hydra's ``--multirun``, whose trials share one command."""
    module = sys.modules.get("hydra.core.hydra_config")
    if module is None or not module.HydraConfig.initialized():
        return None
    config = module.HydraConfig.get()
    if "num" not in config.job:  # A single run has no number.
        return None
    # Unlike reading the items, `str` resolves no interpolations, which may fail.
    overrides = str(config.overrides.task)
    return {"number": str(config.job.num), "overrides": _redact_overrides(overrides)}


def _redact_overrides(overrides: str) -> str:
    """Hide the secrets in the text of a list of Hydra's overrides."""
    try:
        return str(redact_words(ast.literal_eval(overrides)))
    except (SyntaxError, TypeError, ValueError):
        return ""


def _warn_of_other_trial(entry: Entry) -> None:
    saved = entry.manifest.facts.get(_TRIAL_KEY)
    if not isinstance(saved, dict) or (this := _hydra_trial()) is None:
        return
    # A trial gets another number if the grid is extended, and other overrides if its training is.
    overrides = _redact_overrides(str(saved.get("overrides")))
    if saved.get("number") != this["number"] and overrides != this["overrides"]:
        log.warning(
            "the trial %s of Hydra's --multirun continues from %s, which the trial %s has saved. "
            "To train each from the start, put ${hydra:job.override_dirname} into the name of the "
            "checkpoint directory, or use `hpc-dl sweep --hydra`",
            this["overrides"],
            entry.folder,
            overrides,
        )


def check_owner(root: Path, newest: Entry) -> str:
    """Return why this run may load the checkpoints in a directory but not add any, or "".

    Raises:
        CheckpointError: They belong to another run, and may not even be loaded.
    """
    author, this = Author.from_facts(newest.manifest.facts), current_author()
    if may_continue(root, author, this):
        return ""
    refusal = describe_refusal(root, author, this)
    if not may_load(author, this):
        raise CheckpointError(refusal)
    return refusal


def own_directory(named: Path, comm: Communicator) -> Path:
    """Return the checkpoint directory to use for the one that the script names. Collective.

    In a sweep, the first task to name a directory keeps it, so a script that derives the name from
    its settings finds its checkpoints there. Every other task gets a subdirectory.

    Raises:
        CheckpointError: The directory has checkpoints of another command.
    """
    task = current_task()
    if task is None:
        return named
    ranks = RanksOverCollectives(comm)
    # The last function runs on rank 0, which alone is to read the directory.
    name = ranks.run_on_all_ranks(
        f"opening {named}", lambda: None, lambda _: _subdirectory(named, task)
    )
    return named / str(name)


def _subdirectory(named: Path, task: SweepTask) -> str:
    """Return the name of the task's subdirectory, or an empty string if it needs none."""
    root = Path(real_path(named))
    if not task.needs_claim(root):
        return ""
    if not exists(root / task.name):
        # Listed before the claim is read, because a task claims the directory before it saves.
        entries = Store(root).entries()
        if task.owner(root) is not None or not entries or _has_settings(entries[0], task):
            if task.claim(root) == task.folder.name:
                return ""
        elif not _has_task_folders(root) and not _differs_only_in_settings(entries[0], task):
            # The script may save here, or it may load pretrained weights.
            author = Author.from_facts(entries[0].manifest.facts)
            raise CheckpointError(
                f"{named} holds checkpoints of {author}, which would replace the "
                f"settings of task {task.folder.name} of this sweep. To train from the start, move "
                "them away, or use a directory in os.environ['HPC_DL_RUN_DIR']. If the tasks only "
                f"load their initial weights from there, list it in {SHARED_PATHS}"
            )
    log.warning("%s belongs to another task, so this one uses %s", named, named / task.name)
    return task.name


def _has_task_folders(root: Path) -> bool:
    return any(name.startswith("task-") for name in on_disk("read", root, lambda: os.listdir(root)))


def _has_settings(entry: Entry, task: SweepTask) -> bool:
    """Return whether a checkpoint was saved with the settings of a task."""
    facts = entry.manifest.facts
    if not task.settings:  # The tasks of a plain job array all have the same command.
        return facts.get("task") in (None, task.name)
    author = Author.from_facts(facts)
    if facts.get("task") == task.name or has_same_words(author, current_author()):
        return True
    return set(task.settings.split()) <= _words(author.words)


def _differs_only_in_settings(entry: Entry, task: SweepTask) -> bool:
    """Return whether a checkpoint was saved by this task's command, apart from the grid."""
    names = {word.partition("=")[0] for word in task.settings.split()}
    saved = _words(shlex.split(Author.from_facts(entry.manifest.facts).command))
    this = _words(shlex.split(current_author().command))
    return all(word.partition("=")[0] in names for word in saved ^ this)


def _words(arguments: Iterable[str]) -> set[str]:
    """Split at all spaces, since the settings of a task have lost their quotes."""
    return set(" ".join(arguments).split())
