"""Checkpointing of PyTorch modules, optimizers and learning-rate schedulers.

PyTorch numbers each optimizer's parameters from 0, so the numbers of different pipeline stages
collide. The optimizer state of a pipeline is therefore saved by parameter name.
"""

import sys
import weakref
from collections import Counter, OrderedDict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import Any, Protocol, runtime_checkable

import torch
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler

from hpc_dl.checkpoint.format.containers import items_of, like, map_values
from hpc_dl.checkpoint.format.layouts import strides_of, with_strides
from hpc_dl.checkpoint.format.reader import (
    TensorInFiles,
    WantedBox,
    full_boxes,
    matching_boxes,
    restored,
)
from hpc_dl.checkpoint.format.tree import torch_type
from hpc_dl.checkpoint.parts.base import (
    LOAD_FIRST,
    LibraryPart,
    Part,
    PerRank,
    check_names,
    check_types,
    leaves_of,
    load_train_mode,
    with_train_mode,
)
from hpc_dl.checkpoint.parts.tensor_subclasses import (
    as_shards,
    is_dtensor,
    is_wrapper,
    map_inner,
    read_into,
    rebuild_wrappers,
    shard_of,
)
from hpc_dl.checkpoint.state.model_metadata import FrozenBase
from hpc_dl.checkpoint.state.workers import (
    GLOBAL_WEIGHTS,
    PARAMETER_PATH,
    PARAMETER_STRIDES,
    WORKER,
    Worker,
    inner_state,
    of_first_rank,
    stack,
    unstack,
)
from hpc_dl.core.arrays import NAME_IN_MODEL, StoredTensor, TensorShard
from hpc_dl.core.arrays.layout import ALIGNMENT
from hpc_dl.errors import CheckpointError
from hpc_dl.training.compiled_names import (
    renamed_like,
    uncompiled,
    uncompiled_keys,
    uncompiled_name,
)

#: Key of a state whose parameters have names instead of numbers.
BY_NAME = "by name"
#: Key for the names of numbered parameters, by group.
NAMES = "names"
#: Key for the entries of ``state`` that belong to no parameter, such as MADGRAD's step count.
GLOBAL = "global state"
#: Key for the identity of a model's frozen weights, in a state that leaves them out.
BASE = "base model"
Names = Sequence[Sequence[str]]
#: Outside this context, torch 2.16 warns of a cast that `_copy_exactly` would undo.
_keeping_dtypes = getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)


def part_of(name: str, thing: object) -> Part | None:
    """Return the part for a PyTorch object, or None for any other object."""
    if isinstance(thing, torch.nn.Module):
        return Module(name, thing)
    module, compression = getattr(thing, "module", None), getattr(thing, "compression", None)
    if isinstance(module, torch.nn.Module):  # such as a Pipeline or a ParallelModel
        if isinstance(compression, PerRank):
            return CompressedModule(name, module, compression)
        return Module(name, module)
    distributed = sys.modules.get("torch.distributed.optim")
    if isinstance(thing, getattr(distributed, "ZeroRedundancyOptimizer", ())):
        return Optimizer(name, ZeroRedundancyState(name, thing))
    if isinstance(thing, torch.optim.Optimizer):
        return Optimizer(name, thing)
    if isinstance(thing, LRScheduler):
        return Schedule(name, thing)
    return None


def link_parts(parts: Iterable[Part]) -> None:
    """Link optimizers to the models that are saved with them, which provide the parameter names."""
    parts = list(parts)
    models = [part for part in parts if isinstance(part, Module)]
    for part in parts:
        if isinstance(part, Optimizer):
            part.models = models
    leaves = [leaf for part in parts for _, leaf in leaves_of(part)]
    for leaf in leaves:
        if isinstance(leaf, Optimizer):
            leaf.all_models = [other for other in leaves if isinstance(other, Module)]


@contextmanager
def loading_any_names(module: torch.nn.Module) -> Iterator[None]:
    """Let a trainer's ``load_state_dict`` take a state from a run that compiled other modules."""

    def rename(module: torch.nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
        # Not from `state_dict`, which is collective under FSDP.
        tensors = (
            *module.named_parameters(remove_duplicate=False),
            *module.named_buffers(remove_duplicate=False),
        )
        extra = [f"{name}._extra_state" for name, _ in module.named_modules() if name]
        names = [prefix + name for name in (*dict(tensors), *extra)]
        renamed = renamed_like(state, names)
        state.clear()  # It is torch's own copy.
        state.update(renamed)

    with module.register_load_state_dict_pre_hook(rename):
        yield


class Module(LibraryPart):
    """A module's parameters and persistent buffers, named as without DDP and ``torch.compile``."""

    load_order = LOAD_FIRST
    reads_parts = True

    def state(self) -> dict[str, Any]:
        """Return the tensors by name; tied tensors appear under each of their names."""
        module = self.plain()
        state: dict[str, Any] = uncompiled_keys(module.state_dict())
        if (base := FrozenBase.of(module)) is not None:
            for name, p in self.named_parameters():
                if p.requires_grad and name in base.names:
                    raise CheckpointError(
                        f"{self.name}: {name!r} was unfrozen, but checkpoints leave it out; call "
                        "parallelize() without frozen_base=True"
                    )
            state = {key: value for key, value in state.items() if key not in base.names}
            # The folder is left out, because it may differ between nodes.
            state[BASE] = base.fingerprint
        shards = dict(as_shards(self.name, state))
        if _worker_of(module.parameters()) is not None:
            for key, p in uncompiled_keys(module.state_dict(keep_vars=True)).items():
                worker = getattr(p, WORKER, None)
                if worker is not None and p.requires_grad and worker.weights_differ():
                    shards[key] = stack(shards[key], worker)
        return shards

    def boxes_to_load(self, state: Mapping[str, Any]) -> Iterator[WantedBox]:
        """Yield the boxes that `load` is going to read."""
        module = self.plain()
        own = as_shards(self.name, uncompiled_keys(module.state_dict()))
        return matching_boxes(unstack(state, _worker_of(module.parameters())), own)

    def named_parameters(self) -> Iterator[tuple[str, torch.nn.Parameter]]:
        """Yield the parameters with their names in the state."""
        return ((uncompiled_name(name), p) for name, p in self.plain().named_parameters())

    def named_buffers(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield the buffers with their names in the module."""
        return self.plain().named_buffers()

    def names(self) -> Collection[str]:
        """Return the names of the tensors that this rank has."""
        return {*map(uncompiled_name, self.plain().state_dict()), BASE}

    def load(self, state: Mapping[str, Any]) -> None:
        """Copy the saved tensors into the module in place.

        Raises:
            CheckpointError: The state belongs to a different model.
        """
        module = self.plain()
        state = unstack(dict(uncompiled_keys(state)), _worker_of(module.parameters()))
        state = rebuild_wrappers(self.name, state)
        actual = module.state_dict()
        own = uncompiled_keys(actual)
        frozen = self._check_base(state, own)
        state = {key: value for key, value in state.items() if key != BASE and key not in frozen}
        wanted = {key: value for key, value in own.items() if key not in frozen}
        check_names(f"{self.name} in the checkpoint", state, wanted)
        made = {key: value for key, value in wanted.items() if not is_lazy(value)}
        # Quantization observers resize their placeholder buffers when they load a state. For any
        # other module, torch reports the mismatch.
        for key in uncompiled_keys(dict(module.named_buffers(remove_duplicate=False))):
            if key in made and (_is_placeholder(made[key]) or _is_placeholder(state[key])):
                del made[key]
        check_types(self.name, state, made)
        loaded: dict[str, Any] = {}
        for key, value in own.items():
            if key in frozen:
                loaded[key] = value
            elif is_dtensor(value):
                read_into(value, state[key])
                loaded[key] = value
        whole = {key: value for key, value in state.items() if key not in loaded}
        loaded.update(restored(whole))
        loaded = OrderedDict(renamed_like(loaded, actual))
        # `load_state_dict` reads the modules' versions from this attribute.
        loaded._metadata = getattr(actual, "_metadata", None)  # type: ignore[attr-defined]
        module.load_state_dict(loaded)

    def _check_base(self, state: Mapping[str, Any], own: Mapping[str, Any]) -> Collection[str]:
        """Check that a state belongs to the module's `FrozenBase`, and return the frozen names."""
        base = FrozenBase.of(self.plain())
        if base is None:
            if BASE in state:
                raise CheckpointError(
                    f"{self.name}: the checkpoint holds only the trained weights of a frozen base "
                    "model; pass --lora, or frozen_base=True, as in the run that saved it"
                )
            return ()
        if BASE in state:
            is_same = state[BASE] == base.fingerprint
        else:  # It was saved with all of its weights.
            saved = base.names & own.keys() & state.keys()
            is_same = all(_has_values(own[key], state[key]) for key in saved)
        if not is_same:
            raise CheckpointError(
                f"{self.name}: the checkpoint was trained on other frozen weights than those in "
                f"{base.folder}; pass the same pretrained model as in the run that saved it, or "
                "start a new run in another directory"
            )
        return base.names

    def plain(self) -> torch.nn.Module:
        """Return the module without the wrappers of DDP and ``torch.compile``."""
        module: torch.nn.Module = uncompiled(self.thing)
        while isinstance(module, DataParallel | DistributedDataParallel):
            module = uncompiled(module.module)
        return module


def _worker_of(parameters: Iterable[torch.Tensor]) -> Worker | None:
    """Return the sharded worker that trains some of these parameters, if there is one."""
    return next((getattr(p, WORKER) for p in parameters if hasattr(p, WORKER)), None)


def _is_placeholder(tensor: Any) -> bool:
    return tuple(getattr(tensor, "shape", ())) in ((0,), (1,))


def _has_values(own: torch.Tensor, saved: Any) -> bool:
    """Return whether this rank's shard equals that of a saved tensor, cast to its dtype."""
    if tuple(saved.shape) != own.shape:
        return False
    if not is_dtensor(own):
        return torch.equal(own, restored(saved).to(own))
    other = torch.empty_like(own)
    read_into(other, saved)
    return torch.equal(*(shard_of("a weight", x).values for x in (own, other)))


class CompressedModule(Module):
    """A module whose per-rank state is that of its gradient compression."""

    def __init__(self, name: str, module: torch.nn.Module, compression: PerRank):
        super().__init__(name, module)
        self._compression = LibraryPart(name, compression)

    def rank_state(self) -> Any:
        return self._compression.rank_state()

    def averaging_objects(self) -> dict[str, Any]:
        return self._compression.averaging_objects()

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        self._compression.load_rank_states(states, rank, size)


@runtime_checkable
class ShardedOptimizer(Protocol):
    """An optimizer whose state is sharded across the ranks."""

    def sharded_state(self) -> dict[str, Any]:
        """Return this rank's share of ``state_dict()``, with shards as ``TensorShard``."""

    def load_sharded_state(self, state: Mapping[str, Any]) -> None:
        """Load the full optimizer state, whose tensors may be ``StoredTensor`` objects."""

    def whole_parameters(self) -> Sequence[Sequence[torch.Tensor]]:
        """Return the parameters that this rank's state belongs to, by group."""


class Optimizer(LibraryPart):
    """The part for a torch optimizer: its per-parameter state and its group options."""

    reads_parts = True
    #: The models that are tracked together with it.
    models: Sequence[Module] = ()
    #: These include the models in other dicts and lists.
    all_models: Sequence[Module] = ()

    def state(self) -> dict[str, Any]:
        """Return ``state_dict()``, plus the parameters' shapes and names.

        In a pipeline, the entries are keyed by name instead of by index.
        """
        sharded = isinstance(self.thing, ShardedOptimizer)
        found = self.thing.sharded_state() if sharded else self.thing.state_dict()
        found = with_train_mode(self.thing, found)
        state = {**as_shards(self.name, dict(found)), "shapes": self._shapes()}
        if "param_groups" in state:
            state["param_groups"] = list(map(_with_uncompiled_names, state["param_groups"]))
        if self.has_strategy:
            self._add_workers(state["state"])
        for number, p in enumerate(p for group in self._parameters() for p in group):
            entry = (state.get("state") or {}).get(number)
            if not (isinstance(entry, dict) and entry and _is_dense(p) and strides_of(p)):
                continue
            # Shards are saved in C order, and then take the strides of any parameter.
            if not any(isinstance(value, TensorShard) for value in entry.values()):
                entry[PARAMETER_STRIDES] = strides_of(p)
        names = self._names()
        if names is None:
            return state
        return by_name(state, names) if self._has_some_layers() else {**state, NAMES: names}

    @property
    def has_strategy(self) -> bool:
        """Whether ``DistributedOptimizer`` has wrapped it with a strategy."""
        return hasattr(self.thing, "_strategy_session")

    def _add_workers(self, entries: dict[Any, Any]) -> None:
        """Stack the inner state of sharded workers, and record whose global weights are saved."""
        paths = {
            id(p): f"{m.name}/{name}" for m in self.all_models for name, p in m.named_parameters()
        }
        for number, p in enumerate(p for group in self._parameters() for p in group):
            entry = entries.get(number, {})
            if (worker := getattr(p, WORKER, None)) is not None:
                entry.update(stack(inner_state(entry), worker))
            if GLOBAL_WEIGHTS in entry and id(p) in paths:
                entry[PARAMETER_PATH] = paths[id(p)]

    def _select(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return a saved state by parameter index, with the entries that this optimizer loads."""
        if BY_NAME in state or self._has_some_layers():
            state = by_number(self.name, state, self._names())
        parameters = [p for group in self._parameters() for p in group]
        selected: dict[str, Any] = unstack(_without(state, NAMES), _worker_of(parameters))
        for number, p in enumerate(parameters):
            if isinstance(entry := (selected["state"] or {}).get(number), dict):
                entry.pop(PARAMETER_PATH, None)
                before = entry.pop(PARAMETER_STRIDES, None)
                if _is_dense(p) and before != strides_of(p):
                    entry.update(_follow_layout(entry, before, p))
                # Unsharded workers each saved their own state, which shards must not mix.
                if is_dtensor(p) and p.device_mesh.size() > 1:  # type: ignore[attr-defined]
                    entry.update({key: of_first_rank(value) for key, value in entry.items()})
        return selected

    def _leave_strategy(self, entries: Mapping[Any, Any]) -> dict[Any, Any]:
        """Continue from a strategy's global model, and return the inner optimizer's state."""
        for number, p in enumerate(p for group in self._parameters() for p in group):
            entry = entries.get(number)
            if isinstance(entry, dict) and GLOBAL_WEIGHTS in entry:
                if is_dtensor(p):
                    read_into(p.detach(), entry[GLOBAL_WEIGHTS])
                else:
                    p.detach().copy_(restored(entry[GLOBAL_WEIGHTS]))
        inner = {number: inner_state(entry) for number, entry in entries.items()}
        # A stateless optimizer has no entries, rather than empty ones.
        return {n: x for n, x in inner.items() if not isinstance(x, dict) or x or not entries[n]}

    def named_parameters(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield the parameters by position; their model need not be tracked."""
        for number, group in enumerate(self._parameters()):
            for index, p in enumerate(group):
                yield f"param_groups/{number}/{index}", p

    def state_for_new_rank(self) -> dict[str, Any]:
        """Return the state without the shards, which the optimizer transfers itself."""
        state = self.state()
        return {**state, "state": None} if self.replicated() else state

    def load(self, state: Mapping[str, Any]) -> None:
        """Load the optimizer state, whether or not the optimizer has taken a step.

        Raises:
            CheckpointError: The state belongs to different parameters.
        """
        load_train_mode(self.thing, state)
        if _has_own_form(state):
            self._check(state["shapes"])
            self._load_own_form(_without(state, "shapes", NAMES))
            return
        state = self._select(state)
        self._check(state["shapes"])
        if state["state"] and not self.has_strategy:
            state["state"] = self._leave_strategy(state["state"])
        owned = getattr(self.thing, "owned_numbers", lambda: None)()
        if owned is not None and state["state"]:  # Rebuilding a subclass reads it from disk.
            entries = state["state"].items()
            state["state"] = {k: v for k, v in entries if k in owned or not isinstance(k, int)}
        state = rebuild_wrappers(self.name, state)
        thing = self.thing
        if isinstance(thing, PerRank):
            thing.load_rank_states((), 0, 1)  # its residuals do not belong to the new state
        if isinstance(thing, ShardedOptimizer):
            thing.load_sharded_state({key: state[key] for key in state if key != "shapes"})
            return
        stored = state["state"]
        state = self._read(state)
        private = _private_tensors(stored, state["state"])
        before = thing.param_groups
        with _keeping_dtypes():
            thing.load_state_dict({**_without(state, "shapes"), "state": _castable(state["state"])})
        for old, new in zip(before, thing.param_groups, strict=True):
            for key, value in old.items():
                if isinstance(value, torch.Tensor) and key in new:
                    new[key] = value.copy_(torch.as_tensor(new[key]))
            if "param_names" in old:  # They follow what is compiled in this run.
                new["param_names"] = old["param_names"]
        parameters = [p for group in thing.param_groups for p in group["params"]]
        for number, saved in state["state"].items():
            if isinstance(number, int):
                p = parameters[number]
                thing.state[p] = _copy_exactly(saved, thing.state[p], p, private)

    def _load_own_form(self, state: Mapping[str, Any]) -> None:
        """Load a state in which nothing tells which parameter a tensor belongs to."""
        if any(is_dtensor(p) for group in self._parameters() for p in group):
            raise CheckpointError(
                f"{self.name}: its state_dict() has no entry 'state', so its tensors cannot be "
                "sharded like the parameters; track the optimizer that it wraps instead"
            )
        if isinstance(self.thing, PerRank):
            self.thing.load_rank_states((), 0, 1)
        with _keeping_dtypes():
            self.thing.load_state_dict(restored(rebuild_wrappers(self.name, state)))

    def boxes_to_load(self, state: Mapping[str, Any]) -> Iterator[WantedBox]:
        """Yield the boxes that `load` is going to read; a new optimizer has no state to go by."""
        if _has_own_form(state):
            yield from full_boxes(state)
            return
        state = self._select(state)
        yield from full_boxes({key: value for key, value in state.items() if key != "state"})
        parameters = [p for group in self._parameters() for p in group]
        owned = getattr(self.thing, "owned_numbers", lambda: None)()
        rows = getattr(self.thing, "local_rows", lambda: None)()
        for number, entry in state["state"].items():
            if not isinstance(number, int):
                yield from full_boxes(entry)
            elif owned is None or number in owned:
                p = parameters[number]
                for shard in _local_shards(p, None if rows is None else rows[number]):
                    for box in full_boxes(entry):
                        is_sharded = shard is not None and box.shape == tuple(p.shape)
                        yield from matching_boxes(box.tensor, shard) if is_sharded else [box]

    def constant_tensors(self) -> Iterator[torch.Tensor]:
        """Yield the trained parameters and their state, if the optimizer is distributed.

        Other tensors may change in the next forward pass, as MoCo's momentum encoder does.
        """
        is_distributed = isinstance(self.thing, PerRank)
        for group in self.thing.param_groups if is_distributed else ():
            for p in filter(lambda p: p.requires_grad, group["params"]):
                values = (p.detach(), *self.thing.state.get(p, {}).values())
                yield from (x for x in values if _is_dense(x))

    def _read(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Read the state's tensors; for a ``DTensor`` parameter, only this rank's shard."""
        parameters = [p for group in self.thing.param_groups for p in group["params"]]

        def read(value: Any, p: torch.Tensor) -> Any:
            if isinstance(value, dict):
                return map_values(lambda entry: read(entry, p), value)
            if not isinstance(value, StoredTensor | torch.Tensor) or value.shape != p.shape:
                return restored(value)
            own = torch.empty_like(p, dtype=torch_type(value.dtype), requires_grad=False)
            read_into(own, value)
            return own

        entries = {
            number: read(saved, parameters[number])
            if isinstance(number, int) and is_dtensor(parameters[number])
            else restored(saved)
            for number, saved in state["state"].items()
        }
        return {**restored({k: state[k] for k in state if k != "state"}), "state": entries}

    def _parameters(self) -> Sequence[Sequence[torch.Tensor]]:
        """Return the unsharded parameters by group."""
        if isinstance(self.thing, ShardedOptimizer):
            return self.thing.whole_parameters()
        return [group["params"] for group in self.thing.param_groups]

    def _shapes(self) -> list[list[list[int]]]:
        return [[list(p.shape) for p in group] for group in self._parameters()]

    def _has_some_layers(self) -> bool:
        return any(hasattr(p, NAME_IN_MODEL) for group in self._parameters() for p in group)

    def _names(self) -> list[list[str]] | None:
        """Return the names of the parameters in their model by group, if all are known."""
        known = {id(p): name for model in self.models for name, p in model.named_parameters()}
        names = [
            [getattr(p, NAME_IN_MODEL, None) or known.get(id(p), "") for p in group]
            for group in self._parameters()
        ]
        flat = [name for group in names for name in group]
        return names if all(flat) and len(set(flat)) == len(flat) else None

    def _check(self, saved: list[list[list[int]]]) -> None:
        own = self._shapes()
        if [len(group) for group in saved] != [len(group) for group in own]:
            raise CheckpointError(
                f"{self.name}: the checkpoint has groups of {[len(group) for group in saved]} "
                f"parameters, but this optimizer has {[len(group) for group in own]}; use the "
                "same parameter groups as in the run that saved it. If that run called "
                "add_param_group(), create all groups before restore(), and freeze those that "
                "begin later with requires_grad_(epoch >= first_epoch) in every epoch"
            )
        for number, (there, here) in enumerate(zip(saved, own, strict=True)):
            for index, (old, new) in enumerate(zip(there, here, strict=True)):
                if old != new:
                    raise CheckpointError(
                        f"{self.name}: parameter {index} of group {number} has shape {old} in the "
                        f"checkpoint and {new} here; pass the parameters to the optimizer in the "
                        "same order as in the run that saved it"
                    )


def _has_own_form(state: Mapping[str, Any]) -> bool:
    """Return whether an optimizer's state differs from torch's, as that of a wrapper may."""
    return "state" not in state and BY_NAME not in state


def _with_uncompiled_names(group: Mapping[str, Any]) -> Mapping[str, Any]:
    if "param_names" not in group:
        return group
    return {**group, "param_names": list(map(uncompiled_name, group["param_names"]))}


def _local_shards(p: torch.Tensor, rows: Sequence[slice] | None) -> list[TensorShard | None]:
    """Return the shards of a parameter whose state this rank holds; None is the full tensor."""
    if is_dtensor(p):
        return [shard_of("a parameter", p)]
    if rows is None:
        return [None]
    rest = (0,) * (p.ndim - 1)
    return [
        TensorShard(p.detach()[own], (own.start, *rest), tuple(p.shape)) if p.ndim else None
        for own in rows
    ]


class ZeroRedundancyState:
    """A `ShardedOptimizer` view of torch's ``ZeroRedundancyOptimizer``.

    Each rank saves and reads the state of its own parameters, so nothing is consolidated, and the
    checkpoint also fits another world size or the plain optimizer.
    """

    def __init__(self, name: str, optimizer: Any):
        if optimizer._overlap_with_ddp:
            raise CheckpointError(
                f"{name}: a ZeroRedundancyOptimizer with overlap_with_ddp=True has no state until "
                "training has started, so it cannot be restored; pass overlap_with_ddp=False"
            )
        self._name = name
        self._optimizer = optimizer

    @property
    def param_groups(self) -> Any:
        """The options of all ranks' parameters, which each step copies to the local optimizer."""
        return self._optimizer.param_groups

    def whole_parameters(self) -> Sequence[Sequence[torch.Tensor]]:
        """Return the parameters of all ranks, by group."""
        return [group["params"] for group in self._optimizer.param_groups]

    def _numbers(self) -> dict[torch.Tensor, int]:
        return {p: n for n, p in enumerate(p for group in self.whole_parameters() for p in group)}

    def owned_numbers(self) -> Mapping[int, int]:
        """Map the numbers of this rank's parameters to their numbers in the local optimizer."""
        numbers, groups = self._numbers(), self._optimizer.optim.param_groups
        own = [numbers[p] for group in groups for p in group["params"]]
        return {number: index for index, number in enumerate(own)}

    def sharded_state(self) -> dict[str, Any]:
        """Return the options of all groups, and the state of this rank's parameters."""
        numbers = self._numbers()
        local = self._optimizer.optim.state
        return {
            "state": {numbers.get(key, key): entry for key, entry in local.items()},
            "param_groups": [
                {**group, "params": [numbers[p] for p in group["params"]]}
                for group in self._optimizer.param_groups
            ],
        }

    def load_sharded_state(self, state: Mapping[str, Any]) -> None:
        """Load the options of all groups, and the state of this rank's parameters."""
        numbers, local = self._numbers(), self._optimizer.optim
        part = Optimizer(self._name, local)
        renumbered = self.owned_numbers()
        entries = {renumbered.get(key, key): entry for key, entry in state["state"].items()}
        groups = [
            {**saved, "params": [renumbered[numbers[p]] for p in group["params"]]}
            for saved, group in zip(state["param_groups"], local.param_groups, strict=True)
        ]
        part.load({"state": entries, "param_groups": groups, "shapes": part._shapes()})
        for whole, group in zip(self._optimizer.param_groups, local.param_groups, strict=True):
            whole.update({key: value for key, value in group.items() if key != "params"})


def _is_dense(x: Any) -> bool:
    """Return whether a value is an ordinary tensor with strides."""
    is_plain = isinstance(x, torch.Tensor) and not is_wrapper(x) and not is_lazy(x)
    return is_plain and x.layout is torch.strided and not (x.is_quantized or x.is_nested)


def _follow_layout(saved: Any, before: tuple[int, ...] | None, p: torch.Tensor) -> Any:
    """Give the state that had its parameter's strides, ``before``, those that it has now.

    The script may have switched to ``channels_last``, and fused optimizers need equal strides.
    """
    if isinstance(saved, TensorInFiles):
        follows = saved.kind == "torch" and saved.shape == p.shape and saved.strides == before
        return replace(saved, strides=strides_of(p)) if follows else saved
    if _is_dense(saved) and saved.shape == p.shape and strides_of(saved) == before:
        return with_strides(saved, strides_of(p))
    return map_values(lambda value: _follow_layout(value, before, p), saved)


def _castable(saved: Any) -> Any:
    """Replace the types that ``Optimizer.load_state_dict`` cannot build from a generator."""
    if type(saved) is torch.Tensor:
        return saved
    plain = map_values(_castable, saved)
    return tuple(plain) if isinstance(plain, range) or hasattr(plain, "_fields") else plain


def _private_tensors(stored: Mapping[Any, Any], read: Mapping[Any, Any]) -> set[int]:
    """Return the IDs of the nonempty tensors that were just read into an optimizer's state."""
    return {
        id(read[number][key])
        for number, entry in stored.items()
        if isinstance(entry, dict)
        for key, value in entry.items()
        if isinstance(value, TensorInFiles)
        and type(read[number][key]) is torch.Tensor
        and all(value.shape)
    }


def _copy_exactly(saved: Any, loaded: Any, p: torch.Tensor, private: set[int]) -> Any:
    """Return a copy of a saved value on the device where the optimizer has put it.

    ``load_state_dict`` casts to the parameter's type, and keeps the caller's memory where it can.
    The tensors whose IDs are in ``private`` belong to nobody else, so each is used once as it is.
    """
    # The results of BLAS, and so those of a resumed run, may depend on the alignment.
    if id(saved) in private and loaded.is_cpu and saved.data_ptr() % ALIGNMENT == 0:
        private.remove(id(saved))
        return saved
    if _is_dense(saved):
        return with_strides(saved, strides_of(saved), loaded.device)
    if is_wrapper(saved) and not is_dtensor(saved):
        return map_inner(saved, lambda inner: _copy_exactly(inner, loaded, inner, private))
    if isinstance(saved, torch.Tensor):
        if not is_dtensor(saved):
            return saved.to(loaded.device, copy=True)
        own = torch.empty_like(p, dtype=saved.dtype, device=loaded.device, requires_grad=False)
        return own.copy_(saved)
    if isinstance(saved, dict):
        # Some optimizers, such as those of bitsandbytes, restructure their state when loading it.
        entries = {
            key: _copy_exactly(saved[key], value, p, private) if key in saved else value
            for key, value in loaded.items()
        }
        return like(saved, entries)
    if (items := items_of(saved)) is not None:
        pairs = zip(items, loaded, strict=True)
        return like(saved, {key: _copy_exactly(x, value, p, private) for (key, x), value in pairs})
    return saved


class Schedule(LibraryPart):
    """A learning-rate scheduler's plain values, without the functions and objects it refers to."""

    def state(self) -> dict[str, Any]:
        """Return the plain values in ``state_dict()``, and the scheduler's class name."""
        return {
            "class": type(self.thing).__name__,
            "state": _without_objects(self.thing.state_dict()),
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Load the scheduler state. The learning rate itself is restored with the optimizer.

        Raises:
            CheckpointError: The state belongs to a different scheduler class.
        """
        kind = type(self.thing).__name__
        if state["class"] != kind:
            raise CheckpointError(
                f"{self.name}: the checkpoint has the state of a {state['class']}, but this is a "
                f"{kind}; create the same scheduler as in the run that saved it"
            )
        self.thing.load_state_dict(_with_types_of(self.thing.state_dict(), state["state"]))


def _without_objects(value: Any) -> Any:
    if isinstance(value, dict):
        return {
            key: _without_objects(entry) for key, entry in value.items() if not _is_object(entry)
        }
    if isinstance(value, list | tuple):
        return map_values(_without_objects, value)
    return value


def _is_object(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return any(_is_object(entry) for entry in value)
    others = (weakref.ref, torch.optim.Optimizer, LRScheduler)
    return callable(value) or isinstance(value, others)


def _with_types_of(own: Any, saved: Any) -> Any:
    """Copy a saved value, with the types of the object's own value."""
    if isinstance(saved, dict):
        entries = own if isinstance(own, dict) else {}
        copied = {key: _with_types_of(entries.get(key), value) for key, value in saved.items()}
        return Counter(copied) if isinstance(own, Counter) else copied
    if isinstance(saved, list | tuple):
        known = own if isinstance(own, list | tuple) and len(own) == len(saved) else saved
        return like(saved, dict(enumerate(map(_with_types_of, known, saved))))
    return saved.clone() if isinstance(saved, torch.Tensor) else saved


# --- optimizer state by parameter name, for pipelines -----------------------------------


def by_name(state: Mapping[str, Any], names: Names) -> dict[str, Any]:
    """Key an optimizer state by parameter name.

    Args:
        state: The result of ``state_dict``, plus the parameters' ``shapes`` by group.
        names: The parameter names, by group.
    """
    entries: dict[str, Any] = {}
    groups = zip(state["param_groups"], names, state["shapes"], strict=True)
    for number, (group, own, shapes) in enumerate(groups):
        for index, name, shape in zip(group["params"], own, shapes, strict=True):
            entries[name] = {"group": number, "shape": shape}
            if index in state["state"]:
                entries[name]["state"] = state["state"][index]
    options = [_without(group, "params", "param_names") for group in state["param_groups"]]
    named = {**_without(state, "state", "shapes"), "param_groups": options, BY_NAME: entries}
    others = {key: value for key, value in state["state"].items() if not isinstance(key, int)}
    return {**named, GLOBAL: others} if others else named


def by_number(name: str, saved: Mapping[str, Any], names: Names | None) -> dict[str, Any]:
    """Key a saved optimizer state by the indices of the given parameters.

    Args:
        name: The optimizer's name in error messages.
        saved: A state keyed by name, or one keyed by index that also lists the names.
        names: The optimizer's parameter names by group, or None if they are unknown.

    Raises:
        CheckpointError: A parameter is missing from the state, or is in another group.
    """
    if names is None:
        raise CheckpointError(
            f"{name}: a pipeline's optimizer state is stored by parameter name; track the model "
            "together with the optimizer, so that the names are known"
        )
    entries = uncompiled_keys(saved[BY_NAME] if BY_NAME in saved else _named(name, saved))
    others = saved.get(GLOBAL) or saved.get("state") or {}
    state = {key: value for key, value in others.items() if not isinstance(key, int)}
    saved = _without(saved, GLOBAL)
    shapes: list[Any] = []
    numbers: list[list[int]] = []
    count = 0
    for group, own in enumerate(names):
        numbers.append(list(range(count, count + len(own))))
        shapes.append([])
        for number, parameter in enumerate(own, count):
            entry = entries.get(parameter)
            if entry is None or entry["group"] != group:
                there = "missing" if entry is None else f"in group {entry['group']}"
                raise CheckpointError(
                    f"{name}: parameter {parameter!r} of group {group} is {there} in the "
                    "checkpoint; use the same parameter groups as in the run that saved it"
                )
            shapes[-1].append(entry["shape"])
            if "state" in entry:
                state[number] = entry["state"]
        count += len(own)
    groups = [
        {**_without(options, "param_names"), "params": own}
        for options, own in zip(saved["param_groups"], numbers, strict=False)
    ]
    others = _without(saved, BY_NAME, NAMES)
    return {**others, "state": state, "shapes": shapes, "param_groups": groups}


def _named(name: str, saved: Mapping[str, Any]) -> dict[str, Any]:
    if NAMES not in saved:
        raise CheckpointError(
            f"{name}: the checkpoint does not name the parameters of this optimizer, so it cannot "
            "be split among pipeline stages. Restore it once without a pipeline, tracking the "
            "model together with the optimizer, and save it again"
        )
    entries: dict[str, Any] = by_name(saved, saved[NAMES])[BY_NAME]
    return entries


def _without(entries: Mapping[Any, Any], *keys: str) -> dict[Any, Any]:
    return {key: value for key, value in entries.items() if key not in keys}
