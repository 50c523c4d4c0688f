"""How many samples of a step each rank has, and which."""

from collections.abc import Iterator
from dataclasses import dataclass, fields

import numpy as np
from numpy.typing import NDArray

from hpc_dl.core.plugins import typed_options
from hpc_dl.core.spec import check_options, parse
from hpc_dl.data.images import Indices
from hpc_dl.data.sampling.order import Remainder, count_shared
from hpc_dl.errors import OptionError

#: The samples of each rank in a step; (): all have equally many.
Shares = tuple[int, ...]


@dataclass(frozen=True)
class Balance:
    """Limits of what a rank gets of a step.

    Args:
        multiple_of: each rank has a multiple of so many samples, which suit its processor.
        smallest: the fewest samples of a rank.
        largest: the most samples of a rank, which its memory holds; 0: any number.
    """

    multiple_of: int = 1
    smallest: int = 1
    largest: int = 0

    def __post_init__(self) -> None:
        if self.multiple_of < 1 or self.smallest < 1 or self.largest < 0:
            raise OptionError(
                f"balance={self}: give multiple_of and smallest of 1 or more, and a largest of 0 "
                "(any) or more"
            )

    def __str__(self) -> str:
        given = [(f.name, getattr(self, f.name), f.default) for f in fields(self)]
        limits = ",".join(f"{name}={value}" for name, value, default in given if value != default)
        return f"speed:{limits}" if limits else "speed"

    @property
    def _least(self) -> int:
        """The fewest multiples of a rank."""
        return -(-self.smallest // self.multiple_of)

    def _most(self, samples: int) -> int:
        """Return the most multiples of a rank."""
        return (min(self.largest, samples) if self.largest else samples) // self.multiple_of

    def check(self, samples: int, size: int) -> None:
        """Check that ``size`` ranks can share a step of so many samples.

        Raises:
            OptionError: they cannot within these limits.
        """
        least, most = (n * self.multiple_of for n in (self._least, self._most(samples)))
        if samples % self.multiple_of:
            raise OptionError(
                f"balance={self}: a step of all {size} ranks has {samples} samples, which is no "
                f"multiple of {self.multiple_of}; change the batch size or multiple_of"
            )
        if not size * least <= samples <= size * most:
            raise OptionError(
                f"balance={self}: a step has {samples} samples, and with {least} to {most} on each "
                f"of {size} ranks these have {size * least} to {size * most}; change the batch "
                "size, smallest or largest"
            )

    def equal(self, samples: int, size: int) -> Shares:
        """Return the shares of ranks of the same speed."""
        if self.multiple_of == 1 or samples % (self.multiple_of * size) == 0:
            return ()
        return self.divide(samples, np.ones(size))

    def divide(
        self, samples: int, speeds: NDArray[np.float64], fixed: float | NDArray[np.float64] = 0.0
    ) -> Shares:
        """Return the shares with which the last rank is ready soonest.

        Args:
            samples: of a step, as ``check`` has accepted.
            speeds: of each rank, in samples per second.
            fixed: beside its share, each rank needs as long in a step as for so many samples;
                one number for all, or one for each.
        """
        units, paces = samples // self.multiple_of, speeds / self.multiple_of
        least, most = self._least, self._most(samples)
        more = fixed / self.multiple_of

        def ready_after(seconds: float) -> NDArray[np.int64]:
            return np.clip(np.floor(paces * seconds - more), least, most).astype(np.int64)

        enough, short = 2 * float(np.max((units + more) / paces)), 0.0
        shares, too_many = ready_after(short), ready_after(enough)
        for _ in range(64):
            if (too_many - shares).max() <= 1:
                break
            middle = (enough + short) / 2
            if (ready := ready_after(middle)).sum() > units:
                enough, too_many = middle, ready
            else:
                short, shares = middle, ready
        # The few that are left go to those that are ready with them first.
        order = np.argsort((shares + 1 + more) / paces, kind="stable")
        shares[order[shares[order] < most][: units - shares.sum()]] += 1
        return tuple((shares * self.multiple_of).tolist())


def parse_balance(given: str | Balance | None) -> Balance | None:
    """Return the balance that a user has named; None: all ranks have equally many samples.

    Raises:
        OptionError: an unknown name or option, or a bad value.

    >>> parse_balance("speed:multiple_of=8")
    Balance(multiple_of=8, smallest=1, largest=0)
    """
    if given is None or isinstance(given, Balance):
        return given
    if not isinstance(given, str):
        raise OptionError(f"balance={given!r}: give 'speed' or 'speed:multiple_of=8,largest=96'")
    spec = parse(given)
    if spec.name != "speed":
        raise OptionError.unknown("balance", spec.name, ["speed"])
    check_options(spec, "balance", [field.name for field in fields(Balance)])
    return Balance(**typed_options(Balance, spec.options))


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
