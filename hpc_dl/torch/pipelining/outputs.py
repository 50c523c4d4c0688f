"""Inspect and combine the outputs of a model, in whatever containers it returns them."""

import copy
from collections import UserDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn

import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._pytree import tree_leaves, tree_map

from hpc_dl.errors import UnsupportedError


class Unavailable:
    """Placeholder for an output that a pipeline cannot compute. Any use raises an error.

    Models often return more than the loss needs, so such an output is not an error by itself.
    """

    def __init__(self, reason: str):
        self._reason = reason

    def __repr__(self) -> str:
        return f"<not available in a pipeline: {self._reason}>"

    def refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Raise the error that explains why this output is missing."""
        raise UnsupportedError(f"a pipeline cannot compute this output: {self._reason}")

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # copy, pickle and pytree probe for such names
            raise AttributeError(name)
        self.refuse()

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        next(x for x in tree_leaves((args, kwargs)) if isinstance(x, cls)).refuse()

    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __pow__ = __neg__ = refuse
    __truediv__ = __rtruediv__ = __matmul__ = __lt__ = __gt__ = __le__ = __ge__ = refuse
    __rpow__ = __rmatmul__ = refuse
    __bool__ = __float__ = __int__ = __len__ = __iter__ = __getitem__ = refuse


def entries(output: Any) -> dict[Any, Any]:
    """Return the items of a container by key, index or attribute name; none for other objects."""
    if isinstance(output, Mapping):
        return dict(output)
    if isinstance(output, tuple | list):
        return dict(enumerate(output))
    if isinstance(output, torch.Tensor) or callable(output):
        return {}
    attributes = getattr(output, "__dict__", None)
    if attributes is None:
        slots = getattr(output, "__slots__", ())
        attributes = {name: getattr(output, name) for name in slots if hasattr(output, name)}
    has_tensors = any(isinstance(x, torch.Tensor) for x in tree_leaves(list(attributes.values())))
    return dict(attributes) if has_tensors else {}


def with_entries(output: Any, new: Mapping[Any, Any]) -> Any:
    """Return a shallow copy of a container in which some items are replaced."""
    if isinstance(output, tuple | list):
        items = [new.get(index, x) for index, x in enumerate(output)]
        return getattr(output, "_make", type(output))(items)
    if isinstance(output, Mapping):
        # The copy of another kind of mapping might share its items with the original.
        mapping = copy.copy(output) if isinstance(output, dict | UserDict) else dict(output)
        for key, x in new.items():
            mapping[key] = x
        return mapping
    record = copy.copy(output)
    for name, x in new.items():
        object.__setattr__(record, name, x)  # A dataclass may be frozen.
    return record


def map_leaves(function: Callable[..., Any], *outputs: Any) -> Any:
    """Apply ``tree_map``, and also descend into dataclasses and other objects that hold tensors."""

    def visit(*leaves: Any) -> Any:
        items = [entries(leaf) for leaf in leaves]
        if not items[0]:
            return function(*leaves)
        return with_entries(leaves[0], map_leaves(function, *items))

    return tree_map(visit, *outputs)


def all_tensors(output: Any) -> list[torch.Tensor]:
    """Return the tensors that ``map_leaves`` visits."""
    found = []
    for leaf in tree_leaves(output):
        if isinstance(leaf, torch.Tensor):
            found.append(leaf)
        elif items := entries(leaf):
            found += all_tensors(items)
    return found


def without_fakes(output: Any, unavailable: Mapping[Any, str]) -> Any:
    """Replace everything in an output that the last stage could not compute by placeholders.

    Args:
        unavailable: the reason, for each entry that is known to be incomplete.
    """
    if unavailable:
        output = with_entries(output, {key: Unavailable(why) for key, why in unavailable.items()})
    if not any(isinstance(x, FakeTensor) for x in all_tensors(output)):
        return output
    placeholder = Unavailable(
        "it is computed outside the layers from a parameter or buffer of another stage. Compute it "
        "in the layer that owns this tensor, and return it from there"
    )
    return map_leaves(lambda x: placeholder if isinstance(x, FakeTensor) else x, output)


def computed(value: Any, function: str) -> Any:
    """Return the result of a loss function or metric, after checking that it is no placeholder.

    Raises:
        UnsupportedError: it depends on something that is on another rank.
    """
    if isinstance(value, Unavailable):
        value.refuse()
    if isinstance(value, FakeTensor):
        raise UnsupportedError(
            f"{function} uses a parameter or an attribute of a layer that is on another rank. Let "
            "that layer return its term of the loss, and let the model return the sum"
        )
    return value


def join(parts: Sequence[Any]) -> Any:
    """Combine the outputs of micro-batches: concatenate tensors, and average scalars."""
    return parts[0] if len(parts) == 1 else map_leaves(_join, *parts)


def _join(*values: Any) -> Any:
    first = values[0]
    if isinstance(first, torch.Tensor) and first.ndim:
        return torch.cat(values)
    if isinstance(first, torch.Tensor) and (first.is_floating_point() or first.is_complex()):
        return torch.stack(values).mean()
    if isinstance(first, torch.Tensor | int | float) and any(x != first for x in values[1:]):
        if isinstance(first, float):
            return sum(values) / len(values)
        return Unavailable(
            "it is an integer that differs between micro-batches. Return one value per sample, or "
            "a floating-point mean"
        )
    return first
