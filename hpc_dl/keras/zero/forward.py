"""Let a Keras model wait for each weight that the ranks still exchange only when it needs it."""

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import keras

from hpc_dl.errors import OptionError
from hpc_dl.keras import backend
from hpc_dl.keras.zero.parts import ShardedWeights

Method = Callable[..., Any]
#: On TensorFlow, the model whose training step receives each of the weights.
_trained_by = weakref.WeakKeyDictionary[ShardedWeights, Callable[[], Any]]()


class AwaitedVariable(keras.Variable):
    """A variable that is read or assigned only when the weights of the last step are there."""

    _weights: ShardedWeights

    @property
    def value(self) -> Any:
        """The tensor of the backend."""
        self._weights.wait(self)
        return super().value

    def assign(self, value: Any) -> Any:
        """Replace the value."""
        self._weights.wait(self)
        return super().assign(value)


def gather_during_forward(model: Any, variables: Sequence[Any], weights: ShardedWeights) -> None:
    """Have a step only begin to exchange weights, and what uses them wait.

    Args:
        variables: all that the optimizer trains.

    Raises:
        OptionError: one would not wait for these weights.
    """
    for variable in variables:
        is_own = isinstance(variable, AwaitedVariable) and variable._weights is weights
        if type(variable) is not keras.Variable and not is_own:
            raise OptionError(
                f"gather_during_forward(): {variable.name!r} is no plain keras.Variable, or waits "
                "for the weights of another optimizer already; leave the call out"
            )
    weights.wait()
    weights.in_background = True
    for variable in variables:
        variable._weights, variable.__class__ = weights, AwaitedVariable
    model.export = _after(weights.wait, model.export)
    model.fit = _before(weights.wait, model.fit)
    if backend.NAME == "torch":
        # Torch reads the parameters of its own modules, past Keras' variables.
        for layer in model._flatten_layers():
            if isinstance(layer, keras.layers.TorchModuleWrapper):
                own = list(layer.trainable_variables)
                layer.register_forward_pre_hook(functools.partial(_wait_for, weights, own))
        model.register_state_dict_pre_hook(lambda *_: weights.wait())
        model.register_load_state_dict_pre_hook(lambda *_: weights.wait())
        return
    # A graph receives all buffers first, and runs each layer as soon as that has its variables.
    model.train_step, model.train_function = _after(weights.wait, model.train_step), None
    _trained_by[weights] = weakref.ref(model)
    _wait_before_other_graphs()


@functools.cache
def _wait_before_other_graphs() -> None:
    """Let all models wait before they train, test or predict: they may share those layers."""

    def waiting(make_function: Method, trains: bool) -> Method:
        @functools.wraps(make_function)
        def wait_and_make(model: Any, *arguments: Any, **options: Any) -> Any:
            for weights, own in list(_trained_by.items()):
                if not (trains and own() is model):
                    weights.wait()
            return make_function(model, *arguments, **options)

        return wait_and_make

    for kind in ("train", "test", "predict"):
        name = f"make_{kind}_function"  # Keras calls it each time.
        setattr(keras.Model, name, waiting(getattr(keras.Model, name), kind == "train"))


def _wait_for(weights: ShardedWeights, variables: Sequence[Any], *_: Any) -> None:
    for variable in variables:
        weights.wait(variable)


def _after(wait: Callable[[], None], method: Method) -> Method:
    def wait_and_call(*arguments: Any, **options: Any) -> Any:
        backend.without_autograph(wait)()
        return method(*arguments, **options)

    return wait_and_call


def _before(wait: Callable[[], None], method: Method) -> Method:
    def call_and_wait(*arguments: Any, **options: Any) -> Any:
        result = method(*arguments, **options)
        wait()
        return result

    return call_and_wait
