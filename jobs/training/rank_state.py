"""What each rank counts during training; checkpoints save it for each rank.

The exception is `StepStatistics`, which is written to the metrics after each epoch.
"""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data import ShardedSampler

log = logging.getLogger("hpc_dl")
Array = NDArray[np.float64]


class SamplerPositions:
    """The positions of the ranks' samplers, which differ where ranks do not wait for each other.

    On as many ranks each continues with the batches that it had left. On another number all
    continue from the lowest position: samples that other ranks have seen since come again.
    """

    def __init__(
        self, sampler: ShardedSampler, follow_members: Callable[..., object] | None = None
    ):
        """Save the position of a sampler.

        Args:
            follow_members: is called instead of the sampler's where ranks may be lost and join.
        """
        self._sampler = sampler
        self._follow_members = follow_members or sampler.follow_members

    def follow_members(
        self, members: Sequence[int], own: int, trained: Collection[int] | None = None
    ) -> None:
        """See ``ShardedSampler``."""
        self._follow_members(members, own, trained)

    def state(self) -> None:
        """Return nothing: each rank has a position of its own."""

    def load(self, state: Any) -> None:
        """Load the position from checkpoints of earlier versions, where the ranks shared it."""
        if state:
            self._resume(state)

    def rank_state(self) -> dict[str, Any]:
        return self._sampler.state_dict()

    def load_rank_states(self, states: Sequence[Mapping[str, Any]], rank: int, size: int) -> None:
        places = [(int(state["epoch"]), int(state["consumed"])) for state in states]
        if rank == 0 and len(set(places)) > 1:
            log.warning(
                "the ranks that saved were at different batches, and are %d now: some samples of "
                "the epoch come again",
                size,
            )
        if places:
            self._resume(states[places.index(min(places))])

    def _resume(self, state: Mapping[str, Any]) -> None:
        # After an epoch's last step the jobs record the epoch if `Run` has not done so yet.
        self._sampler.load_state_dict(state)
        if self._sampler.step == self._sampler.steps:
            self._sampler.set_epoch(self._sampler.epoch + 1)


class StepStatistics:
    """Sums the receipts of an epoch's steps, if the strategy of the optimizer gives them."""

    def __init__(self, optimizer: Any):
        self._optimizer = optimizer
        self._steps = self._accepted = self._staleness = 0

    def step(self) -> None:
        """Add the receipt of a step."""
        receipt = self._optimizer.receipt()
        if receipt is not None:
            self._steps += 1
            self._accepted += receipt.accepted
            self._staleness += receipt.staleness

    def current(self) -> dict[str, Any]:
        """Return the seconds waited so far, and the staleness of the last gradient."""
        receipt = self._optimizer.receipt()
        waited = {"wait_seconds": self._optimizer.traffic().wait_seconds}
        return waited if receipt is None else {**waited, "staleness": receipt.staleness}

    def end_epoch(self) -> dict[str, Any]:
        """Return the metrics of an epoch, and begin the next one.

        Seconds waited, bytes sent and the version of the model count from the start of the run; the
        part of accepted steps and the mean staleness are those of the epoch.
        """
        traffic, receipt = self._optimizer.traffic(), self._optimizer.receipt()
        found = {"wait_seconds": traffic.wait_seconds, "bytes_sent": traffic.bytes_sent}
        if receipt is not None and self._steps:
            found["version"] = receipt.version
            found["accepted"] = self._accepted / self._steps
            found["staleness"] = self._staleness / self._steps
        self._steps = self._accepted = self._staleness = 0
        return found


class RankSums:
    """Sums of this rank in a checkpoint; only their total over all ranks has a meaning."""

    def __init__(self, read: Callable[[], Array], write: Callable[[Array], object]):
        self._read, self._write = read, write

    def state(self) -> None:
        """Return nothing: each rank has sums of its own."""

    def load(self, state: Any) -> None:
        """Do nothing."""

    def rank_state(self) -> Array:
        return self._read()

    def load_rank_states(self, states: Sequence[Array], rank: int, size: int) -> None:
        """Load the sums of every ``size``-th rank, so that each is counted once."""
        zeros = np.zeros_like(states[0])
        self._write(sum(states[rank::size], zeros))


class SentBytes(RankSums):
    """The bytes that an optimizer has sent since the run began, also before it was resumed."""

    def __init__(self, optimizer: Any):
        self._optimizer, self._before = optimizer, np.zeros(2)
        super().__init__(self._total, self._resume_from)

    @property
    def bytes_sent(self) -> int:
        """Bytes of gradients that this rank sent."""
        return int(self._total()[0])

    @property
    def bytes_dense(self) -> int:
        """Bytes that it would have sent without compression."""
        return int(self._total()[1])

    def _total(self) -> Array:
        traffic = self._optimizer.traffic()
        total: Array = self._before + np.array([traffic.bytes_sent, traffic.bytes_dense])
        return total

    def _resume_from(self, sent: Array) -> None:
        self._before = sent
