"""The plan of a training, which gives each rank its batches, and the facts about its outcome."""

import logging
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from hpc_dl import world
from hpc_dl.core.step_clock import timed
from hpc_dl.data import Batch, Blocks, Images, ShardedSampler, shard_indices
from hpc_dl.data.batches import read_batches, split_indices
from hpc_dl.data.images import Indices
from hpc_dl.data.sampling.batch_split import Balance, parse_balance
from hpc_dl.errors import OptionError, ReplicaDivergenceError
from hpc_dl.jobs.training import membership
from hpc_dl.observe import git_commit, versions

log = logging.getLogger("hpc_dl")
#: Reads batches with ``images`` and ``labels``; takes the arguments of `read_batches`.
Reader = Callable[[Images, Iterable[Indices], int, int], Iterator[Any]]


class Outcome(NamedTuple):
    """The result of a training."""

    test_loss: float | None
    """The mean over all test images; None: there were none."""
    test_accuracy: float | None
    bytes_sent: int
    """Bytes of gradients that this rank sent."""
    bytes_dense: int
    """Bytes that it would have sent without compression."""
    weights_digest: str
    """See `hpc_dl.observe.weights_digest`."""


@dataclass(eq=False)
class TrainingPlan:
    """The batches of one rank; all ranks have equally many, of equal sizes.

    Args:
        train: the images for training.
        test: others for a test after each epoch, or None.
        rank: this rank.
        size: the number of ranks.
        epochs: passes over ``train``.
        batch_size: images in a batch, on each rank; the last of an epoch may have fewer.
        seed: the number that the order of the images derives from.
        most_steps: end each epoch after so many batches; None: at its end.
        ahead: batches to prepare on another thread.
        smallest_batch: leave out the last batch of an epoch if it has fewer images: 2 where
            batches are normalised, as one image alone has no variance.
        shares_gradients: a step uses the batches of all ranks, so that the learning rate follows
            their number in an elastic job.
        counted: what the speed of the training is given in.
        keeps_batch: in an elastic job the ranks that there are share the images of a step that was
            planned, so that the learning rate stays; else each has ``batch_size``.
        parts: leave out the last samples if a batch could not be divided into so many equal parts.
        balance: how the ranks share a step; see ``ShardedSampler``.
        blocks: of ``train``, if it is packed: each node then reads its own shards.
        accumulate: the number of batches of ``batch_size`` in an optimizer step. They are yielded
            as one batch, which the training loop splits into `passes` micro-batches.
    """

    train: Images
    test: Images | None
    rank: int
    size: int
    epochs: int
    batch_size: int
    seed: int
    most_steps: int | None = None
    ahead: int = 0
    smallest_batch: int = 1
    shares_gradients: bool = True
    counted: str = "images"
    keeps_batch: bool = False
    parts: int = 1
    balance: str | None = None
    blocks: Blocks | None = None
    accumulate: int = 1

    def __post_init__(self) -> None:
        if len(self.train) < self.size:
            raise OptionError(
                f"{len(self.train)} images cannot be shared by {self.size} ranks; use fewer "
                "ranks, or more images"
            )
        self.planned_size = membership.planned_size(self.size)
        """The number of ranks for which steps and learning rates are planned. In an elastic job it
        is the same on all ranks, also on those that join later."""
        self.planned_steps = -(-(self._draws // self.planned_size) // self.step_size)
        """The number of batches in an epoch on so many ranks."""
        self.whole = self.epochs * self.planned_steps
        """Steps of the whole training, as it was planned."""
        self.rate_factor = 1.0
        """The learning rate for the present ranks, divided by that for the planned ones."""
        self.members: tuple[int, ...] = ()
        """The ranks of an elastic job, by numbers that they keep."""

    @property
    def step_size(self) -> int:
        """The number of samples in a full optimizer step on each rank."""
        return self.batch_size * self.accumulate

    @property
    def has_static_shapes(self) -> bool:
        """Whether the batch size changes only at the end of an epoch."""
        return self.balance is None and not self.keeps_batch

    def passes(self, samples: int) -> int:
        """Return the number of micro-batches in the step that the sampler has just counted.

        It is ``accumulate``, unless the last batch of an epoch is too small for that. All ranks get
        the same number, because forward and backward passes may contain collectives.

        Args:
            samples: the size of this rank's batch.
        """
        mean = round(samples * self.size / self.sampler.weight) // self.size
        return max(1, min(self.accumulate, mean // self.smallest_batch))

    @cached_property
    def _draws(self) -> int:
        """The images of an epoch, over all ranks."""
        draws, size = len(self.train), self.planned_size
        if self.most_steps is not None:
            draws = min(draws, self.most_steps * self.step_size * size)
        own = draws // size
        if self.parts > 1:
            own -= own % (self.parts * self.accumulate)
            draws = own * size
        last = own % self.step_size
        if own > self.step_size and 0 < last < self.smallest_batch:
            return (own - last) * size
        return draws

    @cached_property
    def sampler(self) -> ShardedSampler:
        """The position of the training, from which loops begin, and in which they count steps."""
        return ShardedSampler(
            len(self.train),
            self.rank,
            self.size,
            self.step_size * (self.planned_size if self.keeps_batch else 1),
            seed=self.seed,
            remainder="drop",
            draws=self._draws,
            global_batch=self.keeps_batch,
            balance=self._balance,
            blocks=self._blocks,
        )

    @property
    def _blocks(self) -> Blocks | None:
        if self.blocks is None or self._balance is None:
            return self.blocks
        if self.rank == 0 and any(self.blocks.nodes_of(range(self.size))):
            log.warning("with --balance all nodes read all shards, a sample at a time")
        # As if on one node: without blocks it could not resume an epoch that has begun with them.
        return replace(self.blocks, nodes=lambda member: 0)

    @property
    def _balance(self) -> Balance | None:
        balance = parse_balance(self.balance)
        if balance is not None and self.parts > 1:
            raise OptionError(
                f"balance={balance} does not go with a pipeline, whose ranks share each batch in "
                "equal parts; leave one of them out"
            )
        least = self.smallest_batch * self.accumulate
        return balance and replace(balance, smallest=max(balance.smallest, least))

    @property
    def steps(self) -> int:
        """The number of batches that each rank has in a whole epoch."""
        return self.sampler.steps

    @property
    def done(self) -> int:
        """How many steps of all epochs are complete."""
        return self.sampler.epoch * self.steps + self.sampler.step

    @property
    def scheduled(self) -> int:
        """Complete steps, scaled to those in ``whole``, as fewer ranks take more steps."""
        return self.done * self.whole // (self.epochs * self.steps)

    def reshard(self, rank: int, size: int, lost: Mapping[int, int]) -> None:
        """Continue with fewer ranks; see ``ShardedSampler.reshard``."""
        self.sampler.reshard(rank, size, lost)
        self.rank, self.size = rank, size

    share_anew = reshard  # its name in the first release

    def follow_members(
        self, members: Sequence[int], own: int, trained: Collection[int] | None = None
    ) -> None:
        """Continue with other ranks; see ``ShardedSampler.follow_members``."""
        self.sampler.follow_members(members, own, trained)
        self.members = tuple(members)
        self.rank, self.size = members.index(own), len(members)
        if self.shares_gradients and not self.keeps_batch:
            self.rate_factor = self.size / self.planned_size

    def training_batches(self, epoch: int, read: Reader = read_batches) -> Iterator[Any]:
        """Yield this rank's batches of an epoch (from 0), without those that are done."""
        return read(self.train, self.sampler.batches.of(epoch), epoch, self.ahead)

    def counted_batches(self, read: Reader = read_batches) -> Iterator[Any]:
        """Yield the batches that are left of the epoch, and count each as trained on."""
        for batch in self.sampler.count(_RestOfEpoch(self, read)):
            # Ranks that were lost or have joined may have left such a last one, to all alike.
            if membership.communicator() is None or len(batch.labels) >= self.smallest_batch:
                yield batch

    def all_training_batches(self) -> Iterator[Batch]:
        """Yield this rank's batches of all epochs that are left, one after the other."""
        for epoch in range(self.sampler.epoch, self.epochs):
            yield from timed(self.training_batches(epoch))

    def test_batches(self, read: Reader = read_batches) -> Iterator[Any]:
        """Yield this rank's part of the test images; over all ranks each comes exactly once."""
        if self.test is None:
            return iter(())
        count, (rank, size) = len(self.test), membership.present(self.rank, self.size)
        if self.blocks is None:
            own = shard_indices(count, rank, size, shuffle=False)
        else:  # consecutive ones, which lie in few shards
            own = np.arange(count * rank // size, count * (rank + 1) // size)
        own = own[: len(own) // self.parts * self.parts]
        return read(self.test, split_indices(own, self.batch_size), 0, self.ahead)

    def test_all(self, test: Callable[[Iterator[Any]], Any], read: Reader = read_batches) -> Any:
        """Sum over all ranks what each finds on its part of the test images.

        Args:
            test: returns sums over its batches, the number of images last, and adds up those of all
                ranks. It is called again if a rank is lost meanwhile.
            read: reads the batches.
        """
        while True:
            sums = test(self.test_batches(read))
            if membership.communicator() is None or sums[-1] == len(self.test or ()):
                return sums


class _RestOfEpoch:
    """This rank's batches that are left of the present epoch, whenever it is iterated."""

    def __init__(self, plan: TrainingPlan, read: Reader):
        self._plan, self._read = plan, read

    def __iter__(self) -> Iterator[Any]:
        return self._plan.training_batches(self._plan.sampler.epoch, self._read)


def facts(
    job: str, options: Mapping[str, Any], outcome: Outcome, script: str | os.PathLike[str]
) -> dict[str, Any]:
    """Return the content of summary.json; all ranks call this at the end of a run.

    Args:
        job: the name of the job.
        options: those of the run; ``comm`` is replaced by the communicator that was used.
        outcome: its result.
        script: the file of the job, whose git commit rank 0 finds.

    Raises:
        ReplicaDivergenceError: the ranks end with different weights.
    """
    digests = world.allgather_object(outcome.weights_digest)
    if len(set(digests)) > 1:
        listed = ", ".join(f"rank {rank}: {digest[:16]}" for rank, digest in enumerate(digests))
        raise ReplicaDivergenceError(
            f"the ranks end with different weights ({listed}), so what they learned is not one "
            "model. Check that the optimizer is wrapped and that the weights were broadcast"
        )
    return {
        "job": job,
        **outcome._asdict(),
        "world_size": world.size(),
        **options,
        "comm": world.current().comm.name,
        "versions": versions(),
        # In an elastic job each rank may have to write this in the end.
        "git_commit": git_commit(script)
        if world.rank() == 0 or membership.communicator()
        else None,
    }
