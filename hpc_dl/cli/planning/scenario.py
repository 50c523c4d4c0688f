"""What is known of a model before it is trained: its size, and what a step keeps of it."""

import math
from typing import NamedTuple

from hpc_dl.sync.auto.cost import Network, network_of_link


class Cluster(NamedTuple):
    """Ranks in full nodes, each with a link to the others."""

    ranks: int
    per_node: int
    bandwidth: float
    """Of a node's link, in bytes per second."""
    latency: float
    """Seconds of a message between nodes."""
    node_bandwidth: float
    """Between a rank and the others of its node, in bytes per second."""

    def network(self, stages: int = 1, weight_shards: int = 1) -> Network:
        """Return the cost of collectives among the ranks that reduce the same gradients.

        Args:
            stages: of a pipeline, which lies inside a node as far as it fits.
            weight_shards: ranks of a node that divide the model; each reduces its part.
        """
        apart = max(stages, weight_shards)
        local = self.per_node // apart if self.per_node % apart == 0 else 1
        return network_of_link(
            self.ranks // apart,
            # The other ranks of the node send at the same time.
            self.bandwidth * local / self.per_node,
            self.latency,
            local,
            self.node_bandwidth,
        )


#: Width of a layer over the number of layers, in a GPT whose shape is not given.
ASPECT = 128
#: Square matrices in a layer of a GPT: four for attention, and two that are four times as wide.
MATRICES = 12
#: Tokens that a GPT tells apart.
VOCABULARY = 50_000
#: Bytes of a token's logits and of their gradients, for each entry of the vocabulary.
LOGIT_BYTES = 8


class Precision(NamedTuple):
    """Bytes of a parameter, and of what a layer keeps for backward."""

    weight: int
    gradient: int
    copy: int
    """Of the copy that autocast makes of a weight."""
    kept: int
    """For each token and each value of a layer's width, in a transformer with fused attention."""


#: As in ``model``, in ``torch.autocast(dtype=torch.bfloat16)``, and in ``model.bfloat16()``.
PRECISIONS = {
    "float32": Precision(4, 4, 0, 64),
    "mixed": Precision(4, 4, 2, 36),
    "bfloat16": Precision(2, 2, 0, 32),
}
#: Values that an optimizer keeps for each parameter, of the parameter's type.
OPTIMIZERS = {"sgd": 0, "momentum": 1, "rmsprop": 1, "adagrad": 1, "adam": 2, "adamw": 2}


class ModelSize(NamedTuple):
    """A model, and how it is trained."""

    params: float
    layers: int
    """Equal ones, between which a pipeline may be cut and of which FSDP gathers one at a time."""
    precision: Precision
    states: int
    """Values that the optimizer keeps for each parameter."""
    activations: float = 0.0
    """Bytes that a rank keeps of its batch for backward, with all layers."""
    batch: int | None = None
    """Samples of a rank, if they are known."""
    passes: int = 1
    """Backward passes of a step, whose gradients are added up."""
    cast: int = 0
    """Bytes of a gradient in the type to which it is cast; 0 if it is not."""
    compression: int | None = None
    """Bytes that compression keeps for each gradient, if there is one beyond a cast."""

    @property
    def width(self) -> float:
        """The width of a layer, if it is that of a GPT."""
        return math.sqrt(self.params / MATRICES / self.layers)

    def with_tokens(self, batch: int, context: float) -> "ModelSize":
        """Return the model with the activations of a GPT, without activation checkpointing.

        Args:
            batch: sequences of a rank.
            context: tokens of a sequence.
        """
        kept = self.layers * self.width * self.precision.kept + VOCABULARY * LOGIT_BYTES
        return self._replace(activations=batch * context * kept, batch=batch)


def usual_layers(params: float) -> int:
    """Return how many layers a GPT of this size has.

    >>> usual_layers(7e9)
    33
    """
    return max(1, round((params / MATRICES / ASPECT**2) ** (1 / 3)))
