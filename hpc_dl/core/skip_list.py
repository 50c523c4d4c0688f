"""The batches that a rollback skips, shared between a ``Checkpointer`` and the sources of data."""

from collections.abc import Callable
from typing import NamedTuple


class Span(NamedTuple):
    """The place of a global batch in the order of an epoch, which is independent of the ranks."""

    source: str
    """The name under which the sampler is tracked."""
    epoch: int
    start: int
    stop: int

    def overlaps(self, other: "Span") -> bool:
        """Return whether two batches share a place.

        >>> Span("sampler", 0, 8, 16).overlaps(Span("sampler", 0, 12, 18))
        True
        """
        return self[:2] == other[:2] and self.start < other.stop and other.start < self.stop


class CountedBatch(NamedTuple):
    """A global batch that was trained on."""

    span: Span
    samples: Callable[[int | None], list[int]] | None = None
    """Returns the sample indices of one rank, or of all ranks for None."""


class SkipList:
    """Tells the sources of data which batches to drop, and collects those that they deliver."""

    def __init__(self, count_gradients: Callable[[], int] = int) -> None:
        """Create an empty list; ``count_gradients`` grows with each backward pass."""
        self._count_gradients = count_gradients
        self._last: tuple[Span, int] | None = None
        self.training: set[str] = set()
        """The sources that are known to feed training, and not only validation."""
        self.spans: list[Span] = []
        """The batches to drop."""
        self.counted: list[CountedBatch] = []
        """The batches since the last step was reported."""
        self.is_consulted = False
        """Whether a source drops batches by itself, so that the training loop need not."""

    def drops(self, span: Span) -> bool:
        """Return whether to drop a batch."""
        self.is_consulted = True
        last, self._last = self._last, (span, self._count_gradients())
        if last is not None and last[0][:2] == span[:2] and last[1] != self._last[1]:
            self.training.add(span.source)  # Its previous batch has led to gradients.
        return any(map(span.overlaps, self.spans))
