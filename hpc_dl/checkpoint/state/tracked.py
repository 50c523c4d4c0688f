"""The objects that a `Checkpointer` tracks, and the share of a saved state that each one loads."""

import logging
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Protocol, runtime_checkable

from hpc_dl.checkpoint.divergence.buffers import BufferSlot, buffer_slots
from hpc_dl.checkpoint.divergence.unsaved_state import UnsavedState
from hpc_dl.checkpoint.format.containers import items_of, like
from hpc_dl.checkpoint.format.reader import TensorInFiles, WantedBox, restored
from hpc_dl.checkpoint.format.tree import GENERATORS, GRADIENTS, OF_RANK, flatten
from hpc_dl.checkpoint.parts import generators, part_of
from hpc_dl.checkpoint.parts.base import (
    LOAD_NEXT,
    LibraryPart,
    NamedParts,
    Part,
    PerRank,
    StateDictPart,
    entries_of_all,
    leaves_of,
    named_parameters_of,
    reads_parts,
    replicated_objects,
    state_for_new_rank,
)
from hpc_dl.checkpoint.parts.generators import GeneratorPart
from hpc_dl.checkpoint.parts.values import Values
from hpc_dl.checkpoint.restoring.collective_read import Needs
from hpc_dl.checkpoint.state.pending_gradients import read_gradients, write_gradients
from hpc_dl.checkpoint.state.script_code import code_paths, has_code, with_code, without_code
from hpc_dl.core.text import shortened
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.training.compiled_names import uncompiled_name
from hpc_dl.training.samplers import live_samplers
from hpc_dl.world import current, is_initialized

log = logging.getLogger("hpc_dl.checkpoint")


class TrackedObjects:
    """Collects and loads the state of named objects.

    Args:
        has_generators: Whether the state includes the global RNGs.
    """

    def __init__(self, has_generators: bool = True) -> None:
        self._has_generators = has_generators
        self.by_name: dict[str, object] = {}
        self._leaves: list[tuple[str, Part]] = []
        self._reported_code: set[str] = set()
        self.check_state: Callable[[dict[str, Any]], None] | None = None
        """Is shown each result of `state`."""
        self.accumulating: Mapping[str, Any] = {}
        """The optimizers whose gradients belong to the state, by their paths."""

    def add(self, things: Mapping[str, object]) -> None:
        """Add objects; see ``Checkpointer.track``."""
        for name, thing in things.items():
            if name == GENERATORS or name in self.by_name:
                raise OptionError(
                    f"track({name}=...): the name {name!r} is already in use; choose another one. "
                    "Create and track the objects of later stages before restore() too"
                )
            part_of(name, thing)
        self.by_name.update(things)
        # Models come first, because they have the best names for parameters.
        self._leaves = sorted(
            leaves_of(part_of("", self.by_name)),
            key=lambda leaf: getattr(leaf[1], "load_order", LOAD_NEXT),
        )

    def named_parameters(self) -> Iterator[tuple[str, Any]]:
        """Yield the parameters of all objects that have any, prefixed with the object's name."""
        for prefix, part in self._leaves:
            for name, parameter in named_parameters_of(part):
                yield f"{prefix}/{name}", parameter

    def modules(self) -> dict[str, Part]:
        """Return the parts of the torch modules by path."""
        return {
            name: part
            for name, part in self._leaves
            if isinstance(part, LibraryPart) and isinstance(part, HasNames)
        }

    def may_differ(self) -> list[str]:
        """Return the paths of the objects that lose nothing if all ranks get rank 0's state.

        They redistribute their per-rank state themselves, or only rank 0's matters.
        """
        return [
            name
            for name, part in self._leaves
            if isinstance(part, StateDictPart)
            and (
                isinstance(part.thing, PerRank)
                or getattr(part.thing, "_first_rank_suffices", False)
            )
        ]

    def script_state(self) -> list[str]:
        """Return the paths of the plain values, and of the objects with a ``state_dict``."""
        return [name for name, part in self._leaves if isinstance(part, Values | StateDictPart)]

    def has_opaque_objects(self) -> bool:
        """Return whether the state of some object may include that of an optimizer."""
        known = {*self.samplers(), *self.data_sources()}
        return any(
            isinstance(part, StateDictPart) or not isinstance(part, LibraryPart | GeneratorPart)
            for name, part in self._leaves
            if name not in known
        )

    def buffer_names(self) -> set[str]:
        """Return the names of the tracked torch modules' buffers, each within its module."""
        return {
            uncompiled_name(name)
            for _, part in self._leaves
            for name, _ in getattr(part, "named_buffers", tuple)()
        }

    def data_sources(self) -> list[str]:
        """Return the paths of the loaders, samplers and iterators that cannot be resharded.

        Their state is a position in the rank's own data, even if all ranks have the same.
        """
        data, exempt = sys.modules.get("torch.utils.data"), self.may_differ()
        kinds = () if data is None else (data.DataLoader, data.Sampler, data.IterableDataset)
        return [
            name
            for name, part in self._leaves
            if getattr(part, "is_data_position", False)
            or (isinstance(part, StateDictPart) and isinstance(part.thing, kinds))
            if name not in exempt
        ]

    def sync(self) -> None:
        """Make the parameters hold their current values, as Keras on JAX does only on request."""
        for _, part in self._leaves:
            if isinstance(part, LibraryPart):
                part.sync()

    def buffer_slots(self) -> Iterator[BufferSlot]:
        """Yield the buffers of all models, prefixed with the model's name."""
        for (name, part), thing in zip(self._leaves, self.objects(), strict=True):
            if hasattr(part, "buffer_slots"):
                yield from part.buffer_slots(f"{name}/")
            else:
                yield from buffer_slots(thing, f"{name}/")

    def unsaved_state(self, earlier: UnsavedState | None = None) -> UnsavedState:
        """Copy the set of tracked objects, and what `state` leaves out of them."""
        things = [getattr(thing, "tracked_model", thing) for thing in self.objects()]
        return UnsavedState(things, self.by_name, earlier)

    def restore_unsaved(self, state: UnsavedState) -> None:
        """Return to a result of `unsaved_state`. Collective: every rank must call it."""
        state.restore()
        self.add({})

    def objects(self) -> list[Any]:
        """Return the models, optimizers and other objects, also those inside dicts and lists."""
        return [getattr(part, "thing", part) for _, part in self._leaves]

    def by_path(self) -> dict[str, Any]:
        """Return the `objects` by their paths."""
        return {name: getattr(part, "thing", part) for name, part in self._leaves}

    def loaders(self) -> list[Any]:
        """Return the instances of ``hvd.DataLoader``."""
        kind = getattr(sys.modules.get("hpc_dl.torch.loading.loader"), "DataLoader", ())
        return [thing for thing in self.objects() if isinstance(thing, kind)]

    def optimizers(self) -> dict[str, Any]:
        """Return the torch optimizers, and the views of sharded ones, by their paths."""
        kind = getattr(sys.modules.get("torch.optim"), "Optimizer", ())
        return {
            name: thing
            for name, thing in self.by_path().items()
            if isinstance(thing, kind) or hasattr(thing, "whole_parameters")
        }

    def schedulers(self) -> dict[str, Any]:
        """Return torch's schedulers by their paths, also those that Accelerate has wrapped."""
        kind = getattr(sys.modules.get("torch.optim.lr_scheduler"), "LRScheduler", ())
        wrapper = getattr(sys.modules.get("accelerate.scheduler"), "AcceleratedScheduler", ())
        found = {k: x.scheduler if isinstance(x, wrapper) else x for k, x in self.by_path().items()}
        return {name: thing for name, thing in found.items() if isinstance(thing, kind)}

    def samplers(self) -> dict[str, Any]:
        """Return our samplers by their paths; that of an ``hvd.DataLoader`` has the loader's."""
        names = {id(thing): name for name, thing in self.by_path().items()}
        names |= {id(loader._sampler): names[id(loader)] for loader in self.loaders()}
        return {names[id(x)]: x for x, _ in live_samplers() if id(x) in names}

    def needs(self) -> Needs:
        """Describe the objects for the ranks that read a checkpoint together."""
        averaged = {
            name + path: getattr(thing, "select_rank_state", lambda state: state)
            for name, part in self._leaves
            for path, thing in getattr(part, "averaging_objects", lambda p=part: {"": p})().items()
            if getattr(thing, "averages_residuals", False)
        }

        def boxes(own: dict[str, Any], union: Any, alike: bool) -> Iterator[WantedBox]:
            return self._part().boxes_to_load(self.merge(own, union, alike))

        return Needs(boxes, averaged)

    def check_whole(self) -> None:
        """Check that each rank has the full replicated state, which new ranks need.

        Raises:
            UnsupportedError: A tracked object is sharded without replicas.
        """
        for name, part in leaves_of(self._part()):
            if reads_parts(part) and flatten(without_code(state_for_new_rank(part))).places:
                raise UnsupportedError(
                    f"{name} is sharded without replicas, so an elastic job can neither recover "
                    "from a rank failure nor admit new ranks. Start the job without --elastic; "
                    "it resumes from its checkpoints on any number of ranks"
                )

    @property
    def replicated(self) -> list[Any]:
        """The objects whose state is sharded, with replicas on other ranks."""
        return replicated_objects(self._part())

    def follow_ranks(self, leaving: Collection[int] = ()) -> None:
        """Reshard the `replicated` objects over the ranks that are not ``leaving``. Collective."""
        for thing in self.replicated:
            thing.follow_ranks(leaving)

    def state(self) -> dict[str, Any]:
        """Return the nested state, with that of this rank under ``OF_RANK``."""
        part = self._part()
        state = {**self._without_code(part.state()), OF_RANK: part.rank_state()}
        if self.check_state is not None:
            self.check_state(state)
        if gradients := read_gradients(self.accumulating):
            state[GRADIENTS] = gradients
        return state

    def state_for_new_rank(self) -> dict[str, Any]:
        """Return the state to send to a newly admitted rank."""
        part = self._part()
        return {**self._without_code(part.state_for_new_rank()), OF_RANK: part.rank_state()}

    def _without_code(self, state: dict[str, Any]) -> dict[str, Any]:
        """Replace functions and classes by placeholders, with one warning for each object."""
        for name in self.by_name:
            if paths := list(code_paths(state[name], name)):
                state[name] = without_code(state[name])
                is_first_rank = not is_initialized() or current().comm.rank == 0
                if is_first_rank and name not in self._reported_code:
                    log.warning(
                        "checkpoints do not contain code, such as functions and classes, so a "
                        "restore leaves these as the script has built them: %s",
                        shortened(paths),
                    )
                self._reported_code.add(name)
        return state

    def constant_tensors(self) -> list[Any]:
        """Return the tensors that cannot change before all ranks take part in the next step."""
        return list(self._part().constant_tensors())

    def load(
        self,
        states: Sequence[dict[str, Any]],
        rank: int,
        size: int,
        elsewhere: Mapping[str, Collection[str]] = MappingProxyType({}),
        rank_states: Sequence[Any] | None = None,
        may_be_new: Callable[[str], bool] | None = None,
    ) -> None:
        """Load saved states. Only the first needs to include the replicated state.

        Args:
            states: Results of `state`; the first may come from `merge`.
            rank: This rank.
            size: The world size.
            elsewhere: By object, the names in the first state that only some ranks know.
            rank_states: The per-rank states of all ranks, if ``states`` has only the first.
            may_be_new: Tells by its path whether an object that was not saved keeps its state.
        """
        own = [state.pop(OF_RANK) for state in states]
        gradients = states[0].pop(GRADIENTS, None)
        part = self._part()
        new = [] if may_be_new is None else part.leave_out_new(states[0], may_be_new)
        if new and (not is_initialized() or current().comm.rank == 0):
            log.warning("the checkpoint lacks %s, so the initial state is kept", shortened(new))
        if rank_states is None:
            if len(own) != size:
                _share_first_state(part, own)
            rank_states = restored(own)
        unknown = unknown_names(part, states[0]) if elsewhere else {}
        part.load(
            without_names(
                _with_own_code(part, states[0], ""),
                {place: set(names) & set(unknown[place]) for place, names in elsewhere.items()},
            )
        )
        part.load_rank_states(rank_states, rank, size)
        if gradients:
            write_gradients(self.optimizers(), restored(gradients))

    def merge(self, own: dict[str, Any], union: Any, alike: bool) -> dict[str, Any]:
        """Complete one rank's state with the entries that the objects need from other ranks.

        Args:
            own: The state of this rank, or of rank 0.
            union: The state with the entries of all ranks, or None if all have the same.
            alike: Whether the world size is unchanged, so that this rank saved ``own``.
        """
        if union is None:
            return own
        merged: dict[str, Any] = state_for(self._part(), own, union, alike)
        return merged

    def unknown_names(self, state: dict[str, Any]) -> dict[str, list[str]]:
        """Return, for each object, the names in a state that it does not know."""
        return unknown_names(self._part(), state)

    def _part(self) -> NamedParts:
        self.sync()
        more = {GENERATORS: generators()} if self._has_generators else {}
        part = part_of("", self.by_name | more)
        assert isinstance(part, NamedParts)
        return part


def _with_own_code(part: Part, state: Any, name: str) -> Any:
    """Replace the placeholders for code in a saved state by the values that the objects have."""
    if isinstance(part, NamedParts) and isinstance(state, dict):
        return state | {
            key: _with_own_code(inner, state[key], f"{name}/{key}".removeprefix("/"))
            for key, inner in part.parts.items()
            if key in state
        }
    # Asking for the state may have side effects, such as starting a loader's workers.
    return with_code(state, part.state(), name) if has_code(state) else state


def _share_first_state(part: NamedParts, states: Sequence[Any]) -> None:
    """Replace the per-rank states of each strategy by the first, so that no other is read.

    A strategy restarts on another number of ranks, and its states add up to several models.
    """
    for key, inner in part.parts.items():
        entries = entries_of_all(states, key)
        if isinstance(inner, NamedParts):
            _share_first_state(inner, entries)
        elif entries and getattr(inner, "has_strategy", False):
            for state in states:
                state[key] = entries[0]


# --- states whose entries differ between ranks ------------------------------------------


@runtime_checkable
class HasNames(Protocol):
    """A part whose state has an entry for each of its names."""

    def names(self) -> Collection[str]:
        """Return the names that it has on this rank."""


def state_for(part: Part, own: Any, union: Any, alike: bool) -> Any:
    """Return the state that ``part`` loads; see `TrackedObjects.merge` for the arguments."""
    if isinstance(part, NamedParts) and isinstance(own, dict) and isinstance(union, dict):
        found = dict(own)
        for key, inner in part.parts.items():
            if key in union:
                found[key] = state_for(inner, own.get(key), union[key], alike)
        return found
    # An unsharded object's entries may differ between ranks on purpose.
    if alike and own is not None and not reads_parts(part) and not _has_parts(union):
        return own
    return _merged(own, union)


def _merged(own: Any, union: Any) -> Any:
    """Merge dicts by key; for other values, ``own`` wins."""
    if isinstance(own, dict) and isinstance(union, dict):
        more = {key: value for key, value in union.items() if key not in own}
        return like(own, {key: _merged(x, union.get(key)) for key, x in own.items()} | more)
    return union if own is None else own


def _has_parts(state: Any) -> bool:
    if (items := items_of(state)) is not None:
        return any(_has_parts(value) for _, value in items)
    return isinstance(state, TensorInFiles) and state.is_divided


def unknown_names(part: Part, state: Any) -> dict[str, list[str]]:
    """Return the names in a state that each part does not know, by the part's path."""
    return {
        place: sorted(name for name in saved if uncompiled_name(name) not in own)
        for place, own, saved in _named(part, state)
    }


def _named(
    part: Part, state: Any, place: str = ""
) -> Iterator[tuple[str, Collection[str], Iterable[str]]]:
    """Yield the path, the names and the saved names of each part that has names."""
    if isinstance(part, NamedParts):
        for key, inner in part.parts.items():
            if isinstance(state, Mapping) and key in state:
                yield from _named(inner, state[key], f"{place}/{key}")
    elif isinstance(part, HasNames) and isinstance(state, Mapping):
        yield place, part.names(), state


def known_to_some_rank(found: Iterable[Mapping[str, list[str]]]) -> dict[str, list[str]]:
    """Return the names that only some ranks know, given each rank's `unknown_names`."""
    by_place: dict[str, list[set[str]]] = {}
    for of_rank in found:
        for place, names in of_rank.items():
            by_place.setdefault(place, []).append(set(names))
    known = {
        place: sorted(set.union(*names) - set.intersection(*names))
        for place, names in by_place.items()
    }
    return {place: names for place, names in known.items() if names}


def without_names(
    state: dict[str, Any], names: Mapping[str, Collection[str]], place: str = ""
) -> dict[str, Any]:
    """Return a state without names that only other ranks need; ``names`` are by place."""
    gone = set(names.get(place, ()))
    kept = {key: value for key, value in state.items() if key not in gone}
    for key, value in kept.items():
        inner = f"{place}/{key}"
        if isinstance(value, dict) and any(f"{other}/".startswith(f"{inner}/") for other in names):
            kept[key] = without_names(value, names, inner)
    return kept
