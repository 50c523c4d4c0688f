"""Compare the layouts of a model, and find the fewest ranks on which one fits."""

from typing import NamedTuple

from hpc_dl.cli.planning.layout import Layout, MemoryUse, layouts, memory_use
from hpc_dl.cli.planning.step import PredictReduction, Scenario, predict_step
from hpc_dl.sync.auto.cost import Prediction, best

#: The search for enough ranks ends here.
MOST_RANKS = 4096


class Candidate(NamedTuple):
    """A layout of a model, and what it needs."""

    ranks: int
    layout: Layout
    memory: MemoryUse
    """Of a rank."""
    fits: bool
    step: Prediction


class Comparison(NamedTuple):
    """The layouts of a model on some ranks, and which to take."""

    ranks: int
    memory: float
    """Bytes that a rank has."""
    candidates: tuple[Candidate, ...]
    """Those that change a script least come first."""
    chosen: Candidate | None
    """The fastest that fits; on more ranks if none does on these, None if that does not help."""

    @property
    def smallest(self) -> Candidate:
        """The one that needs least memory."""
        return min(self.candidates, key=lambda candidate: candidate.memory.total)


def compare(
    scenario: Scenario,
    memory: float,
    microbatches: int | None,
    reduction: PredictReduction,
) -> Comparison:
    """Compare all layouts.

    Args:
        scenario: with 0 ranks for as few as the model fits on.
        memory: bytes that a rank has.
        microbatches, reduction: as for ``layouts`` and ``predict_step``.
    """

    def on(ranks: int) -> tuple[Candidate, ...]:
        there = scenario._replace(cluster=scenario.cluster._replace(ranks=ranks))
        found = []
        for layout in layouts(there.model, there.cluster, microbatches):
            use = memory_use(there.model, layout, there.cluster)
            step = predict_step(there, layout, reduction)
            found.append(Candidate(ranks, layout, use, use.total <= memory, step))
        return tuple(found)

    ranks = scenario.cluster.ranks
    if not ranks:
        per_node = scenario.cluster.per_node
        largest = MOST_RANKS // per_node * per_node
        ranks = _fewest_ranks(scenario, memory, microbatches) or largest
    candidates = on(ranks)
    chosen = _choose(candidates)
    if chosen is None and (enough := _fewest_ranks(scenario, memory, microbatches)) is not None:
        chosen = _choose(on(enough))
    return Comparison(ranks, memory, candidates, chosen)


def _choose(candidates: tuple[Candidate, ...]) -> Candidate | None:
    """Return the fastest that fits; of nearly equal ones the first."""
    fitting = [candidate for candidate in candidates if candidate.fits]
    if not fitting:
        return None
    fastest = best([candidate.step for candidate in fitting])
    return next(candidate for candidate in fitting if candidate.step is fastest)


def _fewest_ranks(scenario: Scenario, memory: float, microbatches: int | None) -> int | None:
    """Return the fewest ranks, in full nodes, on which a layout fits."""
    model, per_node = scenario.model, scenario.cluster.per_node
    for ranks in range(per_node, MOST_RANKS + 1, per_node):
        cluster = scenario.cluster._replace(ranks=ranks)
        each = layouts(model, cluster, microbatches)
        if ranks > 1 and any(memory_use(model, it, cluster).total <= memory for it in each):
            return ranks
    return None
