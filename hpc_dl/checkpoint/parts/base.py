"""`Part`, the interface through which a checkpoint saves and loads an object's state."""

import logging
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol, runtime_checkable

from hpc_dl.checkpoint.format.containers import like
from hpc_dl.checkpoint.format.reader import WantedBox, full_boxes, matching_boxes, restored
from hpc_dl.core.text import shortened
from hpc_dl.errors import CheckpointError
from hpc_dl.runs.experiment import how_to_accept
from hpc_dl.training.compiled_names import renamed_like

log = logging.getLogger("hpc_dl.checkpoint")
#: The load order: models first, because loading may build them; then objects that refer to their
#: variables; RNGs last, because building draws random numbers.
LOAD_FIRST, LOAD_NEXT, LOAD_LAST = range(3)
#: The attribute, and the key, that says which weights a schedule-free optimizer has put in a model.
TRAIN_MODE = "train_mode"


@runtime_checkable
class PerRank(Protocol):
    """An object with per-rank state, such as a compressor's residuals."""

    def rank_state(self) -> Any:
        """Return the state that is specific to this rank, or None if there is none."""

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        """Load per-rank state. The world size may have changed.

        Args:
            states: The saved states in rank order. If it is empty, start without per-rank state.
            rank: This rank.
            size: The current world size.
        """


@runtime_checkable
class Part(PerRank, Protocol):
    """The interface of an object whose state is saved in checkpoints.

    A state is a nested structure of dicts, lists, tuples, scalars and tensors. A rank may hold a
    shard of a tensor, as a ``TensorShard``, or tensors that other ranks lack. ``load`` receives the
    entries of all ranks, with full tensors. If the object has a true ``reads_parts`` attribute,
    tensors that are still on disk are passed as ``StoredTensor`` objects, so that each rank can
    read only what it needs. If it has a ``named_parameters`` method, these parameters are checked
    for NaN and infinity.

    A large job prefetches the shards that ``state`` returns before the restore; any other block
    that ``load`` reads comes directly from the file system.

    This object holds some rows of a table, and reads back those that it needs:

    >>> from hpc_dl.arrays import TensorShard, read_box
    >>> class Table:
    ...     reads_parts = True
    ...
    ...     def state(self):
    ...         return {"rows": TensorShard(self.rows, (self.first, 0), self.shape)}
    ...
    ...     def load(self, state):
    ...         self.rows[:] = read_box(state["rows"], (self.first, 0), self.rows.shape)
    ...
    ...     def rank_state(self):
    ...         return None
    ...
    ...     def load_rank_states(self, states, rank, size):
    ...         pass
    """

    def state(self) -> Any:
        """Return the state that all ranks share: the tensors themselves, not copies."""

    def load(self, state: Any) -> None:
        """Load a state from ``state``, in place if other objects share the tensors."""


class LibraryPart:
    """The base class of adapters for framework objects, which may implement `PerRank`."""

    load_order = LOAD_NEXT

    def __init__(self, name: str, thing: Any):
        """Wrap ``thing``; errors call it ``name``."""
        self.name = name
        self.thing = thing

    def rank_state(self) -> Any:
        return self.thing.rank_state() if isinstance(self.thing, PerRank) else None

    def sync(self) -> None:
        """Make the object's tensors hold its current state. Most always do."""

    def averaging_objects(self) -> dict[str, Any]:
        """Return the objects that may have ``averages_residuals``, by path in `rank_state`."""
        return {"": self.thing}

    def replicated(self) -> list[Any]:
        """Return the object in a list if its state is sharded with replicas for fault tolerance."""
        return [self.thing] if getattr(self.thing, "is_replicated", False) else []

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        if isinstance(self.thing, PerRank):
            self.thing.load_rank_states(entries_of_all(states), rank, size)
        elif entries_of_all(states) and rank == 0:
            log.warning(
                "%s: the checkpoint has per-rank state, which is dropped because this %s has none",
                self.name,
                type(self.thing).__name__,
            )


class StateDictPart(LibraryPart):
    """An object with ``state_dict`` and ``load_state_dict``."""

    def state(self) -> Any:
        return with_train_mode(self.thing, self.thing.state_dict())

    def named_parameters(self) -> Iterable[tuple[str, Any]]:
        """Return the object's parameters, if it has a method of this name."""
        return named_parameters_of(self.thing)

    def load(self, state: Any) -> None:
        """Pass the state to ``load_state_dict``, which may keep it.

        Raises:
            CheckpointError: The object refuses it.
        """
        # Asking for the state may have side effects, such as starting a loader's workers.
        if _has_named_tensors(state):
            with suppress(Exception):  # An object may have no state until it is loaded.
                state = _renamed_like(state, self.thing.state_dict())
        try:
            self.thing.load_state_dict(state)
        except (KeyError, RuntimeError, TypeError, ValueError) as error:
            raise CheckpointError(
                f"{self.name}: {type(self.thing).__name__}.load_state_dict() rejected the "
                f"checkpoint's state ({type(error).__name__}: {error}); create the object as in "
                "the run that saved it"
            ) from error
        load_train_mode(self.thing, state)


def _has_train_mode(thing: object) -> bool:
    mode = getattr(thing, "__dict__", {}).get(TRAIN_MODE)
    return isinstance(mode, bool) and hasattr(thing, "param_groups")


def with_train_mode(thing: Any, state: Any) -> Any:
    """Add a schedule-free optimizer's mode to its state, which ``ScheduleFreeWrapper`` omits.

    Without it, ``train()`` would convert restored training weights a second time.
    """
    if _has_train_mode(thing) and isinstance(state, dict) and TRAIN_MODE not in state:
        return {**state, TRAIN_MODE: thing.train_mode}
    return state


def load_train_mode(thing: Any, state: Any) -> None:
    """Restore the mode that `with_train_mode` has saved, without converting the weights."""
    if _has_train_mode(thing) and isinstance(state, Mapping) and TRAIN_MODE in state:
        thing.train_mode = state[TRAIN_MODE]


def _has_named_tensors(state: Any) -> bool:
    """Return whether a state contains a dict of only tensors, as a copy of a model's weights is."""
    if isinstance(state, dict) and state and all(map(type_and_shape, state.values())):
        return True
    values = state.values() if isinstance(state, dict) else state
    return isinstance(state, dict | list | tuple) and any(map(_has_named_tensors, values))


def _renamed_like(saved: Any, own: Any) -> Any:
    """Apply `renamed_like` to all dicts in a nested state."""
    if isinstance(saved, dict) and isinstance(own, Mapping):
        items = renamed_like(saved, own).items()
        return like(saved, {key: _renamed_like(x, own.get(key)) for key, x in items})
    if type(saved) in (list, tuple) and isinstance(own, list | tuple) and len(saved) == len(own):
        return type(saved)(map(_renamed_like, saved, own))
    return saved


class NamedParts:
    """A dict of parts that is itself a part."""

    load_order = LOAD_NEXT
    reads_parts = True

    def __init__(self, name: str, parts: Mapping[str, Part]):
        """Combine ``parts``; errors call them ``name``."""
        self.name, self.parts = name, dict(parts)

    def state(self) -> dict[str, Any]:
        return {key: part.state() for key, part in self.parts.items()}

    def state_for_new_rank(self) -> dict[str, Any]:
        """Return the state to send to a newly admitted rank."""
        return {key: state_for_new_rank(part) for key, part in self.parts.items()}

    def load(self, state: Mapping[str, Any]) -> None:
        """Load each part.

        Raises:
            CheckpointError: The checkpoint has different parts, or one of them does not match.
        """
        if missing := [key for key in self.parts if key not in state]:
            name = f"{self.name}/{missing[0]}".removeprefix("/")
            raise CheckpointError(
                f"{self.name or 'the checkpoint'} has no {missing[0]!r} (it has "
                f"{_shortened(list(state))}); create the same objects as in the run that saved it, "
                "or start a new run in another directory. To resume with the initial state of a "
                f"new object, {how_to_accept([name])}"
            )
        check_names(self.name or "the checkpoint", state, self.parts)
        for key, part in self._in_load_order():
            part.load(state[key] if reads_parts(part) else restored(state[key]))

    def leave_out_new(self, state: Mapping[str, Any], accepts: Callable[[str], bool]) -> list[str]:
        """Remove the parts that a state lacks if ``accepts(path)``, and return their paths."""
        paths = []
        for key, part in list(self.parts.items()):
            path = f"{self.name}/{key}".removeprefix("/")
            if key not in state and accepts(path):
                del self.parts[key]
                paths.append(path)
            elif isinstance(part, NamedParts) and isinstance(state.get(key), Mapping):
                paths += part.leave_out_new(state[key], accepts)
        return paths

    def boxes_to_load(self, state: Mapping[str, Any]) -> Iterator[WantedBox]:
        """Yield the boxes that `load` is going to read."""
        for key, part in self._in_load_order():
            if key in state:
                yield from boxes_to_load(part, state[key])

    def rank_state(self) -> dict[str, Any] | None:
        states = {key: part.rank_state() for key, part in self.parts.items()}
        return {key: state for key, state in states.items() if state is not None} or None

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        for key, part in self._in_load_order():
            part.load_rank_states(entries_of_all(states, key), rank, size)

    def constant_tensors(self) -> Iterator[Any]:
        """Yield the tensors that are known to change only in steps of all ranks."""
        for part in self.parts.values():
            if hasattr(part, "constant_tensors"):
                yield from part.constant_tensors()

    def _in_load_order(self) -> list[tuple[str, Part]]:
        return sorted(
            self.parts.items(), key=lambda item: getattr(item[1], "load_order", LOAD_NEXT)
        )


def reads_parts(part: Part) -> bool:
    """Return whether a part loads ``StoredTensor`` objects lazily."""
    return bool(getattr(part, "reads_parts", False))


def boxes_to_load(part: Part, state: Any) -> Iterable[WantedBox]:
    """Predict what ``part.load(state)`` reads: by default, the shards that the part has now."""
    if not reads_parts(part):
        return full_boxes(state)
    if hasattr(part, "boxes_to_load"):
        boxes: Iterable[WantedBox] = part.boxes_to_load(state)
        return boxes
    return matching_boxes(state, part.state())


def replicated_objects(part: Part) -> list[Any]:
    """Return the objects whose state is sharded with replicas for fault tolerance."""
    return [
        x for _, leaf in leaves_of(part) if hasattr(leaf, "replicated") for x in leaf.replicated()
    ]


def named_parameters_of(thing: object) -> Iterable[tuple[str, Any]]:
    """Return the result of ``named_parameters``, or nothing if the object lacks that method."""
    return thing.named_parameters() if hasattr(thing, "named_parameters") else ()


def state_for_new_rank(part: Part) -> Any:
    """Return the state to send to a newly admitted rank.

    It omits replicated shards, which their objects transfer themselves.
    """
    return getattr(part, "state_for_new_rank", part.state)()


def leaves_of(part: Part, name: str = "") -> Iterator[tuple[str, Part]]:
    """Yield the leaves of a part, with their names for error messages."""
    if isinstance(part, NamedParts):
        for key, inner in part.parts.items():
            yield from leaves_of(inner, f"{name}/{key}" if name else key)
    else:
        yield name, part


def entries_of_all(states: Sequence[Any], key: str | None = None) -> list[Any]:
    """Return the states of all ranks, or one entry of each; empty unless all ranks have it."""
    found = list(states) if key is None else [(state or {}).get(key) for state in states]
    return [] if any(state is None for state in found) else found


def check_names(name: str, saved: Iterable[str], own: Iterable[str]) -> None:
    """Check that a saved state has exactly the entries that an object expects.

    Raises:
        CheckpointError: An entry is missing or unexpected.
    """
    saved, own = list(saved), list(own)
    known, wanted = set(saved), set(own)
    missing = next((key for key in own if key not in known), None)
    if missing is not None:
        raise CheckpointError(
            f"{name} has no {missing!r} (it has {_shortened(saved)}); create the same objects as "
            "in the run that saved it, or start a new run in another directory"
        )
    unexpected = next((key for key in saved if key not in wanted), None)
    if unexpected is not None:
        raise CheckpointError(
            f"{name} has an unexpected entry {unexpected!r} (expected {_shortened(own)}); create "
            "the same objects as in the run that saved it, or start a new run in another "
            "directory"
        )


def _shortened(names: Sequence[str]) -> str:
    return shortened([repr(name) for name in names]) or "nothing"


def check_types(name: str, saved: Mapping[str, Any], own: Mapping[str, Any]) -> None:
    """Check that saved tensors have the same dtypes and shapes as an object's tensors.

    Raises:
        CheckpointError: A dtype or shape differs.
    """
    for key, value in own.items():
        here, there = type_and_shape(value), type_and_shape(saved[key])
        if here and there and here != there:
            raise CheckpointError(
                f"{name}: {key!r} is {there} in the checkpoint and {here} here; create the same "
                "model as in the run that saved it, or start a new run in another directory"
            )


def type_and_shape(value: Any) -> str:
    """Return a tensor's type and shape such as ``float32[2, 3]``; ``""`` for other objects."""
    is_nested = getattr(value, "is_nested", False)  # Reading its shape may raise an error.
    if is_nested or not hasattr(value, "dtype") or not hasattr(value, "shape"):
        return ""
    name = getattr(value.dtype, "name", None) or str(value.dtype).removeprefix("torch.")
    return f"{name}{[int(length) for length in value.shape]}"


def is_model_parallel() -> bool:
    """Return whether Keras is in use and shards variables across devices."""
    keras = sys.modules.get("keras")
    return keras is not None and isinstance(
        keras.distribution.distribution(), keras.distribution.ModelParallel
    )
