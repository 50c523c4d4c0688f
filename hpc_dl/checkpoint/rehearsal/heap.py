"""Search the heap for modules, optimizers and schedulers that a checkpoint would leave out."""

import gc
import sys
import traceback
import weakref
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from hpc_dl.checkpoint.format.tree import flatten
from hpc_dl.checkpoint.rehearsal.fingerprints import fingerprint, leaves
from hpc_dl.checkpoint.rehearsal.records import Untracked
from hpc_dl.checkpoint.saving.snapshot import backend_tensor
from hpc_dl.errors import CheckpointError
from hpc_dl.training.keras_api import optimizer_variables

#: The schedulers that have been found in a tracked state, by their ID.
_saved_schedulers = weakref.WeakValueDictionary[int, object]()


def has_data_parallel() -> bool:
    """Return whether the script has a ``torch.nn.DataParallel``."""
    kind = getattr(sys.modules.get("torch.nn"), "DataParallel", None)
    return kind is not None and any(issubclass(type(x), kind) for x in gc.get_objects())


def find_untracked(objects: list[object], values: list[tuple[str, object]]) -> list[Untracked]:
    """Return the objects with state of their own, given the tracked objects and their `leaves`."""
    if not _search(objects, values):
        return []
    gc.collect()  # They may be garbage. Collecting takes longer than searching.
    return _search(objects, values)


def _search(objects: list[object], values: list[tuple[str, object]]) -> list[Untracked]:
    known = {address for _, value in values for address in _addresses(value)}
    for thing in objects:
        known.update(address for x in _values_of(thing) for address in _addresses(x))
    kinds, tracked = _stateful_classes(), set(map(id, objects))
    # `isinstance` would wake up lazy proxies.
    things = [x for x in gc.get_objects() if issubclass(type(x), kinds)]
    # A scheduler has no tensors by which to recognize it within the state of another object.
    schedulers = {id(x) for x in things if {"last_epoch", "optimizer"} <= vars(x).keys()}
    if len(schedulers) <= sum(path.endswith("/last_epoch") for path, _ in values):
        tracked |= schedulers
    saved = [x for x in things if id(x) in schedulers and id(x) in tracked]
    while saved:
        scheduler = saved.pop()
        tracked.add(id(scheduler))
        _saved_schedulers[id(scheduler)] = scheduler
        saved += getattr(scheduler, "_schedulers", ())  # A SequentialLR saves its parts.
    others = [(x, _values_of(x)) for x in things if id(x) not in tracked]
    found, names = [], _variable_names()
    # A model comes before its layers, which then have nothing left to report.
    for thing, state in sorted(others, key=lambda x: (-len(x[1]), id(x[0]) not in names)):
        is_scheduler = id(thing) in schedulers
        own = [thing.last_epoch] if is_scheduler else [x for x in state if _addresses(x) - known]
        if own:
            known.update(address for x in own for address in _addresses(x))
            digest = fingerprint([fingerprint(x).text for x in own]).text
            name, kind = names.get(id(thing), ""), type(thing).__name__
            may_step = is_scheduler and id(thing) not in _saved_schedulers
            found.append(Untracked(id(thing), name, kind, digest, may_step))
    return found


def _stateful_classes() -> tuple[type, ...]:
    kinds = []
    if torch := sys.modules.get("torch"):
        kinds += [torch.nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler]
    for keras in filter(None, map(sys.modules.get, ("keras", "tf_keras"))):
        kinds += [keras.Model, keras.optimizers.Optimizer]
    return tuple(kinds)


def _values_of(thing: Any) -> list[object]:
    """Return an object's tensors without calling ``state_dict``, which may be collective."""
    torch, state = sys.modules.get("torch"), []
    if not issubclass(type(thing), _stateful_classes()):
        return []
    with suppress(AttributeError, ValueError):  # The object is not built yet.
        if hasattr(thing, "apply_gradients"):
            state = optimizer_variables(thing)
        elif hasattr(thing, "trainable_weights"):
            state = list(thing.weights)
        elif torch and isinstance(thing, torch.nn.Module):
            state = list(thing.parameters())
            for module in thing.modules():
                caches = module._non_persistent_buffers_set
                state += [x for name, x in module._buffers.items() if name not in caches]
        elif isinstance(thing.state, Mapping):
            state = list(thing.state.values())
    return [value for entry in state for _, value in leaves(entry)]


def _addresses(value: object) -> set[int]:
    """Return a number for each tensor in a value, which all views of that tensor share."""
    try:
        tensors = [backend_tensor(x) for x in flatten(value).tensors.values()]
        return {
            x.untyped_storage().data_ptr() if hasattr(x, "data_ptr") else id(x) for x in tensors
        }
    except (CheckpointError, RuntimeError, ValueError):  # It has no memory, like a lazy parameter.
        return set()


def _variable_names() -> dict[int, str]:
    """Return the script's names for objects by their ID, preferring those of outer frames."""
    variables: dict[int, str] = {}
    attributes: dict[int, str] = {}
    for frame, _ in traceback.walk_stack(None):
        if frame.f_globals.get("__name__", "").startswith("hpc_dl."):
            continue
        for name, value in list(frame.f_locals.items()):
            if name != "self":
                variables[id(value)] = name
            with suppress(AttributeError, TypeError):  # `vars` would wake up lazy proxies.
                members = dict(object.__getattribute__(value, "__dict__"))
                attributes |= {id(x): f"{name}.{key}" for key, x in members.items()}
    return attributes | variables
