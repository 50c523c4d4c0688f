"""Broadcast a Keras model: its variables, their names, and layer state outside variables."""

import pickle
import re
from collections.abc import Callable, Sequence
from typing import Any

import keras
import numpy as np
import xxhash

from hpc_dl.checkpoint.parts.keras_layers import (
    LayerState,
    read_layers,
    vocabulary_of,
    without_layer_state,
    write_layers,
)
from hpc_dl.checkpoint.parts.on_keras import build_optimizer, model_optimizers, trained_variables
from hpc_dl.core.arrays.convert import is_keras_variable
from hpc_dl.errors import MismatchError, UnsupportedError
from hpc_dl.keras.backend import to_numpy
from hpc_dl.keras.collectives import broadcast_variables
from hpc_dl.training.keras_api import (
    inner_optimizer,
    is_keras2,
    is_optimizer_built,
    optimized_variables,
    optimizer_name,
    optimizer_variables,
    rename_variable,
    sort_slots,
    step_counter,
)
from hpc_dl.world import allgather_object, broadcast_object, global_process_set

_ADAPTED = (
    "The ranks have adapted {names} to different data: adapt to all the data on every rank, or "
    "create the layer with vocabulary=hvd.broadcast_object(vocabulary)"
)


def broadcast_global_variables(root_rank: int, model: keras.Model | None = None) -> None:
    """Broadcast a model's variables, optimizers and adapted layer state from one rank.

    Args:
        root_rank: The rank that sends its model.
        model: A built Keras model. Unlike in Horovod it is required, because Keras 3 has no global
            list of variables.

    Raises:
        UnsupportedError: No model was given.
        MismatchError: The ranks have different models. Raised on every rank.
    """
    if model is None:
        raise UnsupportedError(
            "Keras 3 has no global list of variables; pass the model: "
            f"broadcast_global_variables({root_rank}, model), or add the callback "
            f"BroadcastGlobalVariablesCallback({root_rank}) to model.fit()"
        )
    broadcast_model(model, root_rank)


def broadcast_model(
    model: Any,
    root_rank: int,
    stays: Callable[[Any], bool] = lambda variable: False,
    optimizers: Sequence[Any] = (),
) -> bool:
    """Broadcast a model from one rank, except for the states of its random generators.

    Args:
        stays: Returns whether a variable is local to each rank.
        optimizers: Further optimizers, besides the compiled one and the model's attributes.

    Returns:
        Whether the broadcast is complete. An optimizer that is not built yet may later train
        other variables.

    Raises:
        MismatchError: The ranks have different models. Raised on every rank.
    """
    known = [getattr(model, "optimizer", None), *model_optimizers(model).values(), *optimizers]
    optimizers = list({id(x): x for x in known if x is not None}.values())
    layers = [(name, _with_numpy_arrays(state)) for name, state in read_layers(model)]
    others = _differing_layers(allgather_object([(name, _digest(state)) for name, state in layers]))
    _build_optimizers(model, optimizers)
    _check_sharded(optimizers)
    _check_passes(optimizers)
    try:
        variables = [v for v in global_variables(model, optimizers) if not stays(v)]
        named = [*variables, *_sharded_slots(optimizers)]
        adopt_names(named, optimizers, root_rank, is_keras2(model))
        broadcast_variables(variables, root_rank, layers_follow=True)
    except MismatchError as error:
        if others:
            names = ", ".join(layers[number][0] for number in others)
            raise MismatchError(f"{error}. {_ADAPTED.format(names=names)}") from error
        raise
    _broadcast_layers(model, layers, others, root_rank)
    return all(map(is_optimizer_built, optimizers))


def _build_optimizers(model: Any, optimizers: Sequence[Any]) -> None:
    """Build the optimizers that another rank has built, for example by loading a model."""
    everyone = allgather_object([is_optimizer_built(optimizer) for optimizer in optimizers])
    for optimizer, flags in zip(optimizers, zip(*everyone, strict=False), strict=False):
        if any(flags) and not all(flags):
            numbers = broadcast_object(trained_variables(optimizer, model), flags.index(True))
            if numbers is None:
                raise MismatchError(
                    f"optimizer {optimizer_name(optimizer)!r} is built on some ranks only, for "
                    "variables outside the model; call its build(variables) on all ranks"
                )
            build_optimizer(optimizer, model, numbers)


def _check_passes(optimizers: Sequence[Any]) -> None:
    """Reject optimizers that would reduce their gradients in different batches.

    Raises:
        MismatchError: The ranks accumulate gradients differently. Raised on every rank.
    """
    wrappers = [getattr(x, "distribution", None) for x in optimizers]
    # Other process sets may train other models, and a strategy lets each rank keep its own pace.
    own = [
        w.passes
        for w in wrappers
        if w is not None and w.process_set is global_process_set and w.strategy_steps is None
    ]
    for passes in zip(*allgather_object(own), strict=False):
        options = [
            f"backward_passes_per_step={number}"
            + (", average_aggregated_gradients=True" if average and number > 1 else "")
            for number, average in passes
        ]
        other = next((r for r, option in enumerate(options) if option != options[0]), None)
        if other is not None:
            raise MismatchError(
                f"the optimizer has {options[0]} on rank 0 and {options[other]} on rank {other}. "
                "A saved model does not have these options: pass them to hvd.load_model() too"
            )


def _check_sharded(optimizers: Sequence[Any]) -> None:
    """Reject a sharded optimizer whose state only some ranks have loaded.

    Raises:
        MismatchError: The other shards of that state are missing. Raised on every rank.
    """
    sharded = [
        x
        for x in optimizers
        if hasattr(x, "sharded_variables") and not getattr(x, "is_replicated", False)
    ]
    if not sharded:
        return
    steps = allgather_object(
        [int(to_numpy(step_counter(x))) for x in map(inner_optimizer, sharded)]
    )
    if any(theirs != steps[0] for theirs in steps):
        raise MismatchError(
            f"the optimizers of the ranks have taken {[theirs[0] for theirs in steps]} steps, and "
            "with shard='optimizer' no rank has the full state to broadcast: load the same model "
            "on all ranks, or let a Checkpointer restore it"
        )


def _sharded_slots(optimizers: Sequence[Any]) -> list[Any]:
    """Return the slots whose values are not broadcast, but whose shards are saved by name."""
    sharded = (x for x in optimizers if hasattr(x, "sharded_variables"))
    return [
        slot.variable for x in sharded for slot in x.sharded_variables() if not slot.is_everywhere
    ]


def global_variables(model: Any, optimizers: Sequence[Any]) -> list[Any]:
    """Return the variables of a model and its optimizers, and any others that they train."""
    variables = without_layer_state(model, model.weights)
    for optimizer in optimizers:
        trained = optimized_variables(optimizer)
        distribution = getattr(optimizer, "distribution", None)
        own = distribution.replicated_state if distribution else optimizer_variables(optimizer)
        variables += [*trained, *sort_slots(optimizer, own, [*variables, *trained])]
    return list({id(v): v for v in variables}.values())


def _differing_layers(by_rank: Sequence[Sequence[tuple[str, str | None]]]) -> list[int]:
    """Return the indices of the layers whose adapted state differs between ranks.

    Args:
        by_rank: For each rank, the name and state digest of each layer.
    """
    if len({len(layers) for layers in by_rank}) > 1:
        counts = [[name for name, _ in layers] for layers in by_rank]
        raise MismatchError(
            f"the ranks have different layers with adapted state: {counts}. Build the same model "
            "on all ranks"
        )
    same = [len({digest for _, digest in layer}) == 1 for layer in zip(*by_rank, strict=True)]
    return [number for number, equal in enumerate(same) if not equal]


def _broadcast_layers(
    model: Any, layers: list[tuple[str, LayerState]], differing: Sequence[int], root_rank: int
) -> None:
    """Copy the adapted state of the root's layers to all ranks.

    Args:
        layers: The name and state of each layer on this rank.
        differing: The indices of the layers whose state must be sent.
    """
    received = broadcast_object([layers[number][1] for number in differing], root_rank)
    unknown = []
    states: list[tuple[str, LayerState]] = [(name, None) for name, _ in layers]
    for number, state in zip(differing, received, strict=True):
        name, own = layers[number]
        if state is None:
            raise MismatchError(
                f"layer {name!r} was adapted on other ranks but not on rank {root_rank}, whose "
                "model is broadcast; call its adapt() on that rank too"
            )
        unknown.append(len(set(vocabulary_of(own)) - set(vocabulary_of(state))))
        states[number] = name, state
    by_rank = allgather_object(unknown) if differing else []
    for number, counts in zip(differing, zip(*by_rank, strict=True), strict=True):
        if any(counts):
            name = repr(layers[number][0])
            raise MismatchError(
                f"the vocabulary of layer {name} on rank {root_rank} lacks {max(counts)} of the "
                f"entries that another rank has. {_ADAPTED.format(names=name)}"
            )
    write_layers(model, states)


def _with_numpy_arrays(state: LayerState) -> LayerState:
    """Convert the tensors of a layer state to NumPy arrays, which can be sent."""
    if state is None:
        return None
    return {
        name: np.array(keras.ops.convert_to_numpy(value)) if hasattr(value, "dtype") else value
        for name, value in state.items()
    }


def _digest(state: LayerState) -> str | None:
    if state is None:
        return None
    digest: str = xxhash.xxh3_64_hexdigest(pickle.dumps(state))
    return digest


def adopt_names(
    variables: Sequence[Any], optimizers: Sequence[Any], root_rank: int, in_keras2: bool = False
) -> None:
    """Give variables the names that they have on the root, because ranks compare them by name.

    Keras numbers the layers of a process, so names depend on the models created earlier. They also
    depend on whether a layer was built on its own, as by ``adapt``, or within its model. Names that
    differ in other ways are kept, and cause an error later.
    """
    slots = {id(v) for optimizer in optimizers for v in optimizer_variables(optimizer)}
    named = [v for v in variables if in_keras2 or is_keras_variable(v)]
    names = [getattr(v, "path", v.name) for v in named]
    root_names = broadcast_object(names, root_rank)
    of_layers = [id(v) not in slots for v in named]
    if len(names) != len(root_names):
        return
    if in_keras2:
        # These names also depend on the scope in which a variable was created, so any are adopted.
        # The name of a tf.Variable goes into saved files, so it gets a path instead.
        for variable, name in zip(named, root_names, strict=True):
            variable.path = name
    elif _comparable_names(names, of_layers) == _comparable_names(root_names, of_layers):
        for variable, name in zip(named, root_names, strict=True):
            rename_variable(variable, variable.name, name)


def _comparable_names(
    names: Sequence[str], of_layers: Sequence[bool]
) -> tuple[list[str], list[int]]:
    """Return the names without Keras' numeric suffixes, and the order of those suffixes.

    Args:
        of_layers: Whether each name is ``.../layer/variable`` rather than ``optimizer/...``.
    """
    number = re.compile(r"_(\d+)(?=/|$)")
    keys = []
    for name, of_layer in zip(names, of_layers, strict=True):
        parts = name.split("/")
        short = "/".join(parts[-2:] if of_layer else [parts[0], parts[-1].split("_")[-1]])
        keys.append((number.sub("", short), [int(n) for n in number.findall(short)]))
    return [kind for kind, _ in keys], sorted(range(len(keys)), key=keys.__getitem__)
