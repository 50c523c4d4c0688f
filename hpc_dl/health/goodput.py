"""Goodput: divide the node-hours of a run, over all its restarts, by what they were spent on.

Each allocation is cut into periods at every event, such as a first step, a size change or a hang.
A period's node-seconds are then divided like the time of the ranks that kept a ledger in it, so the
categories always add up to the whole.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from hpc_dl.core.averages import mean
from hpc_dl.health.ledger import Ledger, LedgerInterval

TRAINING = "training"
START_UP = "start-up"
DATA = "data loading"
WAITING = "waiting"
CHECKPOINTS = "checkpoints"
REPEATED = "repeated steps"
HANGS = "hangs"
CATEGORIES = (TRAINING, START_UP, DATA, WAITING, CHECKPOINTS, REPEATED, HANGS)
#: An elastic job that regains a rank within this many seconds was starting a replacement.
REPLACEMENT_SECONDS = 600.0

#: The Unix times at which a period begins and ends.
Period = tuple[float, float]


class AllocatedPeriod(NamedTuple):
    """A period in which a run held nodes: one start of a Slurm job, or one ``hpc-dl launch``."""

    begin: float
    end: float
    nodes: int
    reserved: bool = True
    """Whether the nodes remain allocated when they run no rank, as under Slurm."""


class Goodput(NamedTuple):
    """The node-hours of a run, and its speed while it was neither starting nor hung."""

    node_hours: float
    categories: dict[str, float]
    """The node-hours in each of the `CATEGORIES`; empty if no training step was seen."""
    steps_per_second: float | None = None
    samples_per_second: float | None = None
    mfu: float | None = None
    """The model FLOPs utilization, from 0 to 1."""
    notes: Sequence[str] = ()
    """What could not be measured."""

    @property
    def fractions(self) -> dict[str, float]:
        """Each category's part of the whole. That of training is the goodput."""
        return {name: hours / self.node_hours for name, hours in self.categories.items()}


def divide(
    allocations: Sequence[AllocatedPeriod], ledgers: Sequence[Ledger], hangs: Sequence[Period] = ()
) -> Goodput:
    """Divide the allocations of a run among the `CATEGORIES`.

    Args:
        allocations: They must not overlap.
        ledgers: The ledgers of all starts, oldest first.
        hangs: The periods without progress.
    """
    trained = [ledger for ledger in ledgers if ledger.first_step is not None and ledger.intervals]
    lost, notes = find_lost_work(trained)
    unadmitted = [(x.began, x.time) for x in ledgers if x.elastic and x.first_step is None]
    seconds = dict.fromkeys(CATEGORIES, 0.0)
    stepping = steps = samples = flops = capacity = 0.0
    for allocation in allocations:
        own = [x for x in trained if allocation.begin <= _span(x)[0] <= allocation.end]
        sizes = _merge_sizes(own)
        periods = (*hangs, *lost, *unadmitted, *map(_span, own))
        events = {at for period in periods for at in period}
        events |= {at + shift for at, _ in sizes for shift in (0, -REPLACEMENT_SECONDS)}
        inside = sorted(at for at in events if allocation.begin < at < allocation.end)
        for begin, end in pairwise([allocation.begin, *inside, allocation.end]):
            middle, length = (begin + end) / 2, end - begin
            ranks = [ledger for ledger in own if _contains([_span(ledger)], middle)]
            if not ranks or length <= 0:
                seconds[HANGS if _contains(hangs, middle) else START_UP] += (
                    length * allocation.nodes
                )
                continue
            new = sum(_contains([period], middle) for period in unadmitted)
            size, busy, starting, idle = _count_nodes(allocation, ranks[0], sizes, middle, new)
            seconds[START_UP] += length * starting
            seconds[WAITING] += length * idle
            if _contains(hangs, middle):
                seconds[HANGS] += length * busy
                continue
            totals = [ledger.between(begin, end) for ledger in ranks]
            is_lost = _contains(lost, middle)
            for name, part in _divide_period(totals, length, ranks[0].waits != "measured"):
                seconds[REPEATED if is_lost and name != CHECKPOINTS else name] += part * busy
            stepping += length
            steps += mean(total.steps for total in totals)
            samples += size * mean(total.samples for total in totals)
            for ledger, total in zip(ranks, totals, strict=True):
                if ledger.peak_flops and any(interval.flops for interval in ledger.intervals):
                    flops += total.flops * size / len(ranks)
                    capacity += ledger.peak_flops * length * size / len(ranks)
    hours = sum(seconds.values()) / 3600
    if not trained or not hours:
        note = "No optimizer steps have been seen, so the time is not divided."
        return Goodput(hours, {}, notes=[note])
    intervals = [interval for ledger in trained for interval in ledger.intervals]
    # Scale the mean of the steps whose samples are known.
    counted = sum(interval.steps for interval in intervals if interval.samples)
    samples *= sum(interval.steps for interval in intervals) / (counted or 1)
    return Goodput(
        hours,
        {name: value / 3600 for name, value in seconds.items()},
        steps / stepping if steps else None,
        samples / stepping if samples else None,
        flops / capacity if capacity else None,
        [*notes, *_describe_limits(trained)],
    )


def _span(ledger: Ledger) -> Period:
    """Return the period that the intervals of a ledger cover."""
    return ledger.first_step or 0.0, ledger.intervals[-1].end


def _contains(periods: Iterable[Period], at: float) -> bool:
    return any(begin <= at < end for begin, end in periods)


def _merge_sizes(ledgers: Iterable[Ledger]) -> list[tuple[float, int]]:
    """Return each change of the world size once, at the time when a rank first saw it."""
    sizes: list[tuple[float, int]] = []
    for at, size in sorted(change for ledger in ledgers for change in ledger.sizes):
        if not sizes or size != sizes[-1][1]:
            sizes.append((at, size))
    return sizes


def _count_nodes(
    allocation: AllocatedPeriod,
    ledger: Ledger,
    sizes: Sequence[tuple[float, int]],
    now: float,
    new: int,
) -> tuple[int, float, float, float]:
    """Return the world size, and the nodes that train, start a replacement and are idle.

    Each rank accounts for an equal part of its node.

    Args:
        new: The number of new ranks that are running, but were never admitted.
    """
    earlier = [size for at, size in sizes if at <= now] or [sizes[0][1] if sizes else 1]
    size = regained = earlier[-1]
    if ledger.elastic:
        soon = [size for at, size in sizes if now < at <= now + REPLACEMENT_SECONDS]
        initial = round(ledger.nodes * ledger.ranks_per_node)
        # Ranks beyond the former size are growth, or spares.
        regained = max(min(max(earlier), size + new), min(max(*earlier, initial), max([0, *soon])))
        # An elastic job may have grown beyond its allocation.
        needed = math.ceil(regained / ledger.ranks_per_node - 1e-9)
        held = max(needed, allocation.nodes if allocation.reserved else 0)
    else:
        held = allocation.nodes
    busy = min(held, size / ledger.ranks_per_node)
    starting = (regained - size) / ledger.ranks_per_node
    return size, busy, starting, max(0.0, held - busy - starting)


def _divide_period(
    ranks: Sequence[LedgerInterval], length: float, infers_waiting: bool
) -> Iterator[tuple[str, float]]:
    """Yield each category's part of the mean rank's seconds, possibly in several pieces.

    Synchronous ranks advance together. While one saves, the others therefore lose that time, too.
    They wait while one loads longer, and for as long as their reduction exceeds the shortest one.
    """
    saving = max(rank.checkpoint for rank in ranks)
    loading = max(rank.data for rank in ranks)
    shortest = min(rank.reduction + rank.waiting for rank in ranks)
    for rank in ranks:
        waiting = max(rank.waiting, rank.reduction + rank.waiting - shortest)
        for_saves = saving - rank.checkpoint
        if infers_waiting:
            waiting = max(waiting, loading - rank.data)
        else:  # The wait for a rank that saves has been measured, as waiting.
            for_saves = min(for_saves, waiting)
            waiting -= for_saves
        rest = length
        parts = {DATA: rank.data, CHECKPOINTS: rank.checkpoint + for_saves, WAITING: waiting}
        for name, part in parts.items():
            yield name, min(part, rest) / len(ranks)
            rest -= min(part, rest)
        yield TRAINING, rest / len(ranks)


def find_lost_work(ledgers: Sequence[Ledger]) -> tuple[list[Period], list[str]]:
    """Return the periods whose steps a restart or a rollback has discarded, and notes on them.

    A ``Checkpointer`` reports the step to which it returns. Another script returns to the time at
    which the newest file that it loads was written, or else starts over.
    """
    saves = sorted(save for ledger in ledgers for save in ledger.saves)
    lost = []
    notes = []
    for ledger in ledgers:
        for at, step in ledger.restores:
            if at > (ledger.last_step or 0.0):  # It loaded a checkpoint only to evaluate it.
                continue
            same = [saved for saved, other in saves if saved <= at and other == step]
            later = [saved for saved, other in saves if saved <= at and other > step]
            lost += [(saved, at) for saved in same[-1:] or later[:1]]
    first = min((_span(ledger)[0] for ledger in ledgers), default=0.0)
    starts = [ledger for ledger in ledgers if ledger.rank == 0]
    for number, ledger in enumerate(starts[1:], 2):
        if any(at <= _span(ledger)[0] for at, _ in ledger.restores):
            continue
        lost.append((ledger.loaded or first, ledger.began))
        if (ledger.loaded or 0.0) < first:
            notes = [
                f"Start {number} loaded no checkpoint of this run in a known way, so all earlier "
                "steps count as repeated."
            ]
    return [(begin, end) for begin, end in lost if begin < end], notes


def _describe_limits(ledgers: Sequence[Ledger]) -> Iterator[str]:
    """Yield a sentence for each figure that could not be measured."""
    intervals = [interval for ledger in ledgers for interval in ledger.intervals]
    if not any(interval.data for interval in intervals):
        yield (
            "Data loading was not measured. If the script has its own training loop, wrap the "
            "loader in hpc_dl.tracing.timed()."
        )
    if not any(interval.checkpoint for interval in intervals):
        yield "No checkpoint was seen being saved."
    waits = {ledger.waits for ledger in ledgers}
    if max(size for ledger in ledgers for _, size in [*ledger.sizes, (0.0, 1)]) > 1:
        if "sampled" in waits:
            yield "Waiting is estimated from the steps that DDP has timed."
        elif "measured" not in waits:
            yield "Waiting covers only uneven data loading; other waiting counts as training."
    if not any(interval.flops for interval in intervals):
        if any(ledger.peak_flops for ledger in ledgers):
            yield "For MFU, set HPC_DL_FLOPS_PER_STEP or call hpc_dl.tracing.set_flops()."
    elif not any(ledger.peak_flops for ledger in ledgers):
        yield "The device's peak is unknown: for MFU, set HPC_DL_PEAK_TFLOPS."
