"""Checkpointing of a script's own values, such as the best loss, in a dict or a list.

A restore cannot assign to the script's variables, so it updates their container in place.
"""

import copy
import sys
from collections import deque
from collections.abc import Mapping
from typing import Any

import numpy as np

from hpc_dl.checkpoint.format.containers import items_of, like
from hpc_dl.checkpoint.format.tree import VALUES, is_scalar
from hpc_dl.checkpoint.parts.base import LibraryPart, type_and_shape
from hpc_dl.errors import CheckpointError


def _is_tensor(x: Any) -> bool:
    torch = sys.modules.get("torch")
    return isinstance(x, np.ndarray) or (torch is not None and isinstance(x, torch.Tensor))


def is_plain(x: Any) -> bool:
    """Return whether a value consists only of numbers, strings, tensors and their containers."""
    items = items_of(x)
    if items is None:
        return is_scalar(x) or _is_tensor(x)
    return all(is_plain(value) for _, value in items)


def is_mutable(x: Any) -> bool:
    """Return whether a plain value can be restored in place."""
    return isinstance(x, dict | list | deque | set) or _is_tensor(x)


class Values(LibraryPart):
    """A mutable container of plain values, or a tensor."""

    def state(self) -> dict[str, Any]:
        return {VALUES: self.thing}

    def load(self, state: Any) -> None:
        """Replace the contents.

        Raises:
            CheckpointError: The checkpoint has another kind of object.
        """
        if state == {}:  # Earlier releases saved an empty container like this.
            return
        saved = self._saved(state)
        if _updated(self.thing, saved, set()) is not self.thing:
            there, here = (type_and_shape(x) or type(x).__name__ for x in (saved, self.thing))
            raise CheckpointError(
                f"{self.name} is {there} in the checkpoint, and cannot be written to the {here} "
                "here; create it as in the run that saved it, or track a dict that holds it"
            )

    def _saved(self, state: Any) -> Any:
        if not isinstance(state, Mapping) or VALUES not in state:
            raise CheckpointError(
                f"{self.name} holds only plain values, but the checkpoint has the state of "
                "objects for it; create the same objects as in the run that saved it"
            )
        return state[VALUES]


class Entry(Values):
    """A plain value in a dict or a list that also holds objects such as models."""

    def __init__(self, name: str, container: Any, key: Any):
        super().__init__(name, container[key])
        self._container, self._key = container, key

    def load(self, state: Any) -> None:
        if state != {}:
            own = self._container[self._key]
            self._container[self._key] = self.thing = _updated(own, self._saved(state), set())

    def state(self) -> dict[str, Any]:
        return {VALUES: self._container[self._key]}


def _updated(own: Any, saved: Any, written: set[int]) -> Any:
    """Return ``own`` with the saved contents if it can take them, and otherwise a copy of them.

    The script may have other references to ``own``. An object that it has put in two places, as
    ``dict.fromkeys(names, [])`` does, is ``written`` only once.
    """
    if id(own) in written:
        own = None
    elif is_mutable(own):
        written.add(id(own))
    if _is_tensor(saved):
        return _updated_tensor(own, saved)
    items = items_of(saved)
    if items is None:
        new = copy.copy(saved)
    else:
        old = dict(items_of(own) or ())
        new = like(saved, {key: _updated(old.get(key), value, written) for key, value in items})
    for kind in (dict, set, list, deque):
        if isinstance(own, kind) and isinstance(new, kind):
            target: Any = own
            target.clear()
            (target.update if kind in (dict, set) else target.extend)(new)
            return own
    return new


def _updated_tensor(own: Any, saved: Any) -> Any:
    fits = _is_tensor(own) and type_and_shape(own) == type_and_shape(saved)
    if isinstance(saved, np.ndarray):
        if fits and isinstance(own, np.ndarray) and own.flags.writeable:
            own[...] = saved
            return own
        return saved.copy("K")
    torch = sys.modules["torch"]
    if not isinstance(own, torch.Tensor):
        return saved.clone()
    if fits and own.layout is saved.layout and not own.is_inference():
        with torch.no_grad():
            return own.copy_(saved)
    return saved.to(own.device, copy=True)
