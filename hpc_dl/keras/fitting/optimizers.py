"""Distribute every optimizer that updates a model during ``hvd.fit``."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import keras

from hpc_dl.checkpoint.parts.on_keras import (
    all_optimizers,
    has_custom_step,
    model_optimizers,
    model_variables,
    submodel_optimizers,
)
from hpc_dl.keras.backend import NAME, outside_graph
from hpc_dl.keras.callbacks.patches import observing_optimizers
from hpc_dl.keras.optimizer import (
    DistributedOptimizer,
    OptimizerWrapper,
    adopt_optimizer,
    distribute_outermost,
    distributions_of,
    is_distributed,
)
from hpc_dl.sync.parameters import unwrap_variable
from hpc_dl.training.keras_api import inner_optimizer
from hpc_dl.world import allgather_object, current


@contextmanager
def distributing_optimizers(model: keras.Model) -> Iterator[None]:
    """Distribute the optimizers of a model, and any other one that updates it in this block.

    The optimizers of the model and of the models inside it are distributed at once, so that they
    are broadcast and restored. Any other one, such as a global variable that a custom
    ``train_step`` uses, is distributed when it is first called. Collective.
    """
    distribute_outermost(model)
    optimizers = list(model_optimizers(model).values())
    if model.optimizer is not None and not distributions_of(model):
        optimizers.append(model.optimizer)
    for optimizer in optimizers:
        _distribute(model, optimizer)
    if not has_custom_step(model):
        yield
        return
    inner = submodel_optimizers(model)
    # A pretrained model comes with an optimizer that is never used, perhaps on one rank only.
    everywhere = set.intersection(*allgather_object(set(inner)))
    for name in sorted(everywhere):
        _distribute(model, inner[name])
        adopt_optimizer(model, inner[name])
    if NAME == "jax":  # A stateless step can call only the optimizers whose state it receives.
        yield
        return
    with observing_optimizers(partial(_distribute_when_called, model)):
        yield


def _distribute(model: keras.Model, optimizer: Any) -> None:
    if not _is_wrapped(optimizer):
        DistributedOptimizer(optimizer)
        model.train_function = None  # An earlier fit() may have traced the plain optimizer.


def _is_wrapped(optimizer: Any) -> bool:
    return is_distributed(optimizer) or is_distributed(inner_optimizer(optimizer))


def _distribute_when_called(model: keras.Model, optimizer: Any, variables: Sequence[Any]) -> bool:
    """Distribute an optimizer that is about to update the model, and return whether it is new."""
    if _is_wrapped(optimizer) or _is_part_of_another(optimizer):
        return False
    own = {id(unwrap_variable(variable)) for variable in model_variables(model)}
    if own.isdisjoint(id(unwrap_variable(variable)) for variable in variables):
        return False
    with outside_graph():
        DistributedOptimizer(optimizer)
    adopt_optimizer(model, optimizer)
    return True


def _is_part_of_another(optimizer: Any) -> bool:
    """Return whether a distributed optimizer holds this one, and so passes it reduced gradients."""
    outer = [x.optimizer for x in current().optimizers if isinstance(x, OptimizerWrapper)]
    holders = [*outer, *map(inner_optimizer, outer)]
    return any(optimizer is x for holder in holders for x in all_optimizers(holder))
