"""The state of a `ShardedSampler` in a checkpoint: its position, and the order of its samples."""

import logging
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.data.images import Indices
from hpc_dl.errors import OptionError

log = logging.getLogger("hpc_dl")
NO_SAMPLES = np.empty(0, np.int64)
#: As ``EpochSegment.rest``: the order of the epoch does not continue.
ALL_USED = 1 << 50


class Position(NamedTuple):
    """How far a training is: the same on all ranks, and valid for any number of them."""

    epoch: int
    consumed: int
    """Samples of the epoch's order that the ranks together were trained on."""


class Assignment(NamedTuple):
    """How the rest of an epoch is assigned to nodes; see ``Blocks``."""

    start: int
    """The place in the order of the epoch where it begins."""
    phase: int
    """The place of that sample in a period."""
    period: int
    """After so many samples the same ranks have their turns again."""
    nodes: tuple[int, ...]
    """That of each rank."""
    block: int
    window: int
    fixed: bool

    def continued(self, start: int) -> "Assignment":
        """Return the assignment to the same nodes that begins at a later place."""
        return self._replace(start=start, phase=(self.phase + start - self.start) % self.period)


class EpochSegment(NamedTuple):
    """Samples that are distributed from one point on: returned ones, then those of an epoch."""

    epoch: int
    start: int = 0
    """The first that is distributed."""
    returned: Indices = NO_SAMPLES
    """Those that lost ranks have left, or that were too few for all ranks."""
    rest: int = 0
    """Where the order of the epoch continues after them."""
    assignments: tuple[Assignment, ...] = ()
    """Those that have made that order, where the sampler has blocks."""

    def samples(self, order: Indices) -> Indices:
        """Return all of them; ``order`` is that of the epoch."""
        if not self.rest and not len(self.returned):
            return order
        return np.concatenate([self.returned, order[self.rest :]])

    def count(self, length: int) -> int:
        """Return how many they are, in an epoch of so many."""
        return len(self.returned) + max(0, length - self.rest)

    def position(self, consumed: int) -> Position:
        """Return the position in the order of the epoch, if it is beyond the returned samples."""
        rest = consumed if self.rest == ALL_USED else self.after(consumed).rest
        return Position(self.epoch, rest)

    def after(self, consumed: int, returned: Indices = NO_SAMPLES) -> "EpochSegment":
        """Return what is left after so many, and others before it."""
        rest = self.rest + max(0, consumed - len(self.returned))
        left = np.concatenate([returned, self.returned[consumed:]])
        return EpochSegment(self.epoch, 0, left, rest, self.assignments)


class CountedStep(NamedTuple):
    """The samples of a step that is not confirmed: ranks may be lost before it has used them."""

    segment: EpochSegment
    start: int
    samples: int
    members: tuple[int, ...]
    """The ranks that share them, by the numbers that they keep."""

    def of(self, members: Collection[int], order: Indices) -> Indices:
        """Return the samples of some ranks; ``order`` is that of the epoch."""
        every = self.segment.samples(order)[self.start : self.start + self.samples]
        ranks = [rank for rank, member in enumerate(self.members) if member in members]
        return np.concatenate([NO_SAMPLES, *(every[rank :: len(self.members)] for rank in ranks)])


class SamplerState(NamedTuple):
    """What is saved of a sampler, besides the options that determine the order."""

    position: Position
    segment: EpochSegment
    """What the position counts the samples of."""
    looped: bool
    """Steps are counted by a loop, which code may follow in each epoch."""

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
    """Parse what ``SamplerState.to_json`` returned, also in earlier versions.

    Args:
        state: the JSON.
        identity: ``Order.identity`` of this run.
        warn: log a warning if the number of samples has changed in the middle of an epoch.
        shards: ``BlockOrder.digest`` of this run; None: its sampler has no blocks.

    Raises:
        OptionError: the samples came in another order.
    """
    now, before = identity["samples"], state.get("samples")
    changed = {"samples"} if before != now else set()
    if changed and state.get("weights") and identity["weights"]:
        changed.add("weights")
    differing = [
        f"{name}={state.get(name)!r} (here {value!r})"
        for name, value in identity.items()
        if state.get(name) != value and name not in changed
    ]
    if differing:
        raise OptionError(
            f"the state is of a sampler with {', '.join(differing)}. Make this one alike; or, "
            "to begin an epoch in another order, call set_epoch() instead"
        )
    position = Position(int(state["epoch"]), int(state["consumed"]))
    if changed and position.consumed and warn:
        log.warning(
            "there are %s samples now, and were %s when this training was saved: in the rest "
            "of epoch %d some may come again and others not; from the next on each comes once",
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
            "the state is of a sampler with blocks, in the middle of an epoch: without them it is "
            "not known which samples are left. Use the sampler of the packed data set; or, to "
            "begin an epoch in another order, call set_epoch() instead"
        )
    if state["shards"] == shards:
        return tuple(Assignment(**{**a, "nodes": tuple(a["nodes"])}) for a in state["assignments"])
    if warn:
        log.warning(
            "the shards are others than when this training was saved: in the rest of epoch %d "
            "some samples may come again and others not; from the next on each comes once",
            int(state["epoch"]) + 1,
        )
    return ()
