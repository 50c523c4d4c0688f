"""Checkpointing of a script's own values, such as the best loss, in a dict or a list.

A restore cannot assign to the script's variables, so it updates their container in place.
"""

import copy
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from hpc_dl.checkpoint.format.containers import items_of, like
from hpc_dl.checkpoint.format.tree import VALUES, is_scalar
from hpc_dl.checkpoint.parts.base import LibraryPart, NamedParts, Part, leaves_of, type_and_shape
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


class _Written:
    """Records what a restore writes to, so that no value overwrites another that shares its memory.

    A script's best weights often begin as ``model.state_dict()``, which holds the model's memory.
    """

    def __init__(self, parts: Iterable[Part]):
        self._parts, self._places = parts, set[int]()

    def claim(self, x: Any) -> bool:
        """Return whether a container or a tensor may be written in place, which is only once."""
        self._places.update(map(_place, self._tensors_of_modules()))
        is_free = _place(x) not in self._places
        self._places.add(_place(x))
        return is_free or getattr(x, "requires_grad", False)  # An optimizer may refer to it.

    def _tensors_of_modules(self) -> Iterator[Any]:
        parts, self._parts = self._parts, ()
        torch = sys.modules.get("torch")
        for part in parts:
            if torch is not None and isinstance(getattr(part, "thing", None), torch.nn.Module):
                module = part.thing  # type: ignore[attr-defined]
                for inner in module.modules():
                    yield from filter(_is_tensor, (inner._parameters | inner._buffers).values())


def _place(x: Any) -> int:
    """Return the address of a tensor's memory, or the identity of anything else."""
    if isinstance(x, np.ndarray):
        return int(x.ctypes.data)
    torch = sys.modules.get("torch")
    if torch is None or type(x) not in (torch.Tensor, torch.nn.Parameter):
        return id(x)
    address = x.data_ptr() if torch._C._has_storage(x) else 0
    return address or id(x)


def _is_empty(state: Any) -> bool:
    """Return whether a state consists of empty dicts, as releases saved empty lists."""
    return isinstance(state, dict) and VALUES not in state and all(map(_is_empty, state.values()))


class Values(LibraryPart):
    """A mutable container of plain values, or a tensor."""

    def __init__(self, name: str, thing: Any):
        super().__init__(name, thing)
        self.written = _Written(())

    def state(self) -> dict[str, Any]:
        return {VALUES: self.thing}

    def load(self, state: Any) -> None:
        """Replace the contents.

        Raises:
            CheckpointError: The checkpoint has another kind of object.
        """
        if _is_empty(state):
            return
        saved = self._saved(state)
        if _updated(self.thing, saved, self.written) is not self.thing:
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


class ContainerEntry(Values):
    """A plain value in a dict or a list that also holds objects such as models."""

    def __init__(self, name: str, container: Any, key: Any):
        super().__init__(name, container[key])
        self._container = container
        self._key = key

    def load(self, state: Any) -> None:
        if not _is_empty(state):
            own = self._container[self._key]
            self._container[self._key] = self.thing = _updated(
                own, self._saved(state), self.written
            )

    def state(self) -> dict[str, Any]:
        return {VALUES: self._container[self._key]}


class MixedDict(NamedParts):
    """A dict that holds objects such as models, to which the script may add plain values."""

    def __init__(self, name: str, parts: Mapping[str, Part], container: dict[Any, Any]):
        super().__init__(name, parts)
        self._container = container

    def load(self, state: Mapping[str, Any]) -> None:
        for key, saved in state.items():
            if key not in self.parts and isinstance(saved, Mapping) and VALUES in saved:
                self._container[key] = None
                self.parts[key] = ContainerEntry(f"{self.name}/{key}", self._container, key)
        super().load(state)


def link_parts(root: NamedParts) -> None:
    """Let the plain values among some parts know each other's memory, and that of the modules."""
    parts = [part for _, part in leaves_of(root)]
    written = _Written(parts)
    for part in parts:
        if isinstance(part, Values):
            part.written = written


def _updated(own: Any, saved: Any, written: _Written) -> Any:
    """Return ``own`` with the saved contents if it can take them, and otherwise a copy of them.

    The script may have other references to ``own``. An object that it has put in two places, as
    ``dict.fromkeys(names, [])`` does, is ``written`` only once.
    """
    in_place = is_mutable(own) and written.claim(own)
    if _is_tensor(saved):
        return _updated_tensor(own, saved, in_place)
    items = items_of(saved)
    if items is None:
        new = copy.copy(saved)
    else:
        old = dict(items_of(own) or ())
        new = like(saved, {key: _updated(old.get(key), value, written) for key, value in items})
    for kind in (dict, set, list, deque):
        if in_place and isinstance(own, kind) and isinstance(new, kind):
            target: Any = own
            target.clear()
            if kind in (dict, set):
                target.update(new)
            else:
                target.extend(new)
            return own
    return new


def _updated_tensor(own: Any, saved: Any, in_place: bool) -> Any:
    fits = in_place and _is_tensor(own) and type_and_shape(own) == type_and_shape(saved)
    if isinstance(saved, np.ndarray):
        if fits and isinstance(own, np.ndarray) and own.flags.writeable:
            own[...] = saved
            return own
        return saved.copy("K")
    torch = sys.modules["torch"]
    if not isinstance(own, torch.Tensor):
        return saved.clone()
    # A compressed sparse tensor cannot take another number of entries.
    fits = fits and own.layout is saved.layout
    if fits and saved.layout not in (torch.strided, torch.sparse_coo):
        fits = own._nnz() == saved._nnz()
    if fits and not own.is_inference():
        with torch.no_grad():
            return own.copy_(saved)
    return saved.to(own.device, copy=True)
