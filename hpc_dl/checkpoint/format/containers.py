"""The standard containers that a state may have, and how their types are recorded."""

import sys
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any, NoReturn

from hpc_dl.core.arrays import TensorShard
from hpc_dl.errors import CheckpointError

#: The factories of a ``defaultdict`` that are saved by name. Any other is `Code`.
FACTORIES = {
    kind.__name__: kind
    for kind in (bool, int, float, str, list, tuple, dict, set, deque, OrderedDict, Counter)
}
#: The containers whose keys are positions.
_SEQUENCES = (list, tuple, deque)


@dataclass(frozen=True)
class Code:
    """A placeholder for a function or a class, which a checkpoint does not contain."""

    name: str

    def __call__(self) -> NoReturn:
        """Raise an error. Only a callable can be the factory of a ``defaultdict``."""
        raise CheckpointError(f"{self.name} is code, which the checkpoint does not contain")


def items_of(x: Any) -> Iterable[tuple[Any, Any]] | None:
    """Return the keys or indices of a dict, list, tuple or deque with their values, else None."""
    if isinstance(x, dict):
        return x.items()
    if isinstance(x, _SEQUENCES) and not isinstance(x, TensorShard):
        return enumerate(x)
    return None


def map_values(convert: Callable[[Any], Any], x: Any) -> Any:
    """Return a container like ``x`` with converted values; any other object is returned as is."""
    if type(x) is dict:
        return {key: convert(value) for key, value in x.items()}
    if type(x) is list:
        return list(map(convert, x))
    items = items_of(x)
    return x if items is None else like(x, {key: convert(value) for key, value in items})


def like(x: Any, items: dict[Any, Any]) -> Any:
    """Return a container of the standard type of ``x``, given its new `items_of`."""
    if type(x) is dict:
        return items
    if isinstance(x, defaultdict):
        return defaultdict(x.default_factory, items)
    if isinstance(x, dict):
        return next((kind(items) for kind in (OrderedDict, Counter) if isinstance(x, kind)), items)
    if isinstance(x, deque):
        return deque(items.values(), x.maxlen)
    if isinstance(x, list):
        return list(items.values())
    if _is_named_tuple(type(x)):
        return tuple.__new__(type(x), items.values())
    torch = sys.modules.get("torch")
    return x if torch is not None and isinstance(x, torch.Size) else tuple(items.values())


def describe_container(x: Mapping[Any, Any] | tuple[Any, ...] | deque[Any]) -> list[Any] | None:
    """Return the type of a container as JSON, or None if it is restored as a dict or a tuple."""
    if isinstance(x, defaultdict):
        factory: Any = x.default_factory
        if isinstance(factory, Code):
            return ["defaultdict", "code", factory.name]
        return ["defaultdict", factory.__name__] if factory in FACTORIES.values() else None
    if isinstance(x, OrderedDict | Counter):
        return ["Counter" if isinstance(x, Counter) else "OrderedDict"]
    if isinstance(x, deque):
        return ["deque", x.maxlen]
    kind: Any = type(x)
    if _is_named_tuple(kind):
        return ["namedtuple", kind.__module__, kind.__qualname__, list(kind._fields)]
    return None


def build_container(description: list[Any], plain: Any) -> Any:
    """Convert a dict or a tuple to the type that `describe_container` has described."""
    match description:
        case ["defaultdict", "code", name]:
            return defaultdict(Code(name), plain)
        case ["defaultdict", name]:
            return defaultdict(FACTORIES[name], plain)
        case ["OrderedDict" | "Counter" as name]:
            return FACTORIES[name](plain)
        case ["deque", longest]:
            return deque(plain, longest)
        case ["namedtuple", module, name, fields] if len(fields) == len(plain):
            return tuple.__new__(_named_tuple(module, name, tuple(fields)), plain)
    raise ValueError(f"{description} is unknown")


def _is_named_tuple(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields")


def _named_tuple(module: str, name: str, fields: tuple[str, ...]) -> Any:
    """Return the class of this name if it is already defined, or else one with the same fields."""
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if _is_named_tuple(found) and found._fields == fields:
        return found
    return _new_named_tuple(name.rpartition(".")[2], fields)


@cache
def _new_named_tuple(name: str, fields: tuple[str, ...]) -> Any:
    return namedtuple(name, fields, rename=True)
