"""The state of a `ShardedSampler` in a checkpoint: its position, and the order of its samples."""

import logging
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.data.images import Indices
from hpc_dl.data.sampling.batch_split import Division
from hpc_dl.data.sampling.costs import Dealer, run_of
from hpc_dl.data.sampling.order import Samples
from hpc_dl.errors import OptionError

log = logging.getLogger("hpc_dl")
NO_SAMPLES = np.empty(0, np.int64)
#: As ``EpochSegment.rest``: the order of the epoch does not continue.
ALL_USED = 1 << 50


class Position(NamedTuple):
    """The progress of a training run, equal on all ranks and independent of the world size."""

    epoch: int
    consumed: int
    """The number of samples of the epoch that all ranks together have consumed."""


class Assignment(NamedTuple):
    """How the rest of an epoch is assigned to nodes; see ``Blocks``."""

    start: int
    """The position in the epoch order at which it takes effect."""
    phase: int
    """The place of that sample in a period."""
    period: int
    """The number of samples after which the pattern of ranks repeats."""
    nodes: tuple[int, ...]
    """The node of each rank."""
    block: int
    window: int
    fixed: bool

    def continued(self, start: int) -> "Assignment":
        """Return the assignment to the same nodes that begins at a later place."""
        return self._replace(start=start, phase=(self.phase + start - self.start) % self.period)


class EpochSegment(NamedTuple):
    """The samples that remain to be distributed: returned ones, then the rest of an epoch."""

    epoch: int
    start: int = 0
    """The index of the first sample to distribute."""
    returned: Indices = NO_SAMPLES
    """Samples that failed ranks had left, or that were too few for all ranks."""
    rest: int = 0
    """Where the order of the epoch continues after them."""
    assignments: tuple[Assignment, ...] = ()
    """With ``blocks``, the assignments that produced the epoch order."""

    def samples(self, order: Indices) -> Indices:
        """Return the segment's samples, given the epoch order."""
        if not self.rest and not len(self.returned):
            return order
        return np.concatenate([self.returned, order[self.rest :]])

    def count(self, length: int) -> int:
        """Return the number of samples, given the epoch's ``length``."""
        return len(self.returned) + max(0, length - self.rest)

    def position(self, consumed: int) -> Position:
        """Return the position in the order of the epoch, if it is beyond the returned samples."""
        rest = consumed if self.rest == ALL_USED else self.after(consumed).rest
        return Position(self.epoch, rest)

    def after(self, consumed: int, returned: Indices = NO_SAMPLES) -> "EpochSegment":
        """Return the remainder after ``consumed`` samples, with ``returned`` prepended."""
        rest = self.rest + max(0, consumed - len(self.returned))
        left = np.concatenate([returned, self.returned[consumed:]])
        return EpochSegment(self.epoch, 0, left, rest, self.assignments)


class CountedStep(NamedTuple):
    """A step that is counted but not confirmed, because a rank may still fail during it."""

    segment: EpochSegment
    start: int
    samples: int
    members: tuple[int, ...]
    """The member numbers of the ranks in the step."""
    split: Division | Dealer
    """What has divided the samples among these ranks."""

    def of(self, members: Collection[int], order: Samples) -> Indices:
        """Return the samples of some members, given those of the segment."""
        every = order[self.start : self.start + self.samples]
        ranks = [rank for rank, member in enumerate(self.members) if member in members]
        owners = self.split.ranks(run_of(order, self.start, self.samples))
        return every[np.isin(owners[: len(every)], ranks)]  # Padding does not return.


class SamplerState(NamedTuple):
    """The saved state of a sampler, apart from the options that determine the order."""

    position: Position
    segment: EpochSegment
    """The segment to which the position refers."""
    looped: bool
    """Whether steps are counted by ``count``, whose loop may be followed by per-epoch code."""

    def to_json(self, identity: Mapping[str, object], shards: str | None = None) -> dict[str, Any]:
        """Return the state as JSON, with ``Order.identity`` and ``BlockOrder.digest``."""
        state = {**self.position._asdict(), **identity, "looped": self.looped}
        if self.segment.rest == ALL_USED:
            return {**state, "returned": self.segment.returned.tolist()}
        left = self.segment.after(self.position.consumed)
        used = [a for a in left.assignments if a.start < left.rest]
        if used:
            state["shards"] = shards
            state["assignments"] = [{**a._asdict(), "nodes": list(a.nodes)} for a in used]
        if len(left.returned):
            return {**state, "consumed": 0, "returned": left.returned.tolist(), "rest": left.rest}
        return {**state, **self.segment.position(self.position.consumed)._asdict()}


def parse_state(
    state: Mapping[str, Any], identity: Mapping[str, object], warn: bool, shards: str | None = None
) -> SamplerState:
    """Parse the result of `SamplerState.to_json`, including that of earlier releases.

    Args:
        identity: This run's ``Order.identity``, with the digest of its ``costs`` if it has any.
        warn: Log a warning if the dataset size has changed mid-epoch.
        shards: This run's ``BlockOrder.digest``, or None without ``blocks``.

    Raises:
        OptionError: The saved run used a different sample order, or different costs.
    """
    now, before = identity["samples"], state.get("samples")
    changed = {"samples"} if before != now else set()
    if changed and state.get("weights") and identity["weights"]:
        changed.add("weights")
    differing = [
        f"{name}={state.get(name)!r} (here {value!r})"
        for name, value in identity.items()
        if state.get(name) != value and name not in changed and name != "costs"
    ]
    if differing:
        raise OptionError(
            f"the state was saved by a sampler with {', '.join(differing)}. Use the same options, "
            "or call set_epoch() instead to start an epoch in a new order"
        )
    # The order does not depend on the costs, so a run may begin or cease to use them.
    costs, saved = identity.get("costs"), state.get("costs")
    if costs and saved and costs != saved and not changed:
        raise OptionError(
            f"the state was saved by a sampler with other costs (digest {saved}, here {costs}), so "
            "the samples may not be the same. Use the same data and costs, or call set_epoch() "
            "instead to start an epoch anew"
        )
    position = Position(int(state["epoch"]), int(state["consumed"]))
    if changed and position.consumed and warn:
        log.warning(
            "the dataset has %s samples, but had %s when the checkpoint was saved; the rest of "
            "epoch %d may repeat or skip some samples, and later epochs use each once",
            now,
            before,
            position.epoch + 1,
        )
    segment = EpochSegment(position.epoch)
    if "returned" in state:
        returned = np.array([i for i in state["returned"] if i < now], np.int64)
        segment = EpochSegment(position.epoch, 0, returned, int(state.get("rest", ALL_USED)))
    if "assignments" in state:
        assignments = _parse_assignments(
            state, shards, warn and not (changed and position.consumed)
        )
        segment = segment._replace(assignments=assignments)
    return SamplerState(position, segment, bool(state.get("looped")))


def _parse_assignments(
    state: Mapping[str, Any], shards: str | None, warn: bool
) -> tuple[Assignment, ...]:
    if shards is None:
        raise OptionError(
            "the state was saved mid-epoch by a sampler with blocks, which are needed to "
            "determine the remaining samples. Use the packed dataset's sampler, or call "
            "set_epoch() instead to start an epoch in a new order"
        )
    if state["shards"] == shards:
        return tuple(Assignment(**{**a, "nodes": tuple(a["nodes"])}) for a in state["assignments"])
    if warn:
        log.warning(
            "the dataset's shards have changed since the checkpoint was saved; the rest of epoch "
            "%d may repeat or skip some samples, and later epochs use each once",
            int(state["epoch"]) + 1,
        )
    return ()
