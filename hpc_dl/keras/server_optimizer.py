"""Run the user's Keras optimizer on a parameter server, which holds slices of the variables."""

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import keras
import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.keras import backend
from hpc_dl.strategies import Piece
from hpc_dl.strategies.base import OptimizerFactory, has_gradient
from hpc_dl.strategies.server.protocol import import_object, import_path

ApplyFunction = Callable[[Sequence[Any], Sequence[Any]], None]


class VariableSpec(NamedTuple):
    """The attributes of a variable that an optimizer reads, besides its value."""

    dtype: str
    path: str
    """The variable's full name, by which optimizers may exclude it from weight decay."""
    decays: bool
    constraint: Any = None
    """Applied to the value after each step."""

    def to_json(self) -> list[Any]:
        """Serialize the attributes for a server process.

        Raises:
            OptionError: Another process could not import the constraint.
        """
        constraint = self.constraint
        if constraint is not None:
            is_object = isinstance(constraint, keras.constraints.Constraint)
            config = constraint.get_config() if is_object else None
            constraint = [import_path(type(constraint) if is_object else constraint), config]
        return [*self[:3], constraint]

    @classmethod
    def from_json(cls, values: Sequence[Any]) -> "VariableSpec":
        """Deserialize the result of ``to_json``."""
        dtype, path, decays, constraint = values
        if constraint is not None:
            name, config = constraint
            constraint = (
                import_object(name) if config is None else import_object(name).from_config(config)
            )
        return cls(dtype, path, decays, constraint)

    def variable(self, values: Array) -> Any:
        """Create a variable with these attributes."""
        *layers, name = self.path.split("/")
        with ExitStack() as scopes:
            for layer in layers:
                scopes.enter_context(keras.name_scope(layer))
            variable = keras.Variable(values, dtype=self.dtype, name=name)
        variable.constraint = self.constraint
        return variable


class Recipe(NamedTuple):
    """The class, configuration and variables from which a server recreates an optimizer."""

    kind: type
    config: dict[str, Any]
    variables: dict[str, VariableSpec]

    @classmethod
    def of(cls, optimizer: Any, variables: Mapping[str, Any]) -> "Recipe":
        """Describe an optimizer of these variables."""
        config = optimizer.get_config()
        config["learning_rate"] = float(backend.to_numpy(optimizer.learning_rate))
        decays = optimizer.weight_decay is not None
        known = {
            name: VariableSpec(
                str(v.dtype),
                getattr(v, "path", v.name),
                decays and bool(optimizer._use_weight_decay(v)),
                getattr(v, "constraint", None),
            )
            for name, v in variables.items()
        }
        return cls(type(optimizer), config, known)

    def to_json(self) -> dict[str, Any]:
        """Serialize the recipe for a server process.

        Raises:
            OptionError: Another process could not recreate this optimizer.
        """
        log_level = {k: v for k, v in os.environ.items() if k == "TF_CPP_MIN_LOG_LEVEL"}
        return {
            "adapter": __name__,
            "environment": {"KERAS_BACKEND": keras.backend.backend(), **log_level},
            "class": import_path(self.kind),
            "config": self.config,
            "variables": {name: spec.to_json() for name, spec in self.variables.items()},
        }


def optimizers(recipe_json: Mapping[str, Any]) -> OptimizerFactory:
    """Return a factory that creates a recipe's optimizer for slices of variables."""
    specs = recipe_json["variables"].items()
    variables = {name: VariableSpec.from_json(values) for name, values in specs}
    recipe = Recipe(import_object(recipe_json["class"]), recipe_json["config"], variables)
    return lambda pieces, weights: ShardOptimizer(recipe, pieces, weights)


class ShardOptimizer:
    """A copy of the user's optimizer for one server shard; implements ``ServerOptimizer``."""

    def __init__(self, recipe: Recipe, pieces: Sequence[Piece], weights: Array):
        self.dtype = weights.dtype
        self._clone: Any = recipe.kind.from_config(recipe.config)  # type: ignore[attr-defined]
        self._variables, self._slices, at = list[Any](), list[slice](), 0
        excluded = []
        for piece in pieces:
            place = slice(at, at + piece.stop - piece.start)
            spec = recipe.variables[piece.name]
            variable = spec.variable(weights[place].reshape(piece.shape).copy())
            if self._clone.weight_decay is not None and not spec.decays:
                excluded.append(variable)
            self._variables.append(variable)
            self._slices.append(place)
            at = place.stop
        if excluded:
            self._clone.exclude_from_weight_decay(var_list=excluded)
        self._clone.build(self._variables)

    def step(
        self, gradient: Array, rates: Array, scale: float, touched: Array | None = None
    ) -> None:
        """Take a step; see ``hpc_dl.strategies.ServerOptimizer``."""
        if not self._variables:
            return
        self._clone.learning_rate = float(rates[0] * scale)
        present = has_gradient(gradient, self._slices, touched)
        pairs = zip(self._slices, self._variables, present, strict=True)
        updated = [(place, v) for place, v, has in pairs if has]
        if not updated:  # Keras rejects a step without gradients.
            count_step(self._clone)
            return
        arrays = [gradient[place].reshape(v.shape).copy() for place, v in updated]
        apply_arrays(self._clone.apply, arrays, [v for _, v in updated])

    def weights(self) -> Array:
        """Return the concatenated pieces."""
        arrays = [np.ravel(backend.to_numpy(v)).astype(self.dtype) for v in self._variables]
        return np.concatenate([np.zeros(0, self.dtype), *arrays])

    def state_dict(self) -> dict[str, Any]:
        """Return the weights and the optimizer state."""
        state = [np.array(backend.to_numpy(v)) for v in self._clone.variables]
        return {"weights": self.weights(), "state": state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a state that ``state_dict`` returned."""
        for place, v in zip(self._slices, self._variables, strict=True):
            v.assign(state["weights"][place].reshape(v.shape).copy())
        for v, value in zip(self._clone.variables, state["state"], strict=True):
            v.assign(value)


def count_step(optimizer: Any) -> None:
    """Advance an optimizer's step counter, and so its schedules, without an update."""
    inner = getattr(optimizer, "inner_optimizer", optimizer)
    for part in (inner, *getattr(inner, "optimizers", ())):
        # `iterations` is not a variable if the optimizer accumulates gradients.
        getattr(part, "_iterations", part.iterations).assign_add(1)


def apply_arrays(
    apply: ApplyFunction, arrays: Sequence[Array | None], variables: Sequence[Any]
) -> None:
    """Take an optimizer step with gradients given as NumPy arrays or None."""
    tensors = [
        None if array is None else keras.ops.convert_to_tensor(array, v.dtype)
        for array, v in zip(arrays, variables, strict=True)
    ]
    with backend.without_gradients():
        apply(tensors, variables)
