"""Run the user's torch optimizer on a parameter server, which holds slices of the parameters."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import torch_view
from hpc_dl.errors import OptionError
from hpc_dl.strategies import Piece
from hpc_dl.strategies.base import OptimizerFactory, has_gradient
from hpc_dl.strategies.server.protocol import import_object, import_path
from hpc_dl.torch.parameters import change_rates, keeping_state_dtypes, rates_of

#: PyTorch's optimizers that update each element independently, so that parameters may be split.
ELEMENTWISE_OPTIMIZERS = (
    *(torch.optim.SGD, torch.optim.ASGD, torch.optim.RMSprop, torch.optim.Rprop),
    *(torch.optim.Adam, torch.optim.AdamW, torch.optim.Adamax, torch.optim.NAdam),
    *(torch.optim.RAdam, torch.optim.Adagrad, torch.optim.Adadelta),
)
#: The attributes that wrapping adds to an optimizer.
_ADDED = (
    "_strategy_session",
    "_model",
    "_given",
    "_own_step",
    "_inner_hooks",
    "_has_rank_states",
    "step",
)


class Recipe(NamedTuple):
    """The class, options and attributes from which a server recreates an optimizer."""

    kind: type
    groups: list[tuple[dict[str, Any], set[str]]]
    """The options of each group, and the names of its parameters."""
    defaults: dict[str, Any]
    others: dict[str, Any]
    """The attributes that the optimizer's class adds to those of ``torch.optim.Optimizer``."""

    @classmethod
    def of(cls, optimizer: Any, kind: type, names: Mapping[int, str]) -> "Recipe":
        """Describe an optimizer.

        Args:
            kind: The user's class; ``optimizer`` may be an instance of a subclass.
            names: The names of the parameters, by their ``id``.
        """
        groups = [
            (
                {key: value for key, value in group.items() if key != "params"},
                {names[id(p)] for p in group["params"] if id(p) in names},
            )
            for group in optimizer.param_groups
        ]
        plain = vars(torch.optim.SGD([torch.zeros(1)], lr=1.0))
        others = {k: v for k, v in vars(optimizer).items() if k not in plain and k not in _ADDED}
        return cls(kind, groups, getattr(optimizer, "defaults", {}), others)

    def make(self, groups: Sequence[dict[str, Any]]) -> Any:
        """Create an optimizer with the same attributes for other parameter groups."""
        made: Any = object.__new__(self.kind)
        torch.optim.Optimizer.__init__(made, groups, self.defaults)
        for key, value in self.others.items():
            setattr(made, key, value)
        return made

    def to_json(self) -> dict[str, Any]:
        """Serialize the recipe for a server process.

        Raises:
            OptionError: Another process could not recreate this optimizer.
        """
        return {
            "adapter": __name__,
            "class": import_path(self.kind),
            "groups": [[_to_json(options), sorted(names)] for options, names in self.groups],
            "defaults": _to_json(self.defaults),
            "others": _to_json(self.others),
        }

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> "Recipe":
        """Deserialize the result of ``to_json``."""
        groups = [(options, set(names)) for options, names in values["groups"]]
        return cls(import_object(values["class"]), groups, values["defaults"], values["others"])


def _to_json(options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the scalar tensors among an optimizer's options to plain numbers."""
    result = {
        key: value.item() if isinstance(value, torch.Tensor) and value.numel() == 1 else value
        for key, value in options.items()
    }
    for key, value in result.items():
        items = value if isinstance(value, list | tuple) else [value]
        if not all(x is None or isinstance(x, bool | int | float | str) for x in items):
            raise OptionError(
                f"{key}={value!r} of the optimizer cannot be sent to server processes; they accept "
                "numbers, strings, and lists of them"
            )
    return result


def optimizers(recipe_json: Mapping[str, Any]) -> OptimizerFactory:
    """Return a factory that creates a recipe's optimizer for slices of parameters."""
    recipe = Recipe.from_json(recipe_json)
    return lambda pieces, weights: ShardOptimizer(recipe, pieces, weights)


class ShardOptimizer:
    """A copy of the user's optimizer for one server shard; implements ``ServerOptimizer``."""

    def __init__(self, recipe: Recipe, pieces: Sequence[Piece], weights: Array):
        self._flat = weights.copy()
        whole, at = torch_view(self._flat), 0
        self._parts: list[torch.nn.Parameter] = []
        self._slices: list[slice] = []
        for piece in pieces:
            end = at + piece.stop - piece.start
            self._parts.append(torch.nn.Parameter(whole[at:end].view(piece.shape)))
            self._slices.append(slice(at, end))
            at = end
        pairs = list(zip(pieces, self._parts, strict=True))
        groups = [
            {**options, "params": [part for piece, part in pairs if piece.name in names]}
            for options, names in recipe.groups
        ]
        self._clone = recipe.make(groups)
        self._worker_rates = rates_of(self._clone)
        """The last rates that a worker has sent."""

    def step(
        self, gradient: Array, rates: Array, scale: float, touched: Array | None = None
    ) -> None:
        """Take a step; see ``hpc_dl.strategies.ServerOptimizer``."""
        if not self._parts:
            return
        whole = torch_view(gradient)
        present = has_gradient(gradient, self._slices, touched)
        for part, place, has in zip(self._parts, self._slices, present, strict=True):
            part.grad = whole[place].view(part.shape) if has else None
        change_rates(self._clone, self._worker_rates, rates)
        self._worker_rates = rates
        own = [group["lr"] for group in self._clone.param_groups]
        for group in self._clone.param_groups:
            group["lr"] = group["lr"] * scale
        self._clone.step()
        for group, rate in zip(self._clone.param_groups, own, strict=True):
            group["lr"] = rate

    def weights(self) -> Array:
        """Return the concatenated pieces. The array is valid until the next step."""
        return self._flat

    def state_dict(self) -> dict[str, Any]:
        """Return the weights and the optimizer state as arrays and numbers."""
        state = self._clone.state_dict()["state"]
        return {
            "weights": self._flat.copy(),
            "state": {
                str(number): {
                    key: x.numpy().copy() if isinstance(x, torch.Tensor) else x
                    for key, x in entry.items()
                }
                for number, entry in state.items()
            },
            "rates": [rates_of(self._clone), self._worker_rates],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a state that ``state_dict`` returned."""
        self._flat[:] = state["weights"]
        groups = self._clone.state_dict()["param_groups"]
        entries = {
            int(number): {
                key: torch.from_numpy(np.array(x)) if isinstance(x, np.ndarray) else x
                for key, x in entry.items()
            }
            for number, entry in state["state"].items()
        }
        with keeping_state_dtypes():
            self._clone.load_state_dict({"state": entries, "param_groups": groups})
        if "rates" in state:  # Missing in checkpoints of the first release.
            own, self._worker_rates = state["rates"]
            change_rates(self._clone, rates_of(self._clone), own)
