"""Per-rank counters of a training loop, which checkpoints save separately for each rank.

The exception is `StepStatistics`, which is written to the metrics after each epoch.
"""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data import ShardedSampler
from hpc_dl.training.skip_list import SkipList

log = logging.getLogger("hpc_dl")
Array = NDArray[np.float64]


class SamplerPositions:
    """Checkpoints each rank's sampler position, which differs under asynchronous strategies.

    At the same world size, each rank resumes from its own position. At a different one, all resume
    from the lowest position, so some samples are repeated.
    """

    def __init__(
        self, sampler: ShardedSampler, follow_members: Callable[..., object] | None = None
    ):
        """Track a sampler's position.

        Args:
            follow_members: Replaces the sampler's method of this name in an elastic job.
        """
        self._sampler = sampler
        self._follow_members = follow_members or sampler.follow_members

    def follow_members(
        self, members: Sequence[int], own: int, trained: Collection[int] | None = None
    ) -> None:
        """Adapt to a membership change; see ``ShardedSampler.follow_members``."""
        self._follow_members(members, own, trained)

    def use_skip_list(self, skip_list: SkipList, name: str) -> None:
        """Make the sampler drop the batches that a rollback has blamed."""
        self._sampler.use_skip_list(skip_list, name)

    def state(self) -> None:
        """Return None, because the position is per-rank state."""

    def load(self, state: Any) -> None:
        """Load the position from an older checkpoint, in which all ranks shared it."""
        if state:
            self._resume(state)

    def rank_state(self) -> dict[str, Any]:
        return self._sampler.state_dict()

    def load_rank_states(self, states: Sequence[Mapping[str, Any]], rank: int, size: int) -> None:
        places = [(int(state["epoch"]), int(state["consumed"])) for state in states]
        if rank == 0 and len(set(places)) > 1:
            log.warning(
                "the checkpoint's ranks were at different batches, and the world size is now %d; "
                "some samples of this epoch will be repeated",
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
    """Aggregates the step receipts of an epoch, if the optimizer's strategy provides them."""

    def __init__(self, optimizer: Any):
        self._optimizer = optimizer
        self._steps = self._accepted = self._staleness = 0

    def step(self) -> None:
        """Add the receipt of the last step."""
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
        """Return the epoch's metrics, and reset for the next one.

        The wait time, bytes sent and model version are cumulative over the run. The fraction of
        accepted steps and the mean staleness cover only this epoch.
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
    """Checkpoints per-rank partial sums, of which only the total over all ranks is meaningful."""

    #: A rehearsal skips the sums, which Keras' running means round differently after a resume.
    _not_compared = ".*"

    def __init__(self, read: Callable[[], Array], write: Callable[[Array], object]):
        self._read, self._write = read, write

    def state(self) -> None:
        """Return None, because the sums are per-rank state."""

    def load(self, state: Any) -> None:
        """Ignore the replicated state, which is empty."""

    def rank_state(self) -> Array:
        return self._read()

    def load_rank_states(self, states: Sequence[Array], rank: int, size: int) -> None:
        """Load the sums of every ``size``-th rank, so that each is counted once."""
        zeros = np.zeros_like(states[0])
        self._write(sum(states[rank::size], zeros))


class SentBytes(RankSums):
    """Counts the bytes that an optimizer has sent during a run, across restarts."""

    def __init__(self, optimizer: Any):
        self._optimizer, self._before = optimizer, np.zeros(2)
        super().__init__(self._total, self._resume_from)

    @property
    def bytes_sent(self) -> int:
        """The gradient bytes that this rank has sent."""
        return int(self._total()[0])

    @property
    def bytes_dense(self) -> int:
        """The bytes that this rank would have sent without compression."""
        return int(self._total()[1])

    def _total(self) -> Array:
        traffic = self._optimizer.traffic()
        total: Array = self._before + np.array([traffic.bytes_sent, traffic.bytes_dense])
        return total

    def _resume_from(self, sent: Array) -> None:
        self._before = sent
