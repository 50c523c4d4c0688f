"""Checkpointing of the state that Keras layers keep outside their variables, such as vocabularies.

Keras itself saves it in assets and configurations. Some layers, such as Normalization, cache values
of their variables, and must read them again after these were assigned.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import keras
import numpy as np

from hpc_dl.core.arrays.convert import is_keras_variable
from hpc_dl.training.keras_api import is_keras2, keras_of

#: Arrays by name, or None if the layer has not been adapted yet.
LayerState = dict[str, Any] | None


class StateAccess(NamedTuple):
    """Reads and writes the state of one kind of layer."""

    read: Callable[[Any], LayerState]
    write: Callable[[Any, Any], None]


def read_layers(thing: Any) -> list[tuple[str, LayerState]]:
    """Return (name, state) for each layer that may keep state outside its variables, in order."""
    return [(layer.name, kind.read(layer)) for layer, kind in _stateful_layers(thing)]


def write_layers(thing: Any, saved: Sequence[tuple[str, LayerState]]) -> None:
    """Load the result of `read_layers` into an identical model, then call `refresh_layers`."""
    for (layer, kind), (_, state) in zip(_stateful_layers(thing), saved, strict=True):
        if state is not None or kind.write is _set_own_state:
            kind.write(layer, state or {})
    refresh_layers(thing)


def refresh_layers(thing: Any) -> None:
    """Make layers reread their variables after an assignment.

    Compiled functions have captured the old values, so they are recompiled.
    """
    layers = thing._flatten_layers()
    readers = [
        layer
        for layer in layers
        if hasattr(layer, "finalize_state") and layer.weights and not _weights_are_state(layer)
    ]
    for layer in readers:
        layer.finalize_state()
    if not readers and next(_stateful_layers(thing), None) is None:
        return
    for layer in layers:
        for use in ("train", "test", "predict"):
            if getattr(layer, f"{use}_function", None) is not None:
                getattr(layer, f"make_{use}_function")(force=True)


def without_layer_state(thing: Any, variables: Sequence[Any]) -> list[Any]:
    """Return the variables of a model or layer, except those that `read_layers` covers."""
    layers = filter(_weights_are_state, thing._flatten_layers())
    covered = {id(weight) for layer in layers for weight in layer.weights}
    return [variable for variable in variables if id(variable) not in covered]


def _weights_are_state(layer: Any) -> bool:
    """Return whether Keras 2 lists a layer's tables as weights, which have no fixed shape."""
    if not is_keras2(layer):
        return False
    layers = keras_of(layer).layers
    return isinstance(layer, layers.StringLookup | layers.IntegerLookup | layers.Discretization)


def vocabulary_of(state: LayerState) -> list[Any]:
    """Return the vocabulary in the state of a layer; empty if it has none."""
    if state is None or "vocabulary" not in state:
        return []
    array = np.asarray(state["vocabulary"])
    found: list[Any] = json.loads(array.tobytes()) if array.dtype == np.uint8 else array.tolist()
    return found


def _stateful_layers(thing: Any) -> Iterator[tuple[Any, StateAccess]]:
    layers = keras_of(thing).layers
    for layer in thing._flatten_layers():
        if isinstance(layer, layers.StringLookup | layers.IntegerLookup):
            yield layer, StateAccess(_vocabulary, _set_vocabulary)
        elif isinstance(layer, layers.Discretization):
            yield layer, StateAccess(_boundaries, _set_boundaries)
        elif isinstance(layer, layers.Normalization) and layer.input_mean is not None:
            yield layer, StateAccess(_moments, _set_moments)
        elif isinstance(layer, keras.layers.TorchModuleWrapper):
            yield layer, StateAccess(_buffers, _set_buffers)
        elif _has_own_loading(layer):
            yield layer, StateAccess(_own_state, _set_own_state)


#: Vocabularies by their tables, which never change; reading a long one takes seconds.
_tables: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()


def _vocabulary(layer: Any) -> LayerState:
    table = layer.lookup_table
    if table not in _tables:
        tokens = layer.get_vocabulary(include_special_tokens=False)
        if not tokens:
            return None
        # Strings are stored as bytes, because an array is much faster to write than a list.
        texts = layer.vocabulary_dtype == "string"
        _tables[table] = np.frombuffer(json.dumps(tokens).encode(), np.uint8) if texts else tokens
    state = {"vocabulary": np.array(_tables[table])}
    if layer.output_mode == "tf_idf":
        state["idf_weights"] = layer.idf_weights_const.numpy()
    return state


def _set_vocabulary(layer: Any, state: Mapping[str, Any]) -> None:
    tokens, weights = vocabulary_of(dict(state)), state.get("idf_weights")
    if weights is None:
        layer.set_vocabulary(tokens)
        return
    first = layer._token_start_index()
    layer.set_vocabulary(tokens, weights[first : first + len(tokens)])
    layer.load_own_variables(state)  # also the weights of what is not in the vocabulary


def _boundaries(layer: Any) -> LayerState:
    known = layer.bin_boundaries
    return None if known is None else {"boundaries": np.array(known, np.float64)}


def _set_boundaries(layer: Any, state: Mapping[str, Any]) -> None:
    layer.bin_boundaries = state["boundaries"].tolist()


def _moments(layer: Any) -> LayerState:
    """Return the mean and variance that were passed to the layer, which may be one rank's."""
    given = {"mean": layer.input_mean, "variance": layer.input_variance}
    return {name: np.array(keras.ops.convert_to_numpy(value)) for name, value in given.items()}


def _set_moments(layer: Any, state: Mapping[str, Any]) -> None:
    layer.input_mean, layer.input_variance = state["mean"], state["variance"]
    if layer.built:
        layer.build(layer._build_input_shape)


def _buffers(layer: Any) -> LayerState:
    """Return a torch module's state other than its parameters, such as BatchNorm statistics."""
    parameters = dict(layer.module.named_parameters(remove_duplicate=False))
    state = layer.module.state_dict()
    return {name: value for name, value in state.items() if name not in parameters}


def _set_buffers(layer: Any, state: Mapping[str, Any]) -> None:
    tensors = {name: keras.ops.convert_to_tensor(value) for name, value in state.items()}
    layer.module.load_state_dict(tensors, strict=False)


def _has_own_loading(layer: Any) -> bool:
    """Return whether a user's layer overrides how Keras loads it."""
    return not str(layer.load_own_variables.__module__).startswith(("keras.", "tf_keras."))


def _own_state(layer: Any) -> LayerState:
    """Return the state that a layer saves in addition to its variables."""
    store = _store(layer)
    return {name: value for name, value in store.items() if not is_keras_variable(value)}


def _set_own_state(layer: Any, state: Mapping[str, Any]) -> None:
    """Load ``state`` into a layer, keeping the current values of its variables."""
    layer.load_own_variables({**_store(layer), **state})


def _store(layer: Any) -> dict[str, Any]:
    store: dict[str, Any] = {}
    layer.save_own_variables(store)
    return store
