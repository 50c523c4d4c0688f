"""Compare parallel layouts (ZeRO, HSDP and pipelines) by their memory use and step time."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Protocol

from hpc_dl.planning.scenario import Cluster, ModelSize
from hpc_dl.sync.auto.cost import LinearCost, Network, Prediction, StepLoad, best

#: The default minimum number of micro-batches per pipeline stage.
MICROBATCHES_PER_STAGE = 4
#: The number of ZeRO's reduce-scatter buckets, and the size limit of each in bytes.
BUCKETS, BUCKET_BYTES = 3, 8 << 20


class ParallelLayout(NamedTuple):
    """The distribution of a model across ranks."""

    stages: int = 1
    """The number of pipeline stages; 1 without a pipeline."""
    shard: str = ""
    """The sharding of a stage: empty, ``optimizer`` (ZeRO-1), ``gradients`` or ``node`` (HSDP)."""
    microbatches: int = 1

    @property
    def name(self) -> str:
        """The options that select this layout."""
        parts = []
        if self.stages > 1:
            parts.append(f"pipeline={self.stages}, microbatches={self.microbatches}")
        if self.shard:
            parts.append("FSDP in a node" if self.shard == "node" else f"shard={self.shard}")
        return ", ".join(parts) or "whole model"

    @property
    def idle(self) -> float:
        """The pipeline bubble: the fraction of a step in which a stage is idle."""
        return (self.stages - 1) / (self.microbatches + self.stages - 1)

    def passes(self, model: ModelSize) -> int:
        """Return the backward passes per step, which for a pipeline are its micro-batches."""
        return model.passes if self.stages == 1 else self.microbatches

    def copies(self, cluster: Cluster) -> int:
        """Return the number of ranks that hold the same stage."""
        return cluster.ranks // self.stages

    def weight_shards(self, cluster: Cluster) -> int:
        """Return the number of ranks across which each weight is sharded."""
        return cluster.per_node if self.shard == "node" else 1


def layouts(
    model: ModelSize, cluster: Cluster, microbatches: int | None
) -> Iterator[ParallelLayout]:
    """Yield all layouts, starting with those that need the fewest changes to a script.

    Args:
        microbatches: The micro-batches of a pipeline; by default, see ``MICROBATCHES_PER_STAGE``.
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
            if model.compression is None:  # Compression needs full gradients.
                yield ParallelLayout(stages, "gradients", number)
        if stages == 1 and cluster.per_node > 1:
            yield ParallelLayout(stages, "node", number)


def _usual_microbatches(model: ModelSize, stages: int) -> int:
    """Return the default micro-batch count of a pipeline, which pools its ranks' samples."""
    each = MICROBATCHES_PER_STAGE
    if model.batch is not None:
        samples = model.batch * model.passes
        each = next((n for n in range(each, samples) if samples % n == 0), samples)
    return each * stages


class MemoryUse(NamedTuple):
    """A rank's memory in bytes at its peak, the end of backward."""

    weights: float
    gradients: float
    optimizer: float
    buffers: float
    """One layer's new gradients and gathered weights, the buckets, and the compression state."""
    activations: float

    @property
    def total(self) -> float:
        """The sum of all categories."""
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
        # The first stage has started this many micro-batches when one returns.
        begun = min(layout.stages, layout.microbatches) / layout.microbatches
        activations *= model.passes * begun
    return MemoryUse(
        weights,
        params * precision.gradient / gradient_shards,
        params * precision.weight * model.states / optimizer_shards,
        buffers + params * (model.compression or 0) / shards,
        activations,
    )


#: Predicts a step that reduces the given bytes of gradients over a network.
PredictReduction = Callable[[float, Network, StepLoad], Prediction]


class Scenario(NamedTuple):
    """A model, a cluster, and the compute time of a step."""

    model: ModelSize
    cluster: Cluster
    load: StepLoad
    """The step of a rank that holds the full model and its own batch."""


class _Transfer(NamedTuple):
    """Communication that a layout needs in addition to the gradient reduction."""

    nbytes: float
    """The bytes per rank."""
    seconds: float
    hidden: float = 0.0
    """The seconds of computation with which it overlaps."""


def predict_step(
    scenario: Scenario, layout: ParallelLayout, reduction: PredictReduction
) -> Prediction:
    """Predict a step with one layout.

    Args:
        reduction: Predicts the step of ranks whose only communication is the gradient reduction.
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
    """Model HSDP's all-gathers for forward and backward, and its reduce-scatter."""
    precision = model.precision
    shards = cluster.per_node
    each = 2 * (precision.copy or precision.weight) + precision.gradient
    nbytes = model.passes * model.params * each * (shards - 1) / shards
    return _Transfer(nbytes, nbytes / cluster.node_bandwidth, load.compute)


def _pass_on(model: ModelSize, layout: ParallelLayout, cluster: Cluster) -> _Transfer:
    """Model sending a stage's activations forward, and their gradients back."""
    precision = model.precision
    output = model.activations / model.layers / precision.kept * precision.weight
    # A pipeline has the batches of all its ranks.
    nbytes = 2 * layout.stages * model.passes * output
    inside = layout.stages <= cluster.per_node
    return _Transfer(nbytes, nbytes / (cluster.node_bandwidth if inside else cluster.bandwidth))


def _halved(network: Network) -> Network:
    """Return the network with each all-reduce replaced by a reduce-scatter."""

    def half(cost: LinearCost) -> LinearCost:
        return LinearCost(cost.start / 2, cost.rate / 2)

    narrow = tuple((name, half(cost)) for name, cost in network.narrow)
    return network._replace(allreduce=half(network.allreduce), narrow=narrow)


#: The search for enough ranks ends here.
MOST_RANKS = 4096


class ListedLayout(Protocol):
    """The properties of a layout that a comparison shows; see ``ParallelLayout``."""

    @property
    def name(self) -> str: ...
    @property
    def stages(self) -> int: ...
    @property
    def idle(self) -> float: ...


class Candidate(NamedTuple):
    """A layout, with its memory use and predicted step."""

    ranks: int
    layout: ListedLayout
    memory: MemoryUse
    """The memory use per rank."""
    fits: bool
    step: Prediction


class Comparison(NamedTuple):
    """The layouts of a model at one world size, and the recommended one."""

    ranks: int
    memory: float
    """The memory available per rank, in bytes."""
    candidates: tuple[Candidate, ...]
    """The layouts, starting with those that need the fewest changes to a script."""
    chosen: Candidate | None
    """The fastest layout that fits, on more ranks if necessary; None if more ranks do not help."""

    @property
    def smallest(self) -> Candidate:
        """The candidate that needs the least memory."""
        return min(self.candidates, key=lambda candidate: candidate.memory.total)


def compare(
    scenario: Scenario,
    memory: float,
    microbatches: int | None,
    reduction: PredictReduction,
) -> Comparison:
    """Compare all layouts of a model.

    Args:
        scenario: With 0 ranks, the fewest ranks on which the model fits are used.
        memory: The memory available per rank, in bytes.
        microbatches, reduction: See ``layouts`` and ``predict_step``.
    """

    def on(ranks: int) -> tuple[Candidate, ...]:
        there = scenario._replace(cluster=scenario.cluster._replace(ranks=ranks))
        found = []
        for layout in layouts(there.model, there.cluster, microbatches):
            use = memory_use(there.model, layout, there.cluster)
            step = predict_step(there, layout, reduction)
            found.append(Candidate(ranks, layout, use, use.total <= memory, step))
        return tuple(found)

    def fewest() -> int | None:
        model = scenario.model
        per_node = scenario.cluster.per_node
        for ranks in range(per_node, MOST_RANKS + 1, per_node):
            cluster = scenario.cluster._replace(ranks=ranks)
            each = layouts(model, cluster, microbatches)
            if ranks > 1 and any(memory_use(model, it, cluster).total <= memory for it in each):
                return ranks
        return None

    return search(scenario.cluster, memory, on, fewest)


def search(
    cluster: Cluster,
    memory: float,
    on: Callable[[int], tuple[Candidate, ...]],
    fewest: Callable[[], int | None],
    simplicity: Callable[[Candidate], Any] = lambda candidate: 0,
) -> Comparison:
    """Choose the fastest layout that fits, on more ranks than the cluster's if necessary.

    Args:
        on: Returns the candidates for a world size.
        fewest: Returns the fewest ranks, in full nodes, on which a layout fits.
        simplicity: A sort key. Of nearly equally fast candidates, the first is chosen.
    """

    def choose(candidates: tuple[Candidate, ...]) -> Candidate | None:
        fitting = sorted((each for each in candidates if each.fits), key=simplicity)
        if not fitting:
            return None
        fastest = best([candidate.step for candidate in fitting])
        return next(candidate for candidate in fitting if candidate.step is fastest)

    ranks = cluster.ranks or fewest() or MOST_RANKS // cluster.per_node * cluster.per_node
    candidates = on(ranks)
    chosen = choose(candidates)
    if chosen is None and cluster.ranks and (enough := fewest()):
        chosen = choose(on(enough))
    return Comparison(ranks, memory, candidates, chosen)
