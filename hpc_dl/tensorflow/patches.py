"""Patches of TensorFlow, and of Keras 2 for scripts without the Keras adapter. Tested on 2.22."""

import functools
from collections.abc import Callable
from types import ModuleType
from typing import Any

from hpc_dl.core.patching import patch

_FUNCTIONS = "tensorflow.python.eager.polymorphic_function.concrete_function"


@patch(
    "tensorflow",
    replaces=[f"{_FUNCTIONS}:ConcreteFunction._trackable_children"],
    reads=["tensorflow.python.saved_model.registration:register_serializable"],
    feature="tf.saved_model.save for functions with collectives",
)
def save_when_captured(_: ModuleType, kind: type, find_variable: Callable[[], Any]) -> None:
    """Save a variable with each function that uses it, although no object of the script owns it.

    ``tf.saved_model.save`` rejects a function that captures such a variable.

    Args:
        kind: The class of the variable, which restores it.
        find_variable: Returns the variable, or None if it has not been created.
    """
    from tensorflow.python.eager.polymorphic_function.concrete_function import ConcreteFunction
    from tensorflow.python.saved_model.registration import register_serializable

    register_serializable("hpc_dl", "CallCounter")(kind)
    original = ConcreteFunction._trackable_children

    @functools.wraps(original)
    def children(self: Any, save_type: str = "checkpoint", **kwargs: Any) -> Any:
        found, variable = original(self, save_type, **kwargs), find_variable()
        if save_type == "checkpoint" or variable is None:
            return found
        if any(captured is variable.handle for captured in self.captured_inputs):
            return {**found, "hpc_dl_calls": variable}
        return found

    ConcreteFunction._trackable_children = children


@patch("tf_keras", replaces=["layers.BatchNormalization.build"], feature="synchronized=True")
def synchronize_on_demand(keras: ModuleType, synchronize: Callable[[], None]) -> None:
    """Call ``synchronize``, which loads Keras 3, only when a synchronized layer is built."""
    original = keras.layers.BatchNormalization.build

    @functools.wraps(original)
    def build(self: Any, input_shape: Any) -> None:
        if self.synchronized:
            synchronize()
        original(self, input_shape)

    keras.layers.BatchNormalization.build = build


@patch(
    "tf_keras",
    replaces=["layers.BatchNormalization.get_config"],
    feature="synchronized=True in saved models",
)
def save_synchronized(keras: ModuleType) -> None:
    """Keep ``synchronized=True`` in a layer's config, where Keras 2 omits it.

    A loaded or cloned model would otherwise train on the statistics of each rank alone.
    """
    layer = keras.layers.BatchNormalization
    original = layer.get_config

    @functools.wraps(original)
    def get_config(self: Any) -> Any:
        # The constructor of a subclass may not take the argument.
        is_lost = type(self) is layer and self.synchronized
        return {**original(self), "synchronized": True} if is_lost else original(self)

    layer.get_config = get_config
