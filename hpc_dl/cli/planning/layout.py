"""The ways in which a model can lie on the ranks, and the memory that each needs."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from hpc_dl.cli.planning.scenario import Cluster, ModelSize
from hpc_dl.sync.auto.cost import LinearCost, Network, Prediction, StepLoad, best

#: Micro-batches for each stage of a pipeline, if their number is not given: at least so many.
MICROBATCHES_PER_STAGE = 4
#: Buckets through which gradients go to the ranks that need them, and the most bytes of each.
BUCKETS, BUCKET_BYTES = 3, 8 << 20


class ParallelLayout(NamedTuple):
    """How a model lies on the ranks."""

    stages: int = 1
    """Of a pipeline; 1 for none."""
    shard: str = ""
    """What the ranks with the same stage divide: nothing, the ``optimizer``'s state and gradients
    that are complete, that and all ``gradients``, or on each ``node`` everything, by FSDP."""
    microbatches: int = 1

    @property
    def name(self) -> str:
        """What asks for it."""
        parts = []
        if self.stages > 1:
            parts.append(f"pipeline={self.stages}, microbatches={self.microbatches}")
        if self.shard:
            parts.append("FSDP in a node" if self.shard == "node" else f"shard={self.shard}")
        return ", ".join(parts) or "whole model"

    @property
    def idle(self) -> float:
        """The part of a step in which a stage has no micro-batch."""
        return (self.stages - 1) / (self.microbatches + self.stages - 1)

    def passes(self, model: ModelSize) -> int:
        """Return how many backward passes a step has: those of a pipeline are its micro-batches."""
        return model.passes if self.stages == 1 else self.microbatches

    def copies(self, cluster: Cluster) -> int:
        """Return how many ranks have the same stage."""
        return cluster.ranks // self.stages

    def weight_shards(self, cluster: Cluster) -> int:
        """Return among how many ranks each weight is divided."""
        return cluster.per_node if self.shard == "node" else 1


def layouts(
    model: ModelSize, cluster: Cluster, microbatches: int | None
) -> Iterator[ParallelLayout]:
    """Yield all layouts, those that change a script least first.

    Args:
        microbatches: of a pipeline; by default as many as ``MICROBATCHES_PER_STAGE`` asks for.
    """
    for stages in range(1, min(cluster.ranks, model.layers) + 1):
        if cluster.ranks % stages:
            continue
        number = 1 if stages == 1 else microbatches or _usual_microbatches(model, stages)
        if model.batch is not None and model.batch * model.passes * stages % number:
            continue
        yield ParallelLayout(stages, "", number)
        if cluster.ranks > stages:
            yield ParallelLayout(stages, "optimizer", number)
            if model.compression is None:  # which needs whole gradients
                yield ParallelLayout(stages, "gradients", number)
        if stages == 1 and cluster.per_node > 1:
            yield ParallelLayout(stages, "node", number)


def _usual_microbatches(model: ModelSize, stages: int) -> int:
    """Return how many micro-batches a pipeline gets, which has the samples of all its ranks."""
    each = MICROBATCHES_PER_STAGE
    if model.batch is not None:
        samples = model.batch * model.passes
        each = next((n for n in range(each, samples) if samples % n == 0), samples)
    return each * stages


class MemoryUse(NamedTuple):
    """Bytes of a rank at the end of backward, when most is in use."""

    weights: float
    gradients: float
    optimizer: float
    buffers: float
    """A layer's new gradients and gathered weights, buckets, and what compression keeps."""
    activations: float

    @property
    def total(self) -> float:
        """All of it."""
        return sum(self)


def memory_use(model: ModelSize, layout: ParallelLayout, cluster: Cluster) -> MemoryUse:
    """Return the memory that a rank needs."""
    precision = model.precision
    params, layer = model.params / layout.stages, model.params / model.layers
    shards = optimizer_shards = gradient_shards = layout.weight_shards(cluster)
    weights, buffers = params * precision.weight / shards, layer * precision.gradient
    if shards > 1:
        # The layer that is computed, and the next one.
        buffers += 2 * layer * (precision.copy or precision.weight)
    else:
        weights += params * precision.copy
    if layout.shard in ("optimizer", "gradients"):
        optimizer_shards = layout.copies(cluster)
        added_up = layout.passes(model) > 1 and layout.shard == "optimizer"
        if not added_up and model.compression is None:
            gradient_shards = optimizer_shards
            buffers += BUCKETS * min(BUCKET_BYTES, params * precision.gradient)
    else:
        buffers += params * model.cast / shards
    activations = model.activations
    if layout.stages > 1:
        # The first stage has begun so many micro-batches when one comes back.
        begun = min(layout.stages, layout.microbatches) / layout.microbatches
        activations *= model.passes * begun
    return MemoryUse(
        weights,
        params * precision.gradient / gradient_shards,
        params * precision.weight * model.states / optimizer_shards,
        buffers + params * (model.compression or 0) / shards,
        activations,
    )


#: Predicts a step in which so many bytes of gradients are reduced over a network.
PredictReduction = Callable[[float, Network, StepLoad], Prediction]


class Scenario(NamedTuple):
    """What is trained, and where."""

    model: ModelSize
    cluster: Cluster
    load: StepLoad
    """A step of a rank that has the whole model, and a batch of its own."""


class _Transfer(NamedTuple):
    """What a layout sends beside gradients."""

    nbytes: float
    """Of a rank."""
    seconds: float
    hidden: float = 0.0
    """Seconds of computation during which it is under way."""


def predict_step(
    scenario: Scenario, layout: ParallelLayout, reduction: PredictReduction
) -> Prediction:
    """Predict a step.

    Args:
        reduction: predicts the step of ranks that do nothing but reduce gradients.
    """
    model, cluster, load = scenario
    copies, shards = layout.copies(cluster), layout.weight_shards(cluster)
    passes = layout.passes(model)
    compute, forward = load.compute / (1 - layout.idle), load.compute - load.backward
    # Gradients are complete with the last pass.
    load = StepLoad(compute, load.backward / passes, load.spare_core)
    gradients = model.params * model.precision.gradient / layout.stages
    weights = model.params * model.precision.weight / layout.stages
    network = cluster.network(layout.stages, shards)
    transfers = [_pass_on(model, layout, cluster)] if layout.stages > 1 else []
    if layout.shard in ("optimizer", "gradients"):
        # All-gather and reduce-scatter are each half of an all-reduce.
        gather = network.allreduce.seconds(weights) / 2
        transfers.append(_Transfer(weights * (copies - 1) / copies, gather, forward / passes))
    if layout.shard == "gradients":  # of each pass
        load = load._replace(backward=load.backward * passes)
        found = reduction(gradients * passes, _halved(network), load)
        found = found._replace(sent=found.sent / 2)
    elif layout.shard == "optimizer" and model.compression is None:
        found = reduction(gradients, _halved(network), load)
        found = found._replace(sent=found.sent / 2)
    else:
        found = reduction(gradients / shards, network, load)
    if shards > 1:
        transfers.append(_gather_in_node(model, cluster, load))
    return found._replace(
        sent=found.sent + sum(each.nbytes for each in transfers),
        network=found.network + sum(each.seconds for each in transfers),
        step=found.step + sum(max(0.0, each.seconds - each.hidden) for each in transfers),
    )


def _gather_in_node(model: ModelSize, cluster: Cluster, load: StepLoad) -> _Transfer:
    """Gather weights for forward and again for backward, and scatter gradients."""
    precision, shards = model.precision, cluster.per_node
    each = 2 * (precision.copy or precision.weight) + precision.gradient
    nbytes = model.passes * model.params * each * (shards - 1) / shards
    return _Transfer(nbytes, nbytes / cluster.node_bandwidth, load.compute)


def _pass_on(model: ModelSize, layout: ParallelLayout, cluster: Cluster) -> _Transfer:
    """Send a stage's output to the next one, and the gradient of it back."""
    precision = model.precision
    output = model.activations / model.layers / precision.kept * precision.weight
    # A pipeline has the batches of all its ranks.
    nbytes = 2 * layout.stages * model.passes * output
    inside = layout.stages <= cluster.per_node
    return _Transfer(nbytes, nbytes / (cluster.node_bandwidth if inside else cluster.bandwidth))


def _halved(network: Network) -> Network:
    """Return the network with a reduce-scatter in the place of each all-reduce."""

    def half(cost: LinearCost) -> LinearCost:
        return LinearCost(cost.start / 2, cost.rate / 2)

    narrow = tuple((name, half(cost)) for name, cost in network.narrow)
    return network._replace(allreduce=half(network.allreduce), narrow=narrow)


#: The search for enough ranks ends here.
MOST_RANKS = 4096


class Candidate(NamedTuple):
    """A layout of a model, and what it needs."""

    ranks: int
    layout: ParallelLayout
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
