"""`Resume`, the facts that decide whether a start may continue the checkpoint that it has read."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from hpc_dl.runs.experiment import Decision, Relation

#: The setting that tells whether the ranks were meant to have equal parameters.
HAS_REPLICAS = "has_replicas"


class Resume(NamedTuple):
    """A restored checkpoint, and its relation to this start. It is equal on all ranks."""

    step: int
    settings: Mapping[str, Any]
    """The facts about the script that saved it."""
    saved_size: int
    size: int
    decision: Decision
    is_elastic: bool

    @property
    def may_gain_state(self) -> bool:
        """Whether the script has changed, by an accepted change or before a restart."""
        start = self.decision.start
        return start is Relation.ACCEPTED or (
            start is Relation.RESTART and bool(self.decision.changes)
        )

    def may_be_new(self, name: str) -> bool:
        """Return whether a tracked object that the checkpoint lacks may keep its initial state."""
        return self.may_gain_state or self.decision.accepts(name)

    def accepts_loss(self, name: str) -> bool:
        """Return whether the user accepts an inexact resume. A wildcard does not suffice."""
        return self.is_elastic or name in self.decision.may_change
