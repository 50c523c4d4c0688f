"""Which samples of an epoch are left, and which of them each rank has."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from hpc_dl.data.images import Indices
from hpc_dl.data.sampling.balance import Balance
from hpc_dl.data.sampling.batch_split import Division
from hpc_dl.data.sampling.blocks import BlockOrder, Blocks
from hpc_dl.data.sampling.order import Order, take_shard
from hpc_dl.data.sampling.speed import SharesBySpeed
from hpc_dl.data.sampling.state import ALL_USED, NO_SAMPLES, CountedStep, Position, Segment
from hpc_dl.errors import OptionError


class DistributedEpoch:
    """The position of a training in its epochs, for the ranks that there are."""

    def __init__(
        self,
        order: Order,
        division: Division,
        batch_size: int,
        global_batch: bool,
        balance: Balance | None = None,
        blocks: Blocks | None = None,
    ):
        """Begin with epoch 0; see ``ShardedSampler``."""
        self.batch_size, self._global_batch = batch_size, global_batch
        self._order, self._division, self._balance = order, division, balance
        self._shares: SharesBySpeed | None = None
        self._begin_balance()
        self._position = Position(0, 0)
        self._block_order = None if blocks is None else BlockOrder(order, blocks)
        self._numbers = tuple(range(division.size))  # of the ranks, by which `blocks` knows nodes
        self._segment = self._previous_segment = self._assigned(Segment(0))
        self._in_batch = False  # a loop over count() is working on a batch
        self._epoch_end: Position | None = None  # its position, if that is the last of an epoch
        self._uncounted = 0  # batches yielded since a step was counted
        self._members: tuple[int, ...] = ()  # the ranks, in a job that may lose and add some
        self._unconfirmed: list[CountedStep] = []  # those since follow_members was called
        self._weight, self._was_read = 1.0, False
        self._redistributed = False  # in the body of a loop, whose loader has to begin again
        self._looped = False  # steps are counted by count(), whose loop ends each epoch

    @property
    def epoch(self) -> int:
        """The epoch of the next step, counted from 0."""
        return self._position.epoch

    @property
    def step(self) -> int:
        """Index of the next step within its epoch; ``steps - step`` steps remain."""
        return self.steps - self._division.steps(self._left)

    @property
    def steps(self) -> int:
        """Number of steps in a full epoch."""
        return self._division.steps(self._order.length)

    @property
    def size(self) -> int:
        """Number of ranks that share a global batch. It changes on all ranks at the same step."""
        return self._division.size

    @property
    def weight(self) -> float:
        """This rank's share of the last counted batch, relative to the mean over all ranks.

        If batch sizes differ between ranks, multiply the mean loss by this factor before
        ``backward()``, so that every sample has the same weight in the averaged gradient.
        """
        return self._weight

    @property
    def own_batch_size(self) -> int:
        """This rank's batch size. The last batch of an epoch may be smaller."""
        return self._division_at(self._position).own(self._division.per_step)

    @property
    def next_batch_size(self) -> int:
        """This rank's batch size in the next step, for ``optimizer.count_samples``."""
        left = min(self._division.per_step, self._shared(self._position.consumed))
        return self._division_at(self._position).own(left)

    def rest(self, epoch: int | None = None) -> Indices:
        """Return this rank's remaining indices for the epoch, or all of them for another epoch.

        Raises:
            OptionError: With ``balance``, the indices are not known in advance.
        """
        if self._balance is not None:
            raise OptionError(
                f"rest() with balance={self._balance}: the shares of later steps are not known "
                "yet; iterate over sampler.batches, or give it to a loader as batch_sampler"
            )
        return np.concatenate([NO_SAMPLES, *self._own_batches(epoch)])

    def _own_batches(self, epoch: int | None = None) -> Iterator[Indices]:
        """Return an iterator over this rank's batches, as ``rest``."""
        segment, start = self._segment, self._position.consumed
        if epoch is not None and epoch != self.epoch:
            segment, start = self._assigned(Segment(epoch)), 0
        self._was_read = True
        samples = self._samples(segment)
        if self._shares is None:
            return self._division.batches(samples, start)
        return self._balanced_batches(self._shares, segment, samples, start)

    def _batches_to_read(self, epoch: int | None = None) -> Iterator[Indices]:
        """Return the same for a loader, which is going to read them one after the other."""
        read_ahead = self._block_order and self._block_order.blocks.read_ahead
        # With balance a batch has its size for good as soon as it is looked at.
        if not read_ahead or self._shares is not None:
            return self._own_batches(epoch)
        return read_ahead(self._own_batches(epoch))

    def _balanced_batches(
        self, shares: SharesBySpeed, segment: Segment, samples: Indices, start: int
    ) -> Iterator[Indices]:
        """Yield batches of the sizes that are due when they are read."""
        division = self._division
        end = start + division.shared(len(samples) - start)
        for first in range(start, end, division.per_step):
            present = shares.read(Position(segment.epoch, first))
            batch = replace(division, shares=present).batch(samples, first, end)
            if len(batch):
                yield batch

    def _division_at(self, position: Position) -> Division:
        """Return how the step that begins there is divided."""
        if self._shares is None:
            return self._division
        return replace(self._division, shares=self._shares.at(position))

    def _begin_balance(self) -> None:
        """Begin with equal shares; all ranks call this before the same step."""
        if self._balance is not None and self._division.size > 1:
            self._shares = SharesBySpeed(self._balance, self._division)

    @property
    def _own_steps(self) -> int:
        left = self._segment.count(self._order.length)
        return self._division.steps(left, self._division.rank)

    def advance(self, steps: int = 1) -> int:
        """Count steps as completed. Call it on every rank after each step, unless using `count`.

        Returns:
            The total number of samples in those steps, over all ranks.
        """
        began = epoch, consumed = self._position
        division = self._division_at(began)
        samples = min(steps * division.per_step, self._shared(consumed))
        own = division.own(samples)
        self._weight = own * division.size / max(1, samples)
        for first in range(0, samples if self._members else 0, division.per_step):
            together = min(division.per_step, samples - first)
            self._unconfirmed.append(
                CountedStep(self._segment, consumed + first, together, self._members)
            )
        self._move(epoch, consumed + samples)
        if self._shares is not None and samples >= division.size:  # Else some ranks have no batch.
            if not self._looped:
                self._shares.end_step(began, own)
            self._shares.count(began)
            if not self._looped and self.epoch == epoch:  # After an epoch a test may follow.
                self._shares.begin_step()
        return samples

    def set_epoch(self, epoch: int) -> None:
        """Move to the start of an epoch, unless the position is already within it."""
        if epoch != self.epoch:
            self._begin(Segment(epoch))

    def reshard(self, rank: int, size: int, lost: Mapping[int, int]) -> None:
        """Continue with fewer ranks, redistributing the samples that failed ranks had left.

        If the survivors had finished the epoch, it continues with those samples. Every rank must
        make the same call, after ``optimizer.finish()`` and outside a loop over ``count``.

        Args:
            rank: The new rank of this process, ``hvd.rank()``.
            size: The new world size, ``hvd.size()``.
            lost: The result of ``finish``, which maps the former rank of each failed process to the
                steps that it had taken since the previous call.
        """
        division = self._division
        if self._global_batch or self._balance is not None:
            given = "global_batch=True" if self._global_batch else f"balance={self._balance}"
            raise OptionError(f"{given} goes with an all-reduce, not with servers")
        within = self._position.consumed > self._segment.start
        segment = self._segment if within else self._previous_segment
        consumed = self._position.consumed - segment.start
        own = -(-consumed // division.per_step) if within else self.steps
        samples = self._samples(segment)
        left = [
            take_shard(samples, old, division.size, division.remainder, segment.start)[
                lost.get(old, own) * self.batch_size :
            ]
            for old in range(division.size)
        ]
        kept = [number for old, number in enumerate(self._numbers) if old not in lost]
        self._set_ranks(rank, kept if len(kept) == size else range(size))
        returned = np.concatenate(left)
        if self._division.shared(len(returned)):
            self._begin(Segment(segment.epoch, 0, returned, ALL_USED))
        elif within:
            self._begin(Segment(segment.epoch + 1))
        else:
            self._segment = self._assigned(self._segment, self._position.consumed)

    #: The former name, which scripts may call.
    share_anew = reshard

    def follow_members(
        self, members: Sequence[int], own: int, trained: Collection[int] | None = None
    ) -> None:
        """Redistribute the rest of the epoch if the membership of the job has changed.

        In an elastic job, a ``Checkpointer`` calls this after every step. A loop over `count` then
        restarts its loader.

        Args:
            members: Member numbers of the current ranks, which are stable throughout the job.
            own: Member number of this rank.
            trained: Members whose batches contributed to the completed step, or None while
                gradients are being accumulated. The batches of failed ranks return to the pool.
        """
        present, before = tuple(members), self._members
        if not before:
            if (present.index(own), len(present)) == (self._division.rank, self._division.size):
                self._members = self._numbers = present
                self._division = replace(self._division, waits=True)
                self._segment = self._assigned(self._segment, self._position.consumed)
            return  # else its samples are those of other ranks than the job's
        steps, unused = self._unconfirmed, set(before) - set(present) - set(trained or ())
        returned = NO_SAMPLES
        if unused:
            each = [step.of(unused, self._epoch_order(step.segment)) for step in steps]
            returned = np.concatenate([NO_SAMPLES, *each])
        if trained is not None:
            self._unconfirmed = []
        if present == before:
            return
        self._members, epoch_end = present, self._epoch_end
        self._set_ranks(present.index(own), present)
        ended = steps[-1].segment.epoch if steps else self.epoch
        if ended < self.epoch and self._division.shared(len(returned)):
            # That epoch goes on, also with the samples that were too few for all.
            left = np.concatenate([returned, self._segment.returned])
            self._begin(Segment(ended, 0, left, ALL_USED))
        else:
            if ended < self.epoch and self._division.remainder == "drop":
                returned = NO_SAMPLES
            self._begin(self._segment.after(self._position.consumed, returned))
            self._epoch_end = epoch_end
        self._redistributed = self._in_batch and self._epoch_end is None

    def _move(self, epoch: int, consumed: int) -> None:
        """Set the position; where no samples are left, to the begin of the next epoch."""
        self._uncounted = 0
        if consumed > 0 and not self._shared(consumed):
            self._position = Position(epoch, consumed)
            self._end_epoch(epoch)
        else:
            self._position = Position(epoch, consumed)

    def _end_epoch(self, epoch: int) -> None:
        """Begin the next epoch, unless that has happened."""
        if epoch == self.epoch:
            left = NO_SAMPLES
            if self._division.waits and self._division.remainder == "uneven":
                left = self._samples(self._segment)[self._position.consumed :]
            self._begin(Segment(epoch + 1, 0, left))

    def _begin(self, segment: Segment, consumed: int = 0) -> None:
        """Distribute other samples from here on; the caller may go on to skip ``consumed``."""
        self._epoch_end = None
        self._previous_segment, self._segment = self._segment, self._assigned(segment, consumed)
        self._position = Position(segment.epoch, 0)

    def _samples(self, segment: Segment) -> Indices:
        return segment.samples(self._epoch_order(segment))

    def _epoch_order(self, segment: Segment) -> Indices:
        if self._block_order is None:
            return self._order(segment.epoch)
        return self._block_order(segment.epoch, segment.assignments)

    def _assigned(self, segment: Segment, consumed: int = 0) -> Segment:
        """Return the segment with the samples that are left assigned to the present nodes."""
        if self._block_order is None:
            return segment
        return self._block_order.assigned(segment, consumed, self._numbers, self._division.per_step)

    def _shared(self, consumed: int = 0) -> int:
        """Return how many samples all ranks get of those that are left."""
        return self._division.shared(self._segment.count(self._order.length) - consumed)

    @property
    def _left(self) -> int:
        """The samples that are left, also of those that are for no rank."""
        return self._segment.count(self._order.length) - self._position.consumed

    def _set_ranks(self, rank: int, numbers: Sequence[int]) -> None:
        self._numbers, size = tuple(numbers), len(numbers)
        per_step = max(self.batch_size, size) if self._global_batch else self.batch_size * size
        self._division = replace(self._division, rank=rank, size=size, per_step=per_step)
        self._uncounted = 0

    @property
    def _whole_batches(self) -> int:
        """The samples of an epoch that fill batches on all ranks."""
        return self._order.length // self._division.per_step * self._division.per_step
