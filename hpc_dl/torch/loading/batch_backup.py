"""A backup of a stream's batch, in case the stream overwrites it while the loader reads ahead."""

import copy
import dataclasses
import operator
from collections import UserDict
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from typing import Any

import numpy as np
import torch


class BatchBackup:
    """Copies the arrays and containers of a batch. ``deepcopy`` would copy all that a view is of.

    The copy is used only if it is needed, because a loop may update the stream's data by writing
    to a batch, as it can with torch's loader.
    """

    def __init__(self, batch: Any):
        self._batch = batch
        self._checks: list[Callable[[], bool]] = []
        """For each part of the batch, whether it is unchanged."""
        self._copy = batch
        with suppress(Exception):  # A class with its own constructor may refuse a copy.
            self._copy = self._copied(batch)

    def restore(self) -> Any:
        """Return the batch itself if it is unchanged, and otherwise the copy."""
        with suppress(Exception):  # A subclass of Tensor may refuse to show its bytes.
            if all(check() for check in self._checks):
                return self._batch
        return self._copy

    def _copied(self, part: Any) -> Any:
        if isinstance(part, torch.Tensor):
            return part if part.requires_grad else self._copied_tensor(part)
        if isinstance(part, np.ndarray):
            array = part.copy(order="K")
            self._checks.append(lambda: part.tobytes() == array.tobytes())
            return array
        if isinstance(part, tuple) and hasattr(part, "_fields"):
            return type(part)(*map(self._copied, part))
        if type(part) in (list, tuple):
            items = list(part)
            self._checks.append(lambda: _are_identical(part, items))
            return type(part)(map(self._copied, part))
        if isinstance(part, dict | UserDict):
            entries = _entries(part)
            self._checks.append(lambda: _are_identical(_entries(part), entries))
            result: MutableMapping[Any, Any] = copy.copy(part)
            if getattr(part, "__dict__", None) is part:  # Its items are also its attributes.
                result.__dict__ = result  # type: ignore[assignment]
            with suppress(TypeError):  # An immutable subclass.
                for key, value in part.items():
                    result[key] = self._copied(value)
            return result
        kind: type[object] = type(part)
        has_identity = kind.__eq__ is object.__eq__  # A copy would not find it in a dict.
        if dataclasses.is_dataclass(part) and hasattr(part, "__dict__") and not has_identity:
            instance = copy.copy(part)
            vars(instance).update(self._copied(vars(part)))
            return instance
        return part

    def _copied_tensor(self, tensor: torch.Tensor) -> torch.Tensor:
        clone = tensor.clone()
        # Only a process that uses CUDA has pinned memory, and the question would initialize it.
        if torch.cuda.is_initialized() and tensor.is_pinned():
            clone = clone.pin_memory()
        vars(clone).update(vars(tensor))
        if tensor.is_cpu and tensor.layout == torch.strided:
            # Compare bytes, since NaN differs from itself, and torch sees no write through NumPy.
            self._checks.append(lambda: np.array_equal(_bytes_of(tensor), _bytes_of(clone)))
        elif not tensor.is_inference():  # An inference tensor has no version counter.
            # Comparing values would make the host wait for the GPU in every step.
            version = tensor._version
            self._checks.append(lambda: tensor._version == version)
        return clone


def _bytes_of(tensor: torch.Tensor) -> np.ndarray[Any, Any]:
    return tensor.resolve_conj().contiguous().view(-1).view(torch.uint8).numpy()


def _entries(mapping: Mapping[Any, Any]) -> list[object]:
    return [*mapping.keys(), *mapping.values()]


def _are_identical(first: list[object], second: list[object]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))
