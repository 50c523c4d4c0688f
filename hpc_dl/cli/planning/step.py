"""What a training step costs with each layout of the model."""

from collections.abc import Callable
from typing import NamedTuple

from hpc_dl.cli.planning.cluster import Cluster
from hpc_dl.cli.planning.layout import Layout
from hpc_dl.cli.planning.model import ModelSize
from hpc_dl.sync.auto.cost import LinearCost, Network, Prediction, StepLoad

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


def predict_step(scenario: Scenario, layout: Layout, reduction: PredictReduction) -> Prediction:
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


def _pass_on(model: ModelSize, layout: Layout, cluster: Cluster) -> _Transfer:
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
