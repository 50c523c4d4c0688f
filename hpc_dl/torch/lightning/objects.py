"""Store the Python objects in a Lightning checkpoint as plain data, without pickle.

Hooks may put anything into a checkpoint. Containers and records are stored with the name of their
class. Loading imports nothing, and instantiates only classes of the kinds listed in `_contents`.
"""

import dataclasses
import datetime
import sys
from argparse import Namespace
from collections import Counter, UserDict, defaultdict, deque
from collections.abc import Mapping
from enum import Enum
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from hpc_dl.checkpoint.format.tree import flatten
from hpc_dl.errors import CheckpointError

_CLASS = "hpc_dl.class"
_RECORDS = (Namespace, SimpleNamespace, UserDict)
_DATES = (datetime.date, datetime.time)


class _UnsupportedValueError(Exception):
    """A value cannot be stored; the argument is the name of its type."""


def encode(state: Mapping[Any, Any], left_out: list[str], path: str = "") -> dict[Any, Any]:
    """Return a copy of a state that a `Checkpointer` can save. Tensors are not copied.

    Args:
        state: A nested state.
        left_out: Receives the path and type of each entry that cannot be stored.
        path: The path of ``state``.
    """
    encoded = {}
    for key, value in state.items():
        try:
            encoded[_checked(key)] = _encode(value, left_out, f"{path}{key}/")
        except _UnsupportedValueError as error:
            left_out.append(f"{path}{key} ({error})")
    return encoded


def _encode(value: Any, left_out: list[str], path: str) -> Any:
    if value is None or type(value) in (bool, int, float, str, bytes):
        return value
    if type(value) in (list, tuple):
        return type(value)(_encode(item, left_out, path) for item in value)
    kind, contents = type(value), _contents(value)
    name = f"{kind.__module__}:{kind.__qualname__}"
    if contents is not None and _find(name) is kind:
        return {_CLASS: name, "contents": _encode(contents, left_out, path)}
    if isinstance(value, Mapping):
        return encode(value, left_out, path)
    if isinstance(value, list | tuple) and not isinstance(value, torch.Size):
        return [_encode(item, left_out, path) for item in value]
    return _checked(value)


def _checked(value: Any) -> Any:
    if type(value) not in (str, int):
        try:
            flatten(value)
        except CheckpointError:
            raise _UnsupportedValueError(type(value).__name__) from None
    return value


def _contents(value: Any) -> Any:
    """Return the data from which `_build` recreates an object, or None for other objects."""
    if isinstance(value, Enum):
        return [value.value]
    if isinstance(value, PurePath | torch.device):
        return str(value)
    if isinstance(value, _DATES):
        return value.isoformat()
    if isinstance(value, datetime.timedelta):
        return [value.days, value.seconds, value.microseconds]
    if type(value) in (set, frozenset) or (isinstance(value, tuple) and hasattr(value, "_make")):
        return list(value)
    if type(value) is deque:
        return [list(value), value.maxlen]
    if type(value) is Counter:
        return dict(value)
    if type(value) is defaultdict and value.default_factory in (list, dict, set, int, float):
        return [value.default_factory(), dict(value)]
    if isinstance(value, _RECORDS):
        return dict(vars(value))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return None


def _build(kind: Any, contents: Any) -> Any:
    if issubclass(kind, Enum | datetime.timedelta) or kind is deque:
        return kind(*contents)
    if issubclass(kind, PurePath) or kind in (torch.device, set, frozenset, Counter):
        return kind(contents)
    if issubclass(kind, _DATES):
        return kind.fromisoformat(contents)
    if issubclass(kind, tuple):
        return tuple.__new__(kind, contents)
    if kind is defaultdict:
        return defaultdict(type(contents[0]), contents[1])
    if not issubclass(kind, _RECORDS) and not dataclasses.is_dataclass(kind):
        raise CheckpointError(f"the checkpoint names {kind}, which is not a container or a record")
    record = (
        SimpleNamespace.__new__(kind) if issubclass(kind, SimpleNamespace) else object.__new__(kind)
    )
    for name, value in contents.items():
        object.__setattr__(record, name, value)  # A dataclass may be frozen.
    return record


def _find(name: str) -> type | None:
    module, _, qualified = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in qualified.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found if isinstance(found, type) else None


def decode(state: Any) -> Any:
    """Return a deep copy of the state that `encode` was given.

    Raises:
        CheckpointError: The class of an object is not defined in this process.
    """
    if type(state) in (list, tuple):
        return type(state)(decode(item) for item in state)
    if isinstance(state, torch.Tensor):
        return state.clone()
    if isinstance(state, np.ndarray):
        return state.copy()
    if not isinstance(state, dict):
        return state
    if _CLASS not in state:
        return {key: decode(value) for key, value in state.items()}
    kind = _find(state[_CLASS])
    if kind is None:
        raise CheckpointError(
            f"the checkpoint contains an instance of {state[_CLASS]}, which is not defined; import "
            "its module before calling fit()"
        )
    return _build(kind, decode(state["contents"]))
