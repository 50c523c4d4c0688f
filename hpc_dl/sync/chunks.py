"""Reduce a step's gradients chunk by chunk, while backward computes the remaining ones.

A chunk holds the complete gradients of adjacent layers. Chunks start with the last layers, as
backward does, and are the same on all ranks.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from hpc_dl.compress import Policy
from hpc_dl.core.arrays import Parameter

log = logging.getLogger("hpc_dl")

#: The size in bytes at which a chunk is closed. A smaller model has nothing to overlap.
CHUNK_BYTES = 4 << 20
#: The indices of the gradients in each chunk.
Chunks = Sequence[Sequence[int]]


def filled[T](items: Iterable[T], nbytes: Callable[[T], int], limit: int) -> Iterator[list[T]]:
    """Group consecutive items, closing each group as soon as its size reaches ``limit``.

    >>> list(filled([3, 1, 4, 1], int, 4))
    [[3, 1], [4], [1]]
    """
    run, total = list[T](), 0
    for item in items:
        run.append(item)
        total += nbytes(item)
        if total >= limit:
            yield run
            run = []
            total = 0
    if run:
        yield run


def backward_chunks(nbytes: Sequence[int], policy: Policy, limit: int | None = None) -> Chunks:
    """Split gradients of the given sizes into chunks; a single chunk keeps their order.

    Compression other than a cast yields one chunk, because a chunk that is sent early may have to
    be sent again, and would count twice in the residuals. ``limit`` overrides ``CHUNK_BYTES``.
    """
    numbers = range(len(nbytes))
    chunks = list(filled(reversed(numbers), nbytes.__getitem__, limit or CHUNK_BYTES))
    return chunks if len(chunks) > 1 and policy.is_dense_or_cast else [list(numbers)]


class ChunkedStep(ABC):
    """The reduction of one step's gradients; all ranks add the same chunks in the same order."""

    def __init__(self, parameters: Sequence[Parameter], chunks: Chunks):
        self.parameters, self.chunks = tuple(parameters), chunks
        self.added = 0
        """The number of chunks that have been started."""
        self.is_mixed = False
        """Whether some chunks come from a backward pass that an error interrupted."""

    def add(self, number: int, gradients: Sequence[Any]) -> None:
        """Start reducing a chunk; a gradient that is None counts as zeros."""
        if number < self.added:  # The other ranks may have received it already.
            self.is_mixed = True
            return
        self.added = number + 1
        self._add(self.chunks[number], gradients)

    @abstractmethod
    def _add(self, numbers: Sequence[int], gradients: Sequence[Any]) -> None:
        """Start reducing the gradients with these indices."""


class ChunkedReduction(ChunkedStep):
    """A chunked step that returns the reduced gradients to an optimizer."""

    is_finished = False

    def finish(self) -> list[Any]:
        """Return the results in the order of ``parameters``, once all chunks have been added."""
        self.is_finished = True
        if self.is_mixed:
            log.warning(
                "an error has ended a backward pass of which some gradients were being reduced; "
                "these count in this step, instead of the new ones"
            )
        return self._finish()

    def reduce(self, gradients: Sequence[Any]) -> list[Any]:
        """Add all chunks, and finish."""
        for number, chunk in enumerate(self.chunks):
            self.add(number, [gradients[n] for n in chunk])
        return self.finish()

    @abstractmethod
    def _finish(self) -> list[Any]:
        """Wait for all chunks, and return the results."""


class Steps:
    """Tracks the chunked steps in progress, so that the next step completes an interrupted one."""

    def __init__(self) -> None:
        self._begun: dict[tuple[Parameter, ...], ChunkedReduction] = {}

    def begin(
        self, parameters: tuple[Parameter, ...], make: Callable[[], ChunkedReduction]
    ) -> ChunkedReduction:
        """Return the interrupted step for these gradients, or a new one."""
        self._begun = {k: s for k, s in self._begun.items() if s.added and not s.is_finished}
        if parameters not in self._begun:
            self._begun[parameters] = make()
        return self._begun[parameters]
