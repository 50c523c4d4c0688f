"""Load balancing for samples of different sizes: ``ShardedSampler(costs=..., budget=...)``.

A global batch is always a run of the epoch order, so the position in an epoch remains one number.
Its length and its split among the ranks depend only on the samples from that position on. Every
rank therefore computes them alone, when the step is read, and nothing is planned in advance.
"""

import hashlib
import logging
import math
import sys
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, lru_cache, partial
from numbers import Real
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from hpc_dl.data.images import Indices
from hpc_dl.data.sampling.batch_split import Division
from hpc_dl.data.sampling.order import Samples
from hpc_dl.data.sampling.partition import Floats, deal, load_bound
from hpc_dl.errors import OptionError

log = logging.getLogger("hpc_dl")

#: Costs that are checked at a time, so that a large or memory-mapped array is never copied.
CHUNK = 1 << 20
#: The search for the longest global batch within a budget stops at this relative precision.
PRECISION = 128
#: The number of steps that are kept between a loader's prefetch and their being counted.
REMEMBERED = 1024


class Costs:
    """The cost of each sample, checked, with a digest that does not depend on the dtype."""

    def __init__(self, values: ArrayLike, equal_counts: bool = False):
        """Keep a reference to ``values``, which must not change afterwards.

        Args:
            equal_counts: Keep the batch sizes of an even split, and sort each batch by falling
                cost. This suits batches that are split into micro-batches and padded.

        Raises:
            OptionError: The values are not a vector of finite, non-negative numbers.
        """
        expected = "expected one finite, non-negative number per sample"
        try:
            self.values = np.asarray(values)
        except (TypeError, ValueError, RuntimeError) as error:
            raise OptionError(f"costs cannot be read as an array ({error}); {expected}") from error
        if self.values.ndim != 1 or self.values.dtype.kind not in "iuf":
            raise OptionError(
                f"costs of shape {self.values.shape} and dtype {self.values.dtype}: {expected}"
            )
        digest = hashlib.sha256()
        for first in range(0, len(self.values), CHUNK):
            chunk = self.values[first : first + CHUNK].astype("<f8")
            if not (valid := np.isfinite(chunk) & (chunk >= 0)).all():
                index = first + int(valid.argmin())
                raise OptionError(f"costs[{index}] is {self.values[index]}: {expected}")
            digest.update(np.abs(chunk, out=chunk).data)  # -0.0 has other bits than 0.0
        self.digest, self.equal_counts = digest.hexdigest()[:16], equal_counts

    def check(self, samples: int, budget: float | None) -> None:
        """Check the costs against a sampler's number of samples and its budget.

        Raises:
            OptionError: The lengths differ, or the budget is invalid or too small for a sample.
        """
        if len(self.values) != samples:
            raise OptionError(
                f"costs has {len(self.values)} entries for {samples} samples; pass one cost for "
                "each sample of the whole dataset, on every rank"
            )
        if budget is None:
            return
        if not isinstance(budget, Real) or not 0 < float(budget) < math.inf:
            raise OptionError(f"budget={budget!r}: expected a finite, positive number")
        if samples and (largest := float(self.values.max())) > budget:
            count = np.count_nonzero(self.values > np.float64(budget))
            others = f", and so do {count - 1} smaller ones" if count > 1 else ""
            raise OptionError(
                f"sample {self.values.argmax()} costs {largest:.15g}, which exceeds "
                f"budget={budget}{others}. Raise the budget, or remove what is too large from the "
                "dataset"
            )

    def of(self, samples: Indices) -> Floats:
        """Return the costs of some samples."""
        return self.values[samples].astype(np.float64)


def check_ranks_agree(costs: Costs, budget: float | None, rank: int, size: int) -> None:
    """Compare the costs and the budget between the ranks, if a sampler shards over the whole job.

    Collective in that case. Otherwise, it is not known which processes have such a sampler.

    Raises:
        OptionError: They differ, so the ranks would repeat some samples and miss others.
    """
    from hpc_dl import world

    own = f"costs with the digest {costs.digest}"
    own += "" if budget is None else f" and budget={float(budget)}"
    found, dist = [own], sys.modules.get("torch.distributed")
    if size == 1:
        return
    # A rank that joins an elastic job sees only its own here, and is checked by load_state_dict.
    if world.is_initialized() and (world.rank(), world.size()) == (rank, size):
        found = world.allgather_object(own)
    elif (
        dist is not None
        and dist.is_available()
        and dist.is_initialized()
        and (dist.get_rank(), dist.get_world_size()) == (rank, size)
    ):
        from hpc_dl.comm.torch.json_gather import allgather_json

        found = allgather_json(own)
    for other, theirs in enumerate(found):
        if theirs != found[0]:
            raise OptionError(
                f"rank {other} has {theirs}, but rank 0 has {found[0]}. Pass the same costs, for "
                "the whole dataset, and the same budget on all ranks"
            )


class DealtStep(NamedTuple):
    """One rank's part of a global batch."""

    samples: int
    """The length of the global batch."""
    own: Indices


class Dealer:
    """Cuts global batches from an epoch order, and deals them to a fixed set of ranks."""

    def __init__(
        self, costs: Costs, budget: float | None, division: Division, nodes: Sequence[int] = ()
    ):
        """Deal among all ranks or, if ``nodes`` gives the node of each, within each node.

        With ``blocks``, the sample at place ``i`` of a global batch is in a shard of the node of
        rank ``i % size``, and no other node should have to read that shard.
        """
        self.costs = costs
        self.budget = budget
        self.division = division
        self._nodes = np.array(nodes if any(nodes) else [0] * division.size)
        by_node = np.argsort(self._nodes, kind="stable")
        self._groups = np.split(by_node, np.cumsum(np.bincount(self._nodes))[:-1])

    def _places(self, group: Indices, samples: int) -> Indices:
        """Return the places in a global batch that belong to the ranks of one node."""
        places = (np.arange(0, samples, self.division.size)[:, None] + group).ravel()
        return places[places < samples]

    def ranks(self, batch: Indices) -> Indices:
        """Return the rank of each sample in a global batch."""
        ranks = np.empty(len(batch), np.int64)
        for group in self._groups:
            places = self._places(group, len(batch))
            costs = self.costs.of(batch[places])
            ranks[places] = group[deal(costs, len(group), self.costs.equal_counts)]
        return ranks

    def part(self, batch: Indices, rank: int) -> Indices:
        """Return one rank's samples of a global batch."""
        group = self._groups[self._nodes[rank]]
        batch = batch[self._places(group, len(batch))]
        ranks = deal(self.costs.of(batch), len(group), self.costs.equal_counts)
        own: Indices = batch[group[ranks] == rank]
        if self.costs.equal_counts:
            return own[np.argsort(-self.costs.of(own), kind="stable")]
        return own

    def step(self, order: Indices, first: int) -> DealtStep:
        """Return this rank's part of the global batch that begins at ``first``."""
        samples = self.length(order, first)
        return DealtStep(samples, self.part(run_of(order, first, samples), self.division.rank))

    def length(self, order: Samples, first: int) -> int:
        """Return the length of the global batch that begins at ``first``; 0 ends the epoch."""
        if self.budget is None:
            return next(self.division.lengths(len(order) - first), 0)
        size = self.division.size
        left = self.division.shared(len(order) - first)
        if left <= size:
            return left
        costs = self._affordable(order[first:], size * self.budget)
        if len(costs) == left and self._fits(costs):
            return left
        # Leave a sample for every rank in the next step. On several nodes, take whole rounds, so
        # that the next global batch begins with rank 0's node again.
        unit = size if len(self._groups) > 1 else 1
        low, high = size // unit, min(len(costs), left - size) // unit + 1
        # `low` units fit and `high` do not. The answer is usually just below `high`.
        stride = max(1, high // 64)
        while high - low > max(1, low // PRECISION):
            middle = max(high - stride, (low + high) // 2)
            if self._fits(costs[: middle * unit]):
                low = middle
            else:
                high, stride = middle, 2 * stride
        return low * unit

    def _affordable(self, order: Indices, total: float) -> Floats:
        """Return the costs of the longest start of ``order`` whose sum is at most ``total``."""
        count = 16 * self.division.size
        while True:
            costs = self.costs.of(order[:count])
            within = int(np.searchsorted(np.cumsum(costs), total, "right"))
            if within < count:
                return costs[:within]
            count *= 2

    def _fits(self, costs: Floats) -> bool:
        """Return whether a global batch with these costs keeps all ranks within the budget."""
        assert self.budget is not None
        return all(
            load_bound(costs[self._places(group, len(costs))], len(group)) <= self.budget
            for group in self._groups
        )

    def spans(self, order: Samples, first: int) -> Iterator[tuple[int, int]]:
        """Yield the start and the length of each global batch from ``first`` on."""
        while samples := self.length(order, first):
            yield first, samples
            first += samples


def run_of(order: Samples, first: int, samples: int) -> Indices:
    """Return a global batch. With ``remainder="pad"``, the order begins again after its end."""
    if first + samples <= len(order):
        return order[first : first + samples]
    return order[np.arange(first, first + samples) % len(order)]


def untrained(
    split: Division | Dealer,
    size: int,
    order: Samples,
    first: int,
    done: int,
    lost: Mapping[int, int],
) -> Iterator[Indices]:
    """Yield the samples from ``first`` on that none of ``size`` ranks has trained on.

    Args:
        done: The position that the surviving ranks have reached.
        lost: The number of steps that each failed rank has taken since ``first``.
    """
    for step, (start, samples) in enumerate(split.spans(order, first)):
        is_missing = np.full(size, start >= done)
        is_missing[list(lost)] = [taken <= step for taken in lost.values()]
        if is_missing.any():
            batch = run_of(order, start, samples)
            yield batch[is_missing[split.ranks(batch)]]


class DealtEpoch:
    """One rank's steps through an epoch order, computed on demand."""

    def __init__(self, dealer: Dealer, order: Indices):
        self.dealer = dealer
        self.order = order
        self.step = lru_cache(REMEMBERED)(partial(dealer.step, order))
        """Returns the `DealtStep` at a position."""
        self._plans: list[list[int]] = []

    def steps(self, first: int) -> Iterator[DealtStep]:
        """Yield the steps from a position on."""
        while (step := self.step(first)).samples:
            yield step
            first += step.samples

    def batches(self, first: int) -> Iterator[Indices]:
        """Yield this rank's batches from a position on."""
        division = self.dealer.division
        for samples, own in self.steps(first):
            if len(own):
                yield own.copy()
            elif division.fills:
                yield self.order[-1:].copy()
            elif self.dealer.budget is not None:
                # Loaders cannot collate an empty batch, and the other ranks need this one's step.
                if division.rank == samples:
                    log.warning(
                        "ShardedSampler: the last step of this epoch has fewer samples (%d) than "
                        "there are ranks (%d), so the other ranks repeat one with "
                        "sampler.weight == 0; leave such a batch out of any metrics",
                        *(samples, division.size),
                    )
                yield self.order[-1:].copy()

    def count_steps(self, first: int) -> int:
        """Return the number of steps from a position on. The first call has to cut them all."""
        if not self.dealer.division.shared(len(self.order) - first):
            return 0
        for starts in self._plans:
            if (at := bisect_left(starts, first)) < len(starts) and starts[at] == first:
                return len(starts) - at
        self._plans.append([start for start, _ in self.dealer.spans(self.order, first)])
        return len(self._plans[-1])

    @cached_property
    def own_samples(self) -> int:
        """The number of this rank's samples in the whole epoch."""
        return sum(len(step.own) for step in self.steps(0))
