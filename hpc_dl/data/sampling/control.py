"""The interface through which ``hvd.DataLoader`` drives a `ShardedSampler`."""

from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import replace
from itertools import accumulate
from typing import TypeVar

from hpc_dl.data.sampling.batch_split import Division
from hpc_dl.data.sampling.blocks import BlockOrder
from hpc_dl.data.sampling.order import Order, Remainder
from hpc_dl.data.sampling.sampler import Batches, ShardedSampler
from hpc_dl.data.sampling.state import EpochSegment, Position
from hpc_dl.errors import OptionError
from hpc_dl.training.shares import Share

T = TypeVar("T")

#: The attributes of a sampler that a loop over ``count`` replaces.
_LOOP_STATE = (
    "_position",
    "_segment",
    "_previous_segment",
    "_in_batch",
    "_epoch_end",
    "_all_have_batch",
    "_weight",
    "_shares",
    "_counted",
    "_uncounted",
    "_restored",
    "_looped",
    "_redistributed",
)


class SamplerControl:
    """The operations on a sampler that a loader needs, and that a script must not use.

    Args:
        sampler: The sampler, or its ``batches``.
    """

    def __init__(self, sampler: ShardedSampler | Batches):
        self.sampler = sampler._sampler if isinstance(sampler, Batches) else sampler

    @property
    def order(self) -> Order:
        """The samples of each epoch."""
        return self.sampler._order

    @property
    def division(self) -> Division:
        """The split of the global batches among the ranks."""
        return self.sampler._division

    @property
    def position(self) -> Position:
        """The position. Unlike ``sampler.epoch``, it is not noted as the script's question."""
        return self.sampler._position

    def places(self) -> Iterator[int]:
        """Return the place of each remaining global batch in its epoch, unless under a budget."""
        first = int(self.sampler._next_span().start)
        return map(int, accumulate(self.division.lengths(self.sampler._left), initial=first))

    @property
    def has_costs(self) -> bool:
        """Whether the batches are formed by the costs of their samples."""
        return self.sampler._costs is not None

    @property
    def share(self) -> Share:
        """This rank's share of the batch that `count` has just yielded."""
        sampler = self.sampler
        samples = sampler._step_samples
        split: object = samples if samples % sampler.size else None
        if self.has_costs or sampler._balance is not None:
            split = id(sampler)
        return Share(sampler._weight, split, has_fillers=samples < sampler.size)

    @property
    def checks_global_batch(self) -> bool:
        """Whether the loader has to refuse unequal shares that the sampler does not check."""
        sampler = self.sampler
        is_checked = self.has_costs or sampler._balance is not None
        return sampler._global_batch and sampler._checks_weight and not is_checked

    @property
    def has_batches_of_one_process(self) -> bool:
        """Whether the samples of each global batch are the same on any number of ranks."""
        return self.sampler._global_batch and self.sampler._block_order is None

    def note_weighted(self) -> None:
        """Record that the script accounts for the shares without ``sampler.weight``."""
        self.sampler._may_ignore_weight = False

    def count(self, batches: Iterable[T]) -> Generator[T]:
        """Run the loop of ``sampler.count``, without its message about a restored epoch."""
        return self.sampler._count(batches, explains=False)

    def set_remainder(self, remainder: Remainder | None, drop_last: bool) -> None:
        """Choose how epochs end. Unlike ``draws``, ``drop_last`` follows the world size."""
        if drop_last and self.division.has_budget:
            raise OptionError("drop_last=True does not apply to the batches of a budget; omit it")
        remainder = "drop" if drop_last else remainder
        fills = self.sampler._global_batch and remainder is None
        self.sampler._division = replace(
            self.division, remainder=remainder, drops_last=drop_last, fills=fills
        )
        self.sampler._set_spreading(True)
        self.sampler._has_loader = True

    def refuse_padding(self) -> None:
        """Raise ``OptionError`` if the default remainder would have to repeat samples."""
        self.sampler._refuse_padding()

    def set_seed(self, seed: int) -> None:
        """Adopt the seed of a state that is about to be loaded."""
        sampler = self.sampler
        identity = {**self.order.identity, "seed": seed}
        sampler._order = replace(self.order, seed=seed)
        vars(self.order)["identity"] = identity  # The weights may have been edited in place since.
        sampler._full_steps = None, 0
        if sampler._block_order is not None:
            sampler._block_order = BlockOrder(self.order, sampler._block_order.blocks)

    def resize(self, samples: int, draws: int) -> None:
        """Change the length of the epochs, for a sampler without weights, costs or blocks."""
        self.sampler._order = replace(self.order, samples=samples, length=draws)

    def follow_world(self, rank: int, size: int) -> None:
        """Shard over other ranks from here on, unless a ``Checkpointer`` sees to that."""
        sampler = self.sampler
        if not sampler._members and (self.division.rank, sampler.size) != (rank, size):
            sampler._set_ranks(rank, range(size))
            sampler._segment = sampler._assigned(sampler._segment, self.position.consumed)

    def restart(self, epoch: int) -> None:
        """Move to the start of an epoch, even from within it."""
        self.sampler._begin(EpochSegment(epoch))
        self.sampler._redistributed = False
        self.sampler._begin_balance()

    def end_epoch(self, epoch: int) -> None:
        """Start the epoch after ``epoch``, unless it has already started."""
        self.sampler._end_epoch(epoch)

    def bookmark(self) -> Callable[[], None]:
        """Return a function that returns to this position, even to the middle of a `count`."""
        sampler = self.sampler
        values = {name: getattr(sampler, name) for name in _LOOP_STATE}
        numbers = sampler._numbers
        unconfirmed = list(sampler._unconfirmed)
        reported = [] if sampler._skip_list is None else list(sampler._skip_list.counted)

        def go_back() -> None:
            has_counted = sampler._counted != values["_counted"]
            is_measured = has_counted and sampler._shares is values["_shares"]
            vars(sampler).update(values)
            sampler._unconfirmed = list(unconfirmed)
            if sampler._numbers != numbers:
                sampler._segment = sampler._assigned(sampler._segment, sampler._position.consumed)
            if sampler._skip_list is not None:
                sampler._skip_list.replace_counted(sampler._name, reported)
            if is_measured:  # The speeds include steps that are now undone.
                sampler._begin_balance()

        return go_back
