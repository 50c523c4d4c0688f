"""A backup of a stream's batch, in case the stream overwrites it while the loader reads ahead.

A part of the batch is replaced by its copy only if it has changed, because a loop may update the
stream's data by writing to a batch, as it can with torch's loader.
"""

import copy
import dataclasses
import operator
from collections import UserDict
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch

#: Returns an object as it was at its backup: the object itself if it is unchanged, or else a copy.
Restore = Callable[[], Any]

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def back_up(part: Any) -> Restore:
    """Copy the arrays and containers of a batch. ``deepcopy`` would copy all that a view is of."""
    # A class with its own constructor may refuse a copy, and an inference tensor has no version.
    with suppress(Exception):
        if isinstance(part, torch.Tensor) and not part.requires_grad:
            return _back_up_tensor(part)
        if isinstance(part, np.ndarray):
            return _back_up_array(part)
        if type(part) in (list, tuple):
            return _back_up_sequence(part, type(part))
        if isinstance(part, tuple) and hasattr(part, "_make"):
            return _back_up_sequence(part, part._make)
        if isinstance(part, dict | UserDict):
            return _back_up_mapping(part)
        kind: type[object] = type(part)
        has_identity = kind.__eq__ is object.__eq__  # A copy would not find it in a dict.
        if dataclasses.is_dataclass(part) and hasattr(part, "__dict__") and not has_identity:
            return _back_up_dataclass(part)
    return lambda: part


def _back_up_tensor(tensor: torch.Tensor) -> Restore:
    clone = tensor.clone()
    attributes = dict(vars(tensor))

    def replacement() -> torch.Tensor:
        # Only a process that uses CUDA has pinned memory, and the question would initialize it.
        is_pinned = torch.cuda.is_initialized() and tensor.is_pinned()
        result = clone.pin_memory() if is_pinned else clone
        vars(result).update(attributes)
        return result

    if not tensor.is_cpu or tensor.layout != torch.strided or tensor.is_nested:
        # Comparing values would make the host wait for the GPU in every step.
        version = tensor._version
        return lambda: tensor if tensor._version == version else replacement()
    # The version counter would miss a write through NumPy, and count one to another row.
    before = _bits_of(clone)
    return lambda: tensor if torch.equal(_bits_of(tensor), before) else replacement()


def _bits_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's values as integers, since NaN differs from itself."""
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    return tensor.resolve_neg().view(_INTEGERS[tensor.element_size()])


def _back_up_array(array: np.ndarray[Any, Any]) -> Restore:
    clone = array.copy(order="K")
    if array.dtype.kind in "biuf" and array.itemsize in _INTEGERS:
        bits = f"i{array.itemsize}"
        return lambda: array if np.array_equal(array.view(bits), clone.view(bits)) else clone
    before = array.tobytes()  # A copy omits the padding of a structured array.
    return lambda: array if array.tobytes() == before else clone


def _back_up_sequence(sequence: Sequence[Any], make: Callable[[list[Any]], Any]) -> Restore:
    backups = [back_up(item) for item in sequence]

    def restore() -> Any:
        items = [backup() for backup in backups]
        return sequence if _are_identical(sequence, items) else make(items)

    return restore


def _back_up_mapping(mapping: MutableMapping[Any, Any]) -> Restore:
    clone = copy.copy(mapping)
    if getattr(mapping, "__dict__", None) is mapping:  # Its items are also its attributes.
        clone.__dict__ = clone  # type: ignore[assignment]
    backups = {key: back_up(value) for key, value in mapping.items()}

    def restore() -> Any:
        items = {key: backup() for key, backup in backups.items()}
        if _are_identical(_entries(mapping), _entries(items)):
            return mapping
        with suppress(Exception):  # An immutable subclass.
            for key, value in items.items():
                clone[key] = value
        return clone

    return restore


def _back_up_dataclass(instance: Any) -> Restore:
    clone = copy.copy(instance)
    backup = _back_up_mapping(vars(instance))

    def restore() -> Any:
        fields = backup()
        if fields is vars(instance):
            return instance
        vars(clone).update(fields)
        return clone

    return restore


def _entries(mapping: Mapping[Any, Any]) -> list[object]:
    return [*mapping.keys(), *mapping.values()]


def _are_identical(first: Sequence[object], second: Sequence[object]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))
