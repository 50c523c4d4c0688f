"""The position of the training loop in its loader, by which ranks notice a skipped batch.

The agreement on a step's gradients includes the batch of the optimizer's previous step. The batch
in hand would prove nothing: a rank without a backward pass reduces only in ``step``, and the loop
may have fetched the next batch by then.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

#: The number of batches that have been noted, and the description of the last.
_last = 0, ""


class _Group(Protocol):
    joins: int

    @property
    def is_elastic(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class _StepPosition:
    """The batch of a step. It is void after a join, because the joined ranks have missed steps."""

    noted: int
    text: str
    group: _Group
    joins: int

    def __call__(self) -> str:
        return self.text if self.joins == self.group.joins else ""


def note_position(position: str) -> None:
    """Record the next batch of a loader that all ranks must go through together."""
    global _last
    _last = _last[0] + 1, position


def end_step(previous: Callable[[], str] | None, group: _Group) -> Callable[[], str] | None:
    """Return a function that describes the batch of the step that has ended, or returns "".

    Args:
        previous: The result for the same optimizer's previous step. The first step has no batch,
            because the last one that was noted may be that of an earlier training.
    """
    noted, text = _last
    if not noted or group.is_elastic:
        return previous
    is_new = (
        isinstance(previous, _StepPosition)
        and previous.noted != noted
        and previous.joins == group.joins
    )
    return _StepPosition(noted, text if is_new else "", group, group.joins)
