"""How many samples of a step each rank has, and which."""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data.images import Indices
from hpc_dl.data.sampling.balance import Shares
from hpc_dl.data.sampling.order import Remainder, count_shared


@dataclass(frozen=True)
class Division:
    """Divides the samples that are left of an epoch into steps, and each step among the ranks."""

    rank: int
    size: int
    per_step: int
    """Samples that all ranks together have in a step."""
    remainder: Remainder
    waits: bool = False
    """Whether samples of a last step that are too few for all ranks wait for the next epoch; else
    the last ranks have a batch less with ``remainder="uneven"``."""
    shares: Shares = ()
    """Those of each rank; (): equally many."""
    least: int = 1
    """What each rank has at least in a last step that has fewer samples, if these suffice."""

    def shared(self, left: int) -> int:
        """Return how many of the samples that are left the ranks get together."""
        left = max(0, left)
        # Only the last step has a remainder: the ranks need not divide a global batch.
        last = left % self.per_step
        if self.waits and self.remainder == "uneven" and last < self.size:
            return left - last
        return left - last + min(self.per_step, count_shared(last, self.size, self.remainder))

    def steps(self, left: int, rank: int = 0) -> int:
        """Return how many batches a rank has."""
        whole, last = divmod(self.shared(left), self.per_step)
        return whole + (last > rank)

    def own(self, samples: int) -> int:
        """Return how many samples this rank has of those that the ranks get together."""
        whole, last = divmod(samples, self.per_step)
        return whole * len(self.part(self.per_step)) + len(self.part(last))

    def part(self, samples: int, rank: int | None = None) -> range:
        """Return which samples of a step a rank has, by their numbers in it.

        Args:
            samples: of the step; the last of an epoch may have fewer than others.
            rank: None: this one.
        """
        rank = self.rank if rank is None else rank
        spare = samples - self.least * self.size
        if not self.shares or spare < 0:
            return range(rank, samples, self.size)
        # Each has the least; of the others as large a part as of a whole step.
        whole = self.per_step - self.least * self.size
        ends = (sum(self.shares[:end]) - self.least * end for end in (rank, rank + 1))
        first, last = (spare * end // max(1, whole) for end in ends)
        return range(first + self.least * rank, last + self.least * (rank + 1))

    def sizes(self) -> NDArray[np.int64]:
        """Return the number of samples that each rank has in a full step."""
        spare = self.per_step - self.least * self.size
        if self.shares and spare > 0:
            return np.array(self.shares, np.int64)
        each, rest = divmod(self.per_step, self.size)
        return each + (np.arange(self.size, dtype=np.int64) < rest)

    def batches(self, samples: Indices, start: int) -> Iterator[Indices]:
        """Yield the batches of this rank.

        Args:
            samples: of the epoch, in their order.
            start: the first that is left.
        """
        end = start + self.shared(len(samples) - start)
        for first in range(start, end, self.per_step):
            batch = self.batch(samples, first, end)
            if len(batch):
                yield batch

    def batch(self, samples: Indices, first: int, end: int) -> Indices:
        """Return what this rank has of the step that begins with the sample ``first``.

        Args:
            end: that of the samples which the ranks get together.
        """
        own = self.part(min(self.per_step, end - first))
        numbers = np.arange(first + own.start, first + own.stop, own.step)
        return samples[numbers % max(1, len(samples))]  # with "pad" the order begins again
