"""The position of the training loop in its loader, by which ranks notice a skipped batch."""

from collections.abc import Callable

#: Describes the last batch of a loader that all ranks must go through together. Each batch gets a
#: new list, so that it differs from the same position of an earlier loop.
_last = [""]


def note_position(position: str) -> None:
    """Record the batch that such a loader is about to yield, as in ``"batch 3 of epoch 0"``."""
    global _last
    _last = [position]


class StepPosition:
    """The batch of an optimizer's last step, which the agreement on its next gradients includes.

    The batch in hand would prove nothing: a rank without a backward pass reduces only in ``step``,
    and the loop may have fetched the next batch by then.
    """

    def __init__(self, count_joins: Callable[[], int]):
        self._count_joins = count_joins
        self._joins = count_joins()
        self._seen = _last
        self._position = ""

    def end_step(self) -> None:
        """Record a step. Ranks that have joined since the previous one have missed batches."""
        joins = self._count_joins()
        is_new = _last is not self._seen and joins == self._joins
        self._position = _last[0] if is_new else ""
        self._seen = _last
        self._joins = joins

    def read(self) -> str:
        """Return the position, or "" if there is none."""
        return self._position if self._count_joins() == self._joins else ""
