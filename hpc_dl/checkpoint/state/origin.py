"""The checkpoint that this process's weights come from, to which stored predictions belong."""

from collections.abc import Mapping
from typing import Any

from hpc_dl.checkpoint.format.manifest import NAME_KEY
from hpc_dl.runs.experiment import Experiment

#: The facts and the step of the last `note`, and the facts of the last one of a ``Checkpointer``.
_last: tuple[Mapping[str, Any], int] | None = None
_trained: Mapping[str, Any] | None = None


def note(facts: Mapping[str, Any], step: int, is_loaded: bool = False) -> None:
    """Record a step that was trained, saved, restored or loaded.

    Only the ``facts`` of a load include a name, because a restart repeats loads, but not saves.
    """
    global _last, _trained
    _last = facts, int(step)
    if not is_loaded:
        _trained = facts


def current() -> list[Any] | None:
    """Return the experiment, the name and the step of the last `note`, if there was one."""
    if _last is None:
        return None
    facts, step = _last
    return [Experiment.from_facts(facts).id, facts.get(NAME_KEY), step]


def is_continued(checkpoint: list[Any] | None) -> bool:
    """Return whether this process continues the experiment of an earlier result of `current`."""
    return bool(checkpoint and _trained and checkpoint[0] == Experiment.from_facts(_trained).id)
