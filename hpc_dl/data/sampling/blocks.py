"""Block shuffling: an epoch order in which each node reads its own shards, block by block.

The shards are shuffled and cut into one run per node. A node visits its blocks in random order, and
shuffles the samples within a sliding window. The nodes' samples are then interleaved at the
positions that their ranks consume, so a position in the epoch is still a single number. After a
membership change the remaining samples are reassigned; the list of assignments reproduces the
order.
"""

import hashlib
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from hpc_dl.data.images import Indices
from hpc_dl.data.sampling.order import Order, Purpose, random_bits
from hpc_dl.data.sampling.state import Assignment, EpochSegment
from hpc_dl.errors import OptionError

#: Samples that are handled at a time, which bounds the memory of intermediate arrays.
CHUNK = 1 << 15


@dataclass(frozen=True, eq=False)
class Blocks:
    """The on-disk layout of a sharded dataset, for ``ShardedSampler(blocks=...)``.

    Args:
        shards: Number of samples in each shard.
        block: Number of consecutive samples that are read together.
        window: Size of each node's shuffle window, in blocks.
        nodes: A node name for each rank or, in an elastic job, a function from member number to
            node. None treats every rank as its own node.
        fixed: Assign the same shards to a node in every epoch instead of reshuffling them.
        checksum: Checksum of the data, to detect that a run is resumed with different data.
        read_ahead: Generator that wraps this rank's batches and may prefetch their blocks.

    Raises:
        OptionError: A number is out of range.
    """

    shards: Sequence[int]
    block: int = 256
    window: int = 256
    nodes: Sequence[Hashable] | Callable[[int], Hashable] | None = None
    fixed: bool = False
    checksum: str = ""
    read_ahead: Callable[[Iterator[Indices]], Iterator[Indices]] | None = None

    def __post_init__(self) -> None:
        if self.block < 1 or self.window < 1 or min(self.shards, default=0) < 0:
            raise OptionError(
                f"Blocks(block={self.block}, window={self.window}): both must be at least 1, and "
                "shard sizes must not be negative"
            )

    def check(self, samples: int, size: int) -> None:
        """Check the layout against a sampler's number of samples and world size.

        Raises:
            OptionError: They do not match.
        """
        if sum(self.shards) != samples:
            raise OptionError(
                f"the shards of blocks= have {sum(self.shards)} samples, but the sampler has "
                f"{samples}; pass the blocks of the sampler's dataset"
            )
        if isinstance(self.nodes, Sequence) and len(self.nodes) != size:
            raise OptionError(
                f"nodes= has {len(self.nodes)} entries for {size} ranks; pass one node name per "
                "rank"
            )

    def nodes_of(self, members: Iterable[int]) -> tuple[int, ...]:
        """Return the node index of each rank. Nodes are numbered from 0 in rank order."""
        nodes, numbers = self.nodes, dict[Hashable, int]()
        if isinstance(nodes, Sequence):  # A rank that was admitted later counts as its own node.
            names = [nodes[m] if 0 <= m < len(nodes) else ("member", m) for m in members]
        else:
            names = [m if nodes is None else nodes(m) for m in members]
        return tuple(numbers.setdefault(name, len(numbers)) for name in names)


class BlockOrder:
    """The samples of an epoch: a pure function of seed, epoch and assignments."""

    def __init__(self, order: Order, blocks: Blocks):
        """Rearrange the samples that ``order`` has in each epoch."""
        self.blocks = blocks
        self._length = order.length
        # A shorter epoch ends early, and so uses whole blocks instead of a few samples of each.
        self._order = replace(order, length=order.samples) if order.weights is None else order
        self._last: tuple[int, tuple[Assignment, ...], Indices] | None = None

    @cached_property
    def digest(self) -> str:
        """A hash of the shard layout, on which the order depends."""
        facts = [*map(int, self.blocks.shards), self._order.length, self.blocks.checksum]
        return hashlib.sha256(repr(facts).encode()).hexdigest()[:16]

    def assigned(
        self, segment: EpochSegment, consumed: int, members: Sequence[int], per_step: int
    ) -> EpochSegment:
        """Return a segment whose remaining samples are assigned to the nodes of ``members``."""
        left = segment.after(consumed)
        earlier = tuple(a for a in segment.assignments if a.start < left.rest)
        nodes = self.blocks.nodes_of(members)
        period = per_step if per_step % len(nodes) else len(nodes)
        if not any(nodes):  # On one node the order does not depend on the ranks.
            nodes = (0,)
            period = 1
        options = self.blocks.block, self.blocks.window, self.blocks.fixed
        new = Assignment(left.rest, len(left.returned) % period, period, nodes, *options)
        if left.rest >= self._length or (earlier and earlier[-1].continued(left.rest) == new):
            return segment._replace(assignments=earlier)
        return segment._replace(assignments=(*earlier, new))

    def __call__(self, epoch: int, assignments: tuple[Assignment, ...]) -> Indices:
        """Return the order of an epoch; the caller must not change it."""
        last, self._last = self._last, None
        order = None
        done = 0
        if last is not None and last[:2] == (epoch, assignments[: len(last[1])]):
            order, done = last[2], len(last[1])
        del last  # so that the order of the epoch before is not in memory beside this one
        if order is None:
            from_start = assignments and assignments[0].start == 0 and self._order.weights is None
            order = np.arange(self._order.samples) if from_start else self._order(epoch)
        for assignment in assignments[done:]:
            order = order.copy() if done else order  # a loader may still be reading it
            self._assign(order[assignment.start :], epoch, assignment)
        self._last = epoch, assignments, order
        return order[: self._length]

    def _assign(self, left: Indices, epoch: int, assignment: Assignment) -> None:
        """Rearrange samples in place, so that each node gets those of its own shards."""
        left.sort()
        period = assignment.period
        ranks = (np.arange(min(period, len(left))) + assignment.phase) % period
        node_of_place = np.array(assignment.nodes)[ranks % len(assignment.nodes)]
        counts = np.zeros(max(assignment.nodes) + 1, np.int64)
        np.add.at(counts, node_of_place, (len(left) - 1 - np.arange(len(ranks))) // period + 1)
        samples = self._by_node(left, np.cumsum(counts), epoch, assignment)
        starts, places = np.cumsum(counts) - counts, np.bincount(node_of_place)
        taken = np.zeros_like(counts)
        for place, node in enumerate(node_of_place):
            own = samples[starts[node] : starts[node] + counts[node]]
            left[place::period] = own[taken[node] :: places[node]]
            taken[node] += 1

    def _by_node(self, left: Indices, ends: Indices, epoch: int, assignment: Assignment) -> Indices:
        """Shuffle the sorted samples ``left`` within each node; ``ends`` delimits the nodes."""
        shuffle = self._order.shuffle
        seed = self._order.seed
        if not shuffle or not len(left):
            return left.copy()
        firsts, lengths = self._blocks(left, epoch, assignment)
        # A block on the border of two nodes is cut in two.
        begins = np.cumsum(lengths) - lengths
        cuts = np.union1d(begins, ends[ends < len(left)])
        of = np.searchsorted(begins, cuts, "right") - 1
        firsts, lengths = firsts[of] + cuts - begins[of], np.diff(cuts, append=len(left))
        bits = random_bits(Purpose.BLOCKS, seed, epoch, assignment.start)
        shuffled = np.lexsort((bits.random_raw(len(cuts)), np.searchsorted(ends, cuts, "right")))
        firsts, lengths = firsts[shuffled], lengths[shuffled]
        begins = np.cumsum(lengths) - lengths
        # Each sample is delayed by up to a window. Its time and its number share one integer,
        # which is sorted in place: half the memory of argsort, and no ties.
        low = int(left[-1]).bit_length()
        window = min(assignment.window, 64 * len(cuts))
        unit = max(1, ((1 << 63 - low) - 1) // (len(cuts) + window))
        keys = np.empty(len(left), np.int64)
        for first in range(0, len(left), CHUNK):
            places = np.arange(first, min(first + CHUNK, len(left)))
            block = np.searchsorted(begins, places, "right") - 1
            delay = np.asarray(bits.random_raw(len(places))) % np.uint64(window * unit)
            times = block * unit + delay.astype(np.int64)
            keys[first : first + CHUNK] = (
                times << low | left[firsts[block] + places - begins[block]]
            )
        for own in np.split(keys, ends[:-1]):
            own.sort()
        keys &= (1 << low) - 1
        return keys

    def _blocks(self, left: Indices, epoch: int, assignment: Assignment) -> tuple[Indices, Indices]:
        """Return where each block begins in ``left``, and its length, shard after shard."""
        shard_ends = np.cumsum(self.blocks.shards, dtype=np.int64)
        borders = np.union1d(np.arange(0, self._order.samples, assignment.block), shard_ends)
        firsts = np.unique(np.searchsorted(left, borders))
        firsts, lengths = firsts[:-1], np.diff(firsts)
        if assignment.fixed:
            return firsts, lengths
        # Independent of the membership, so that nodes keep the shards that they have cached.
        keys = random_bits(Purpose.SHARDS, self._order.seed, epoch).random_raw(len(shard_ends))
        shard = np.searchsorted(shard_ends, left[firsts], "right")
        order = np.argsort(np.asarray(keys)[shard], kind="stable")
        return firsts[order], lengths[order]
