"""Reduce the gradients of a step chunk by chunk, while backward computes those that follow.

A chunk has whole gradients of neighbouring layers. Chunks begin with the last layers, as backward
does, and are the same on all ranks.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, TypeVar

from hpc_dl.compress import Policy
from hpc_dl.core.arrays import Parameter

log = logging.getLogger("hpc_dl")
T = TypeVar("T")

#: Bytes at which a chunk is closed. A model with fewer has nothing to overlap.
CHUNK_BYTES = 4 << 20
#: For each chunk, the numbers of its gradients.
Chunks = Sequence[Sequence[int]]


def filled(items: Iterable[T], nbytes: Callable[[T], int], limit: int) -> Iterator[list[T]]:
    """Yield the items in runs that have just reached a limit, and the rest.

    >>> list(filled([3, 1, 4, 1], int, 4))
    [[3, 1], [4], [1]]
    """
    run, total = list[T](), 0
    for item in items:
        run.append(item)
        total += nbytes(item)
        if total >= limit:
            yield run
            run, total = [], 0
    if run:
        yield run


def backward_chunks(nbytes: Sequence[int], policy: Policy, limit: int | None = None) -> Chunks:
    """Return the chunks of gradients of these sizes; a single one keeps their order.

    With other compression than a cast there is one: what is sent early may have to be sent again,
    which would count twice in residuals. ``limit`` replaces ``CHUNK_BYTES``.
    """
    numbers = range(len(nbytes))
    chunks = list(filled(reversed(numbers), nbytes.__getitem__, limit or CHUNK_BYTES))
    return chunks if len(chunks) > 1 and policy.cast is not None else [list(numbers)]


class ChunkedStep(ABC):
    """The reduction of one step's gradients; all ranks add the same chunks in the same order."""

    def __init__(self, parameters: Sequence[Parameter], chunks: Chunks):
        """Begin with no chunk."""
        self.parameters, self.chunks = tuple(parameters), chunks
        self.added = 0
        """The number of chunks that are on their way."""
        self.is_mixed = False
        """Whether some of them are of a backward pass that an error has ended."""

    def add(self, number: int, gradients: Sequence[Any]) -> None:
        """Start to reduce a chunk.

        Args:
            gradients: None counts as zeros.
        """
        if number < self.added:  # The other ranks may have it, and cannot go back.
            self.is_mixed = True
            return
        self.added = number + 1
        self._add(self.chunks[number], gradients)

    @abstractmethod
    def _add(self, numbers: Sequence[int], gradients: Sequence[Any]) -> None:
        """Start to reduce the gradients with these numbers."""


class ChunkedReduction(ChunkedStep):
    """A step whose results an optimizer gets."""

    is_finished = False

    def finish(self) -> list[Any]:
        """Return the results, in the order of ``parameters``, when all chunks are added."""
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
    """The steps of one reduction. One that an error has interrupted is completed by the next."""

    def __init__(self) -> None:
        self._begun: dict[tuple[Parameter, ...], ChunkedReduction] = {}

    def begin(
        self, parameters: tuple[Parameter, ...], make: Callable[[], ChunkedReduction]
    ) -> ChunkedReduction:
        """Return the step for these gradients."""
        self._begun = {k: s for k, s in self._begun.items() if s.added and not s.is_finished}
        if parameters not in self._begun:
            self._begun[parameters] = make()
        return self._begun[parameters]
