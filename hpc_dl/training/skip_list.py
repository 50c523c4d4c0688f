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

    def __init__(self, count_gradients: Callable[[], int] | None = None) -> None:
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

    def replace_counted(self, source: str, earlier: list[CountedBatch]) -> None:
        """Reset one source's entries in `counted` to those of an earlier copy."""
        others = [batch for batch in self.counted if batch.span.source != source]
        self.counted[:] = others + [batch for batch in earlier if batch.span.source == source]

    def drops(self, span: Span) -> bool:
        """Return whether to drop a batch."""
        self.is_consulted = True
        gradients = 0 if self._count_gradients is None else self._count_gradients()
        if self._last is not None:
            previous, gradients_before = self._last
            is_same_epoch = (previous.source, previous.epoch) == (span.source, span.epoch)
            if is_same_epoch and gradients != gradients_before:
                self.training.add(span.source)  # Its previous batch has led to gradients.
        self._last = (span, gradients)
        return any(map(span.overlaps, self.spans))
