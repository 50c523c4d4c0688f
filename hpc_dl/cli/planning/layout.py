"""The ways in which a model can lie on the ranks, and the memory that each needs."""

from collections.abc import Iterator
from typing import NamedTuple

from hpc_dl.cli.planning.cluster import Cluster
from hpc_dl.cli.planning.model import ModelSize

#: Micro-batches for each stage of a pipeline, if their number is not given: at least so many.
MICROBATCHES_PER_STAGE = 4
#: Buckets through which gradients go to the ranks that need them, and the most bytes of each.
BUCKETS, BUCKET_BYTES = 3, 8 << 20


class Layout(NamedTuple):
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


def layouts(model: ModelSize, cluster: Cluster, microbatches: int | None) -> Iterator[Layout]:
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
        yield Layout(stages, "", number)
        if cluster.ranks > stages:
            yield Layout(stages, "optimizer", number)
            if model.compression is None:  # which needs whole gradients
                yield Layout(stages, "gradients", number)
        if stages == 1 and cluster.per_node > 1:
            yield Layout(stages, "node", number)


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


def memory_use(model: ModelSize, layout: Layout, cluster: Cluster) -> MemoryUse:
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
