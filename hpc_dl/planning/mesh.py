"""Compare the layouts of ``hvd.parallelize`` by their memory use and step time."""

import functools
import math
from collections.abc import Iterator
from typing import NamedTuple, cast

from hpc_dl.compress import make
from hpc_dl.planning.layout import MOST_RANKS, Candidate, Comparison, MemoryUse, search
from hpc_dl.planning.scenario import Cluster
from hpc_dl.planning.transformer import Transformer
from hpc_dl.sync.auto.cost import Prediction
from hpc_dl.sync.savings import traffic_ratio
from hpc_dl.world.layout import Layout, layouts

#: The bytes of a master weight, of its gradient and of each of its optimizer states.
MASTER = 4
#: Bytes per logit when backward starts: the log-probabilities and two gradients, in float32.
LOGIT_BYTES = 12
#: As in ``torch.parallel.chunked_loss``: the most logits that are held at once, and the number in
#: each chunk of a larger loss.
MOST_WHOLE, CHUNK = 2**27, 2**25
#: The share of a step's computation that is forward, which activation checkpointing repeats.
FORWARD = 1 / 3
#: That share with frozen weights, whose gradients are not computed.
FROZEN_FORWARD = 1 / 2
#: The number of layouts that a comparison lists.
LISTED = 10


class Training(NamedTuple):
    """A model, and the work of a step, which is the same under every layout."""

    model: Transformer
    batch: int
    """The sequences per rank and pass. A model replica has those of all its ranks."""
    context: float
    passes: int = 1
    """The number of gradient accumulation steps."""
    element: int = 4
    """The bytes of a value in forward and backward."""
    states: int = 2
    """The number of optimizer state values per parameter."""
    compute: float = 1.0
    """The seconds in which a rank computes a step, without communication and recomputation."""
    compression: str = "none"
    kept: int = 0
    """The bytes of compression state per gradient element."""


class MeshLayout(NamedTuple):
    """The arguments of ``hvd.mesh`` and ``hvd.parallelize``."""

    degrees: Layout
    checkpointing: bool
    microbatches: int
    """The number of micro-batches of a step."""
    sequences: int
    """The number of sequences in a micro-batch."""

    @property
    def stages(self) -> int:
        """The number of pipeline stages."""
        return self.degrees.pipeline

    @property
    def name(self) -> str:
        """The options that select this layout."""
        degrees = self.degrees._asdict().items()
        parts = [f"{name}={degree}" for name, degree in degrees if degree > 1]
        if self.microbatches > 1:
            parts.append(f"microbatches={self.microbatches}")
        if self.checkpointing:
            parts.append("checkpointing")
        return ", ".join(parts) or "whole model"

    @property
    def idle(self) -> float:
        """The pipeline bubble: the fraction of a step in which a stage is idle."""
        return (self.stages - 1) / (self.microbatches + self.stages - 1)


def mesh_layouts(
    training: Training, cluster: Cluster, microbatches: int | None = None
) -> Iterator[MeshLayout]:
    """Yield the layouts that keep tensor parallelism within a node, the simplest first.

    Args:
        microbatches: The number of micro-batches of a pipeline; by default, any.
    """
    for degrees in layouts(cluster.ranks, training.model.limits):
        if cluster.per_node % degrees.tensor:
            continue
        largest = training.batch * degrees.tensor
        total = largest * degrees.pipeline * training.passes
        for sequences in range(largest, 0, -1):
            count = total // sequences
            if largest % sequences or (degrees.pipeline > 1 and microbatches not in (None, count)):
                continue
            yield MeshLayout(degrees, False, count, sequences)
            yield MeshLayout(degrees, True, count, sequences)


def _outer(model: Transformer, degrees: Layout, stage: int) -> float:
    """Return the parameters outside the blocks that a rank of a stage has before FSDP."""
    is_first, is_last = stage == 0, stage == degrees.pipeline - 1
    params = model.embedding if is_first else 0.0
    if is_last and not (is_first and model.is_tied):
        params += model.head
    return params / (1 if model.vocabulary % degrees.tensor else degrees.tensor)


def mesh_memory(training: Training, layout: MeshLayout) -> MemoryUse:
    """Return the peak memory of the fullest rank, which is in the first or the last stage."""
    moments = [_moments(training, layout, stage) for stage in {0, layout.stages - 1}]
    if math.prod(layout.degrees[:3]) == 1:  # The language job then does without a mesh.
        moments.append(_replicated_moments(training, layout))
    return max((use for uses in moments for use in uses), key=lambda use: use.total)


def _loss_bytes(model: Transformer, tokens: float, tensor: int) -> float:
    """Return the memory that the loss of a micro-batch needs when backward starts."""
    logits = tokens * model.vocabulary
    if logits <= MOST_WHOLE:
        return LOGIT_BYTES * logits
    # The gradient of the hidden states is summed in float32.
    return LOGIT_BYTES * min(CHUNK, logits / tensor) + 2 * MASTER * tokens * model.width


def _score_bytes(training: Training) -> tuple[float, float]:
    """Return what unfused attention saves per token and block, and what its backward adds."""
    model = training.model
    element = training.element
    scores = model.unfused_heads * training.context
    # The softmax is computed in float32, and then cast.
    saved = MASTER if element == MASTER else MASTER + element
    if model.caps_scores:
        saved += element
    return scores * saved, scores * 2 * MASTER


def _moments(training: Training, layout: MeshLayout, stage: int) -> Iterator[MemoryUse]:
    """Yield a rank's memory at the moments of backward at which it may peak."""
    model = training.model
    degrees = layout.degrees
    element = training.element
    layers, is_last = model.layers // degrees.pipeline, stage == degrees.pipeline - 1
    block, outer = (model.block + model.adapter) / degrees.tensor, _outer(model, degrees, stage)
    trained, trained_outer = (
        (model.adapter / degrees.tensor, 0.0) if model.adapter else (block, outer)
    )
    masters = MASTER * (layers * trained + trained_outer) / degrees.shard
    frozen = element * (layers * (block - trained) + outer - trained_outer) / degrees.shard
    # The first stage updates tied embeddings, and the last has only a copy.
    is_copy = model.is_tied and is_last and stage > 0
    not_updated = MASTER * trained_outer / degrees.shard if is_copy else 0.0
    states = (masters - not_updated) * training.states
    # Earlier micro-batches have left their gradients.
    early = masters if layout.microbatches > 1 else 0.0
    state = masters / MASTER * training.kept if degrees.replicas > 1 else 0.0
    if training.compression != "none" and degrees.replicas > 1:
        state += early  # The compression hook sums the micro-batches in a buffer of its own.

    tokens = layout.sequences * training.context
    # In float32, the input of a norm needs no copy, but it is saved all the same.
    per_block = (
        element * (model.replicated + model.split_over(degrees.tensor)) + 4 * model.in_float32
    )
    scores, score_gradients = (nbytes / degrees.tensor for nbytes in _score_bytes(training))
    per_block += scores
    saved = element * model.width if layout.checkpointing else per_block
    # Under 1F1B, a stage has started this many micro-batches when the first one returns.
    others = (min(degrees.pipeline - stage, layout.microbatches) - 1) * tokens * layers * saved
    all_saved = others + tokens * layers * saved
    # A block's backward needs its activations again, and the gradients of its widest ones.
    widest = max(element * model.split_over(degrees.tensor) / 3, score_gradients)
    working = tokens * (per_block + widest if layout.checkpointing else widest)

    uses_fsdp = math.prod(degrees[1:]) > 1 or element != MASTER
    # A pipeline keeps its blocks gathered. Otherwise FSDP holds a block and prefetches the next.
    held = layers if degrees.pipeline > 1 else min(2, layers)
    gathered = element * (outer + held * block) if uses_fsdp else 0.0
    # A unit's full gradients, and the float32 inputs of its reduce-scatter and the previous one.
    reducing = (element + 2 * MASTER) * trained if uses_fsdp else 0.0

    def use(gradients: float, buffers: float, activations: float) -> MemoryUse:
        return MemoryUse(masters + frozen, gradients, states, buffers + state, activations)

    # The previous micro-batch's last reduce-scatter keeps its input until the next one starts.
    previous = MASTER * trained_outer if uses_fsdp and layout.microbatches > 1 else 0.0
    head = element * model.head / degrees.tensor if is_last and not model.adapter else 0.0
    if is_last:
        blocks = held if degrees.pipeline > 1 else 1
        before = element * (outer + blocks * block) if uses_fsdp else 0.0
        final = tokens * (2 * element * model.width + 4 * model.in_float32 / 2)
        loss = _loss_bytes(model, tokens, degrees.tensor)
        yield use(early, before + previous, all_saved + final + loss)
    yield use(early, gathered + head + previous + reducing / 2, all_saved + working)
    yield use(masters, gathered + head + reducing, others)
    # The root is reduced last. Its result is added to the gradients of earlier micro-batches.
    at_end = (element + MASTER) * trained_outer + MASTER * trained + previous / degrees.shard
    if not uses_fsdp:
        at_end = head if model.is_tied else 0.0
    elif degrees.pipeline > 1:
        at_end += element * held * block
    yield use(masters, at_end, others)


def _replicated_moments(training: Training, layout: MeshLayout) -> Iterator[MemoryUse]:
    """Yield the memory of a model under autocast and ``DistributedOptimizer`` at its peaks."""
    model = training.model
    element = training.element
    trained = model.layers * model.adapter or model.params
    masters, is_cast = MASTER * trained, element != MASTER
    weights = masters + element * model.params if model.adapter else masters
    # Backward needs the copies that autocast has made of the weights.
    cast = trained if model.adapter else trained - model.embedding
    buffers = element * cast if is_cast else 0.0
    if layout.degrees.replicas > 1:
        buffers += trained * training.kept

    tokens = layout.sequences * training.context
    stream = element if model.adapter else MASTER  # The residuals have the embedding's dtype.
    per_block = element * (model.replicated + model.split + (model.copies if is_cast else 0))
    scores, score_gradients = _score_bytes(training)
    per_block += (4 + stream - element) * model.in_float32 + scores
    saved = tokens * model.layers * (stream * model.width if layout.checkpointing else per_block)
    final = tokens * ((stream + element) * model.width + 4 * model.in_float32 / 2)
    widest = max(element * model.split / 3, score_gradients)
    working = tokens * (per_block + widest if layout.checkpointing else widest)
    # The gradients stay in their buckets, beside which backward produces new ones.
    head = 0.0 if model.adapter else MASTER * model.head
    for extra, activations in ((head, final + _loss_bytes(model, tokens, 1)), (0.0, working)):
        states = masters * training.states
        yield MemoryUse(weights, masters, states, buffers + extra, saved + activations)


def mesh_step(training: Training, layout: MeshLayout, cluster: Cluster) -> Prediction:
    """Predict a step, in which only FSDP's collectives overlap with computation."""
    model = training.model
    element = training.element
    count = layout.microbatches
    stages, tensor, shard, replicas = layout.degrees
    layers, tokens = model.layers // stages, count * layout.sequences * training.context
    params = layers * model.block / tensor + _outer(model, layout.degrees, stages - 1)
    trained = layers * model.adapter / tensor or params

    def ring(nbytes: float, size: int, stride: int, calls: int) -> tuple[float, float]:
        """Return the bytes and seconds of all-gathers among ranks that are ``stride`` apart."""
        nbytes *= (size - 1) / size
        if size * stride <= cluster.per_node:
            return nbytes, nbytes / cluster.node_bandwidth
        rings, nodes = min(stride, cluster.per_node), min(size, size * stride // cluster.per_node)
        rate = min(cluster.bandwidth / rings, cluster.node_bandwidth)
        return nbytes, nbytes / rate + calls * (nodes - 1) * cluster.latency

    # Two all-reduces per block and pass, each as costly as two all-gathers; and the logits.
    activations = 4 * (3 if layout.checkpointing else 2) * layers * model.width
    if layout.sequences * training.context * model.vocabulary <= MOST_WHOLE:
        activations += model.vocabulary
    in_layers = ring(tokens * activations * element, tensor, 1, 0)
    passed = 4 * tokens * model.width * element if stages > 1 else 0  # Halved by a ring of two.
    between = ring(passed, 2, tensor * shard * stages // 2 or 1, 2 * count if stages > 1 else 0)
    gathers = 1 if stages > 1 else 2 * count
    nbytes = params * gathers * element + trained * count * MASTER
    sharded = ring(nbytes, shard, tensor, (gathers + count) * layers)
    nbytes = 2 * trained / shard * MASTER / _ratio(training.compression, replicas)
    averaged = ring(nbytes, replicas, tensor * shard * stages, 2 * layers)

    forward = FROZEN_FORWARD if model.adapter else FORWARD
    busy = training.compute * (1 + forward * layout.checkpointing) + in_layers[1] + between[1]
    # Replicas exchange their gradients during the last backward pass.
    exposed = max(0.0, averaged[1] - (1 - forward) * busy / count)
    step = max(busy + exposed, sharded[1] + averaged[1]) + busy * (stages - 1) / count
    sent, network = map(sum, zip(in_layers, between, sharded, averaged, strict=True))
    return Prediction(training.compression, sent, network, 0.0, step)


@functools.cache
def _ratio(compression: str, replicas: int) -> float:
    """Return the factor by which a compression cuts the traffic between replicas on GPUs."""
    if replicas == 1 or compression == "none":
        return 1.0
    return traffic_ratio(make(compression).compressor, replicas, resident=True)


def compare_meshes(
    training: Training, cluster: Cluster, memory: float, microbatches: int | None = None
) -> Comparison:
    """Compare the layouts of a model; ``layout.compare`` documents the arguments."""

    def on(ranks: int) -> tuple[Candidate, ...]:
        there, found = cluster._replace(ranks=ranks), []
        for layout in mesh_layouts(training, there, microbatches):
            use, step = mesh_memory(training, layout), mesh_step(training, layout, there)
            found.append(Candidate(ranks, layout, use, use.total <= memory, step))
        return tuple(found)

    def fewest() -> int | None:
        each = training.element if training.model.adapter else MASTER * (2 + training.states)
        state = training.model.params * each
        nodes = max(1, math.ceil(state / memory / cluster.per_node))
        while nodes * cluster.per_node <= MOST_RANKS:
            there = cluster._replace(ranks=nodes * cluster.per_node)
            # Replicas and saved activations only add memory.
            smallest = (
                layout
                for layout in mesh_layouts(training, there, microbatches)
                if layout.degrees.replicas == 1 and layout.checkpointing
            )
            if any(mesh_memory(training, layout).total <= memory for layout in smallest):
                return there.ranks
            nodes += max(1, nodes // 32)
        return None

    def simplicity(candidate: Candidate) -> tuple[float, ...]:
        layout = cast(MeshLayout, candidate.layout)
        return *layout.degrees[:2], layout.microbatches, candidate.memory.total

    found = search(cluster, memory, on, fewest, simplicity)
    return found._replace(candidates=_shortlist(found))


def _shortlist(comparison: Comparison) -> tuple[Candidate, ...]:
    """Return the best layout for each pipeline degree, tensor degree and checkpointing."""

    def rank(candidate: Candidate) -> tuple[bool, bool, float]:
        cost = candidate.step.step if candidate.fits else candidate.memory.total
        return candidate is not comparison.chosen, not candidate.fits, cost

    kinds: dict[object, Candidate] = {}
    for candidate in sorted(comparison.candidates, key=rank):
        layout = cast(MeshLayout, candidate.layout)
        kinds.setdefault((*layout.degrees[:2], layout.checkpointing), candidate)
    return tuple(kinds.values())[:LISTED]
