"""``step()`` and the state dicts of an optimizer that is sharded across ranks.

They are the same for ``shard="optimizer"`` (ZeRO-1) and ``shard="gradients"`` (ZeRO-2), which
differ only in when gradients are reduced; see ``hpc_dl.torch.zero.reduction``.
"""

import io
import json
import math
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import Any, NamedTuple, Protocol, overload

import numpy as np
import torch
from torch.utils._pytree import tree_map

from hpc_dl.cluster.signing import dumps, loads
from hpc_dl.comm.kernels import share_bounds
from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import TensorShard, host_view, is_host_device, torch_view
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.sync.zero.partition import ALIGNMENT
from hpc_dl.sync.zero.scope import Scope
from hpc_dl.torch.parameters import LossT, change_rates, keeping_state_dtypes, rates_of
from hpc_dl.torch.patches import keep_compiling
from hpc_dl.torch.zero.parameters import (
    ParameterShard,
    ShardedParameters,
    loaded,
    moved_to,
    rows_of,
    shared_entries,
)
from hpc_dl.torch.zero.replicas import ElasticParameters
from hpc_dl.torch.zero.scope import find_sharding
from hpc_dl.torch.zero.weights import ForwardWaits
from hpc_dl.training.dynamo import calls_user_code
from hpc_dl.world.collectives import gather_objects
from hpc_dl.world.group import JoinedStep

#: The maximum number of elements in a chunk of ``CachedChunks``. Adam works on six such tensors.
ELEMENTS = 1 << 18


State = dict[str, Any]


class GradientsOfOthers(Protocol):
    """The gradient reduction in which a rank takes part after ``join()``."""

    def begin_step(self) -> None:
        """Prepare for the gradients of the next step."""


class ShardedOptimizer(torch.optim.Optimizer):
    """The methods that ``DistributedOptimizer(..., shard=...)`` adds to an optimizer.

    Each rank keeps the state of some parameters, or of some of their rows, and updates only these.
    Outside the update, ``param_groups`` holds the full parameters, and state dicts have the format
    of an unsharded optimizer.

    Element-wise optimizers are sharded by rows. Others, such as Adafactor and Muon, get whole
    parameters, so their shards can be uneven. Results on CPUs are bit-identical to the unsharded
    optimizer. They agree up to rounding with fused or batched updates, when ``"gradients"`` reduces
    several passes, and where NCCL, Horovod or MPI chooses the order of summation.

    Compressors other than the casts keep full gradients on every rank. Gradients are all-reduced
    rather than reduce-scattered on GPUs over ``mpi``, and on CPUs above 256 ranks.
    """

    _sharded: ShardedParameters
    _given: torch.optim.Optimizer
    _joined: JoinedStep
    _whole_state: State | None = None
    """The state dict that ``consolidate_state_dict`` has gathered."""
    _forward: ForwardWaits | None = None
    _zeroed: Sequence[torch.Tensor] = ()
    """The parameters whose gradients ``zero_grad(set_to_none=False)`` has freed in this step."""

    @overload
    def step(self, closure: None = None) -> None: ...

    @overload
    def step(self, closure: Callable[[], LossT]) -> LossT: ...

    @calls_user_code
    def step(self, closure: Callable[[], LossT] | None = None) -> LossT | None:
        """Update this rank's shards, and all-gather the updated weights."""
        eager = super().step
        own_step = keep_compiling(eager)
        # Chunks are new tensors in every step, for which Dynamo would compile the update again.
        may_chunk = own_step is eager and closure is None
        loss: LossT | None = self._sharded_step(own_step, closure, may_chunk)
        return loss

    def _sharded_step(
        self, own_step: Callable[..., Any], closure: Callable[[], Any] | None, may_chunk: bool
    ) -> Any:
        self._sharded.weights.wait()
        self._sharded.weights.check_places(self._sharded.names)
        self._sharded.check_groups(self.param_groups)
        self._whole_state = None
        is_dropped = getattr(self, "found_inf", False)  # Then a fused optimizer changes nothing.
        self._unscale()
        # The hooks that follow a step must wait for the weights of other ranks.
        with _without(self._optimizer_step_post_hooks) as hooks:
            result, rates = self._update(own_step, closure, may_chunk)
        send = self._sharded.for_joined.prepare()

        def begin() -> None:
            if self._sharded.group.first_present is not None:  # Reading it waits for the device.
                self._sharded.group.tell_joined(bool(is_dropped))
            send()

        self._sharded.weights.gather(json.dumps(rates.tolist()), begin)
        if self._forward is not None:
            self._forward.begin()
        for hook in hooks:
            owner = getattr(hook, "__self__", None)
            if getattr(owner, "reads_weights", True):
                self.wait()
            hook(self, (self, closure), {})
        return result

    def _follow_gradients(self) -> None:
        """Give the shards the gradients that an unsharded optimizer would find in this step."""
        self._sharded.attach_zeros(self._zeroed)
        self._sharded.follow_replaced()
        self._zeroed = ()

    def serve_joined(self, gradients: "GradientsOfOthers") -> None:
        """Let this rank keep updating its shards in the other ranks' steps after ``join``."""
        own, theirs = weakref.ref(self), weakref.ref(gradients)

        def take_step(joined: JoinedStep) -> None:
            optimizer, gradients = own(), theirs()
            if optimizer is not None and gradients is not None:
                is_dropped = optimizer._sharded.group.tell_joined()
                optimizer._sharded.for_joined.receive()
                if not joined.is_taken:
                    rates = np.array(json.loads(joined.rates))
                    optimizer._step_with_others(rates, is_dropped)
                    gradients.begin_step()

        self._joined = self._sharded.weights.register(take_step)

    def _update(
        self, own_step: Callable[..., Any], closure: Callable[[], Any] | None, may_chunk: bool
    ) -> tuple[Any, Array]:
        """Run the user's ``step`` on the shards. Its pre-hooks and the closure see full parameters.

        Returns:
            The result of ``step``, and the learning rates after the pre-hooks.
        """
        sharded, chunks = self._sharded, CachedChunks(self, ShardedOptimizer)
        rates: list[Array] = []

        def shown() -> Any:
            assert closure is not None
            sharded.use_full_parameters()
            result = closure()
            self._follow_gradients()
            sharded.use_shards()
            return result

        def begin(*_: Any) -> None:
            # Only agreements need the rates, and reading one that is a tensor waits for its device.
            is_settled = closure is None and sharded.agreement.is_settled
            rates.append(np.empty(0) if is_settled else rates_of(self))
            if closure is None:
                self._follow_gradients()
            chunks.restore()  # Hooks run again where the step calls that of a base class.
            sharded.use_shards()
            if may_chunk and sharded.scope is Scope.ELEMENTS:
                chunks.show()

        sharded.count_update()
        after_hooks = self.register_step_pre_hook(begin)
        try:
            return own_step(None if closure is None else shown), rates[0]
        finally:
            after_hooks.remove()
            chunks.restore()
            self._end_update()

    def _end_update(self) -> None:
        self._sharded.use_full_parameters()
        if self._sharded.scope is Scope.TENSORS:
            self._sharded.adopt_assigned()

    def _unscale(self) -> None:
        """Unscale all gradients, because a fused optimizer would unscale only its own shards."""
        scale = getattr(self, "grad_scale", None)
        if scale is not None:
            gradients = [p.grad for group in self.param_groups for p in group["params"]]
            for device in dict.fromkeys([g.device for g in gradients if g is not None]):
                here = [g for g in gradients if g is not None and g.device == device]
                torch._foreach_div_(here, scale.to(device).reshape(()))
            self.grad_scale = None

    def _step_with_others(self, rates: Array, is_dropped: bool) -> None:
        change_rates(self, rates_of(self), rates)
        self._sharded.count_update()
        if not is_dropped:
            self._sharded.use_shards()
            try:
                # The other ranks have already sent the effects of these hooks.
                with _without(self._optimizer_step_pre_hooks):
                    super().step()
            finally:
                self._end_update()

    # torch wraps `step` to run the optimizer's hooks, and the user's `step` is already wrapped.
    step.hooked = True  # type: ignore[attr-defined]

    def gather_during_forward(self, model: torch.nn.Module) -> None:
        """Overlap the all-gather of updated weights with the next forward pass of ``model``.

        Each module waits for its own weights when it is called. Its ``state_dict()`` and
        ``load_state_dict()`` wait for all of them. Call ``wait()`` before anything else reads
        or changes weights after a step.
        """
        if self._forward is None:
            self._forward = ForwardWaits(self._sharded.weights)
            self._sharded.weights.in_background = True
        self._forward.add(model)

    def wait(self) -> None:
        """Wait for the weights of the last step; on an accelerator, the current stream waits."""
        self._sharded.weights.wait()

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Free the gradients.

        Args:
            set_to_none: If false, the next step updates a parameter that has had a gradient even
                if it gets no new one, as if that were zero.
        """
        if set_to_none:
            self._zeroed = ()
        else:
            earlier = {*self._zeroed}
            self._zeroed = [p for p in self._sharded.names if p.grad is not None or p in earlier]
        super().zero_grad()
        for shards in self._sharded.shards_by_group():
            for shard in shards:
                shard.grad = None

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add and shard a parameter group. Collective: every rank must add the same one.

        Raises:
            UnsupportedError: The optimizer cannot be sharded with the options of this group.
        """
        super().add_param_group(param_group)
        if "_sharded" in self.__dict__:
            group, kind = self.param_groups[-1], type(self._given)
            try:
                if find_sharding(self, kind, [group]).needs_parameters:
                    self._sharded.check_every_rank_owns([group], kind)
            except UnsupportedError:
                self.param_groups.pop()
                raise
            number = len(self.param_groups) - 1
            self._sharded.names.update(
                {p: f"group{number}.{i}" for i, p in enumerate(group["params"])}
            )
            self._sharded.take([group], self.state)

    # --- state dicts --------------------------------------------------------------------

    def state_dict(self) -> State:
        """Return the state that ``consolidate_state_dict`` has gathered on this rank.

        Raises:
            UnsupportedError: The state has not been gathered on this rank since the last step.
        """
        if self._whole_state is None:
            raise UnsupportedError(
                "each rank has only a shard of this optimizer's state (shard=...). Save it with "
                "a Checkpointer, or call optimizer.consolidate_state_dict() on all ranks before "
                "state_dict() on rank 0"
            )
        return self._whole_state

    def consolidate_state_dict(self, to: int = 0) -> None:
        """Gather the full optimizer state on one rank. Collective: every rank must call it.

        Args:
            to: The rank on which ``state_dict`` then returns the state.
        """
        self.follow_ranks()
        group, own = self._sharded.group, self.sharded_state()
        is_receiver = group.comm.rank == to
        parts = {n: part for n, part in own["state"].items() if isinstance(n, int)}
        shown = {n: {k: _description(v) for k, v in part.items()} for n, part in parts.items()}
        described: dict[int, State] = {}
        for theirs in gather_objects(group, shown):
            for number, part in theirs.items():
                described.setdefault(number, part)
        whole: dict[Any, Any] = {}
        # One value at a time, so that only the receiver needs memory for the full state.
        for number, part in sorted(described.items()):
            whole[number] = dict(part)
            for key, value in part.items():
                mine = parts.get(number, {}).get(key)
                if isinstance(value, _Description):
                    rows = _bytes_of(mine.values if isinstance(mine, TensorShard) else mine)
                    received = group.comm.allgather(rows)  # in the order of the rows
                    whole[number][key] = value.assemble(received) if is_receiver else None
                elif isinstance(value, _Pickled):
                    received = group.comm.allgather(_pickle(mine))  # Only the owner sends any.
                    whole[number][key] = _unpickle(received) if is_receiver else None
        if is_receiver:
            self._whole_state = {**own, "state": {**whole, **shared_entries(own["state"])}}

    def sharded_state(self) -> State:
        """Return this rank's shard of ``state_dict()``; rows of a tensor are a ``TensorShard``."""
        sharded = self._sharded
        numbers = {p: number for number, p in sharded.numbered()}
        own = self._local_state_dict()
        state = {
            numbers[p]: {key: _shard(value, p, piece) for key, value in entry.items()}
            for index, (p, piece) in enumerate(self._held())
            if piece is sharded.pieces.get(p) and (entry := own["state"].get(index)) is not None
        }
        groups = [
            {**_options_of(group), "params": [numbers[p] for p in wholes]}
            for group, wholes in zip(own["param_groups"], sharded.wholes, strict=True)
        ]
        return {**own, "state": {**state, **shared_entries(own["state"])}, "param_groups": groups}

    def _held(self) -> list[tuple[torch.Tensor, ParameterShard]]:
        """Return this rank's shards with their parameters, in the order of the groups."""
        return [(p, piece) for _, p in self._sharded.numbered() for piece in self._sharded.held(p)]

    def _overrides(self, method: str) -> bool:
        """Return whether the user's class has its own version of a method of ``Optimizer``."""
        return getattr(type(self._given), method) is not getattr(torch.optim.Optimizer, method)

    def _local_state_dict(self) -> State:
        """Return the state dict of an optimizer that has only this rank's shards."""
        if self._overrides("state_dict"):
            self._sharded.use_shards()
            try:
                return super().state_dict()
            finally:
                self._sharded.use_full_parameters()
        pieces = enumerate(piece.values for _, piece in self._held())
        state = {index: self.state[values] for index, values in pieces if values in self.state}
        return {
            "state": {**state, **shared_entries(self.state)},
            "param_groups": self.param_groups,
        }

    def group_options(self) -> list[dict[str, Any]]:
        """Return the options of each group, without its parameters."""
        return [_options_of(group) for group in self.param_groups]

    def has_state(self) -> bool | None:
        """Return whether this rank has optimizer state, or None if it updates no parameter."""
        own = [piece.values for p, piece in self._sharded.pieces.items() if p.requires_grad]
        return any(values in self.state for values in own) if own else None

    def load_state_dict(self, state_dict: State) -> None:
        """Load this rank's shard of a full optimizer state. Collective: every rank must call it.

        As in torch, the state is cast to the dtype of its parameter, except within
        ``torch.optim.preserve_state_dtype_on_load()``. Scalar counters are never cast.

        Args:
            state_dict: The state dict of an unsharded optimizer, or one from a checkpoint, whose
                tensors are read lazily. On a rank that enters an elastic job, its ``state`` is
                None; the other ranks send the shards before the next update.

        Raises:
            OptionError: The state belongs to an optimizer with other parameter groups.
        """
        self._load_shards(state_dict, casts=_torch_casts_state())

    def load_sharded_state(self, state_dict: State) -> None:
        """Load a state like ``load_state_dict``, but keep its dtypes, as a checkpoint requires."""
        with keeping_state_dtypes():
            self._load_shards(state_dict, casts=False)

    def _load_shards(self, state_dict: State, casts: bool) -> None:
        saved, own = state_dict["param_groups"], self._sharded.wholes
        if [len(group["params"]) for group in saved] != [len(group) for group in own]:
            raise OptionError(
                f"the state dict has groups with {[len(group['params']) for group in saved]} "
                f"parameters; this optimizer has {[len(group) for group in own]}"
            )
        self._whole_state = None
        state = state_dict["state"]
        if state is not None:
            self._sharded.forget_state()
            self.state.clear()
            self.state.update(loaded(shared_entries(state)))
        self.load_group_options([loaded(_options_of(group)) for group in saved])
        for group, options, wholes in zip(self.param_groups, saved, own, strict=True):
            for number, p in zip(options["params"], wholes, strict=True):
                entry: State = (state or {}).get(number, {})
                for piece in self._sharded.held(p) if entry else ():
                    steps_on_device = group.get("capturable") or group.get("fused")
                    self.state[piece.values] = {
                        key: _moved(
                            rows_of(value, p, piece), piece, key != "step" or steps_on_device
                        )
                        for key, value in entry.items()
                    }
        if state is not None and self._overrides("load_state_dict"):
            extras = {k: v for k, v in state_dict.items() if k not in ("state", "param_groups")}
            self._load_locally(loaded(extras), casts)
        elif state is not None and casts:
            for _, piece in self._held():
                entry = self.state.get(piece.values, {})
                for key, value in entry.items():
                    entry[key] = value if key == "step" else _cast(value, piece.values)

    def _load_locally(self, extras: State, casts: bool) -> None:
        """Pass this rank's shard of a loaded state through the user's ``load_state_dict``."""
        state = self.state
        groups = self.param_groups
        exact = dict(state)
        self._sharded.use_shards()
        try:
            super().load_state_dict({**extras, **torch.optim.Optimizer.state_dict(self)})
            results, options = dict(self.state), self.group_options()
        finally:
            # torch has replaced both; schedulers and the shards refer to the old ones.
            self.state = state
            self.param_groups = groups
            self._sharded.use_full_parameters()
        self.load_group_options(options)
        state.clear()
        state.update(results)
        for _, piece in self._held():
            for key, value in exact.get(piece.values, {}).items():
                # torch has cast every tensor to the type of its parameter.
                cast = results[piece.values].get(key)
                if type(cast) is not torch.Tensor or type(value) is not torch.Tensor:
                    continue
                if casts and _follows_dtype(value, piece.values):
                    continue
                if (cast.dtype, cast.shape) == (piece.values.dtype, value.shape):
                    results[piece.values][key] = value.to(cast.device)

    def follow_ranks(self, leaving: Collection[int] = ()) -> None:
        """Reshard the state if an elastic job's ranks have changed. Every rank must call it.

        Args:
            leaving: The member ids of ranks that are about to leave.

        Raises:
            HpcDlError: A shard and its replica were both lost. It is raised on every rank.
        """
        self._sharded.follow_ranks(leaving)

    @property
    def is_replicated(self) -> bool:
        """Whether each shard of the state has a replica on another rank, as in an elastic job."""
        return self._sharded.is_replicated

    def state_here(self) -> State:
        """Return this rank's shards and replicas, to roll back to after a rank failure."""
        return {"parts": self._replicated().state_here(), "param_groups": self.group_options()}

    def load_state_here(self, state: State) -> None:
        """Roll back to a state that ``state_here`` returned on this rank."""
        self._whole_state = None
        self._replicated().load_state_here(state["parts"])
        self.load_group_options(state["param_groups"])

    def _replicated(self) -> ElasticParameters:
        if not isinstance(self._sharded, ElasticParameters):
            raise UnsupportedError(
                "state_here() and load_state_here() roll back the replicated shards of an elastic "
                "job, and this job is not elastic; use sharded_state() or a Checkpointer"
            )
        return self._sharded

    def load_group_options(self, options: Sequence[dict[str, Any]]) -> None:
        """Replace the options of each group; those that are tensors are updated in place."""
        written = set[int]()  # Groups share the tensors that are defaults.
        for group, given in zip(self.param_groups, options, strict=True):
            for key, value in given.items():
                group[key] = _updated(group.get(key), value, written)

    def owned_numbers(self) -> set[int] | None:
        """Return the indices of the parameters whose state this rank loads; None if unknown."""
        if self.is_replicated:  # Loading reshards across the current ranks.
            return None
        return {number for number, p in self._sharded.numbered() if p in self._sharded.pieces}

    def local_rows(self) -> dict[int, list[slice]]:
        """Return the rows of each parameter whose state this rank holds, for prefetching.

        Loading reads the same rows, unless the ranks of an elastic job have just changed.
        """
        return {n: [x.rows for x in self._sharded.held(p)] for n, p in self._sharded.numbered()}

    def whole_parameters(self) -> Sequence[Sequence[torch.Tensor]]:
        """Return the unsharded parameters of each group."""
        return self._sharded.wholes


class WholeOptimizer:
    """The methods of ``ShardedOptimizer`` for a single rank, where nothing is sharded."""

    def consolidate_state_dict(self, to: int = 0) -> None:
        """Do nothing, because ``state_dict()`` is already complete."""

    def gather_during_forward(self, model: torch.nn.Module) -> None:
        """Do nothing, because there are no weights to all-gather."""

    def wait(self) -> None:
        """Do nothing, because no all-gather is pending."""


class CachedChunks:
    """Splits large CPU parameters into cache-sized chunks for the duration of one step.

    Each operation of an update traverses a full tensor, and some allocate another. For a large
    parameter all of them are memory-bound, and Adam takes more than twice as long as with chunks.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, mixed_in: type):
        """Prepare for a step of an elementwise optimizer.

        Args:
            mixed_in: The calling mixin, which precedes the optimizer's own classes in the MRO.
        """
        self._optimizer = optimizer
        kinds = type(optimizer).__mro__
        own = next(k for k in kinds[kinds.index(mixed_in) + 1 :] if "step" in vars(k))
        # Third-party optimizers may keep their state elsewhere.
        self._applies = own.__module__.startswith("torch.optim.")
        self._groups: list[tuple[dict[str, Any], list[torch.Tensor]]] = []
        """The groups that currently hold chunks, with their original parameters."""
        self._cut: list[tuple[torch.Tensor, list[tuple[slice, torch.Tensor]]]] = []
        """The parameters that are split, with their chunks."""

    def show(self) -> None:
        """Replace large parameters that have a gradient and a state with their chunks."""
        for group in self._optimizer.param_groups:
            is_fused = group.get("fused") or group.get("foreach")
            if self._applies and not is_fused and any(map(attrgetter("is_cpu"), group["params"])):
                self._groups.append((group, group["params"]))
                group["params"] = [x for p in group["params"] for x in self._chunks_of(p)]

    def _chunks_of(self, p: torch.Tensor) -> list[torch.Tensor]:
        # The first step must create the state for unsplit parameters.
        state, gradient = self._optimizer.state.get(p), p.grad
        if not state or gradient is None or any(value is None for value in state.values()):
            return [p]
        if p.numel() <= ELEMENTS or not is_host_device(p.device):
            return [p]
        chunks: list[tuple[slice, torch.Tensor]] = []
        for rows in _cut(p.shape):
            chunk = torch.nn.Parameter(p.detach()[rows], p.requires_grad)
            chunk.grad = gradient[rows]
            self._optimizer.state[chunk] = {
                key: value[rows] if _has_rows(value, p) else _copy(value)
                for key, value in state.items()
            }
            chunks.append((rows, chunk))
        self._cut.append((p, chunks))
        return [chunk for _, chunk in chunks]

    def restore(self) -> None:
        """Put the parameters back, with the updated state of their chunks."""
        for group, parameters in self._groups:
            group["params"] = parameters
        for p, chunks in self._cut:
            whole = self._optimizer.state[p]
            for rows, chunk in chunks:
                for key, value in self._optimizer.state.pop(chunk).items():
                    kept = whole.get(key)
                    if not _has_rows(kept, p):
                        whole[key] = value  # such as the number of steps
                    elif value.data_ptr() != kept[rows].data_ptr():
                        kept[rows] = value
        self._groups = []
        self._cut = []


def _cut(shape: torch.Size) -> Iterator[slice]:
    """Yield the rows of each chunk, aligned like the shards of a parameter."""
    width = math.prod(shape[1:])
    align = ALIGNMENT // math.gcd(ALIGNMENT, width)
    count = -(-shape[0] * width // ELEMENTS)
    for number in range(count):
        first, stop = share_bounds(shape[0], number, count, align)
        if stop > first:
            yield slice(first, stop)


def _has_rows(value: Any, p: torch.Tensor) -> bool:
    return isinstance(value, torch.Tensor) and value.ndim > 0 and value.shape == p.shape


def _copy(value: Any) -> Any:
    return value.clone() if isinstance(value, torch.Tensor) else value


class _Description(NamedTuple):
    """The dtype and full shape of a state tensor."""

    dtype: torch.dtype
    shape: tuple[int, ...]

    def assemble(self, parts: Sequence[Array]) -> torch.Tensor:
        """Return the tensor whose rows the ranks have sent as bytes."""
        flat: torch.Tensor = torch_view(np.concatenate(parts))
        return flat.view(self.dtype).view(self.shape)


class _Pickled:
    """Placeholder for a state value that is neither a number nor a plain tensor."""


@contextmanager
def _without(hooks: dict[int, Any]) -> Iterator[list[Any]]:
    """Temporarily remove the hooks of an optimizer, and yield them."""
    taken = dict(hooks)
    hooks.clear()
    try:
        yield list(taken.values())
    finally:
        hooks.update(taken)


def _options_of(group: State) -> State:
    return {key: value for key, value in group.items() if key not in ("params", "param_names")}


def _updated(old: Any, new: Any, written: set[int]) -> Any:
    """Return the new value of an option, in the memory of the old one if that is a tensor."""
    if type(old) is tuple and isinstance(new, tuple | list) and len(old) == len(new):
        return tuple(_updated(*pair, written) for pair in zip(old, new, strict=True))
    if not isinstance(old, torch.Tensor) or not isinstance(new, torch.Tensor | float | int):
        return new
    value = new if isinstance(new, torch.Tensor) else torch.full_like(old, new)
    if (value.shape, value.dtype) != (old.shape, old.dtype):
        return value.to(old.device)
    if id(old) in written:
        return old if torch.equal(old, value.to(old.device)) else value.to(old.device)
    written.add(id(old))
    old.detach().copy_(value)
    return old


def _description(value: Any) -> Any:
    if isinstance(value, TensorShard):
        return _Description(value.values.dtype, value.shape)
    if type(value) is torch.Tensor and value.layout is torch.strided:
        # Unpickling a device tensor, such as a fused step count, would open a context there.
        is_large = value.numel() > 1
        return _Description(value.dtype, tuple(value.shape)) if is_large else value.cpu()
    return value if value is None or isinstance(value, int | float | str) else _Pickled()


def _bytes_of(values: torch.Tensor | None) -> Array:
    if values is None:
        return np.empty(0, np.uint8)
    return host_view(values.detach().cpu().contiguous().view(-1).view(torch.uint8))


def _pickle(value: Any) -> Array:
    # Plain pickle cannot load float8 tensors.
    return np.frombuffer(b"" if value is None else dumps(value, torch.save), np.uint8)


def _unpickle(parts: Sequence[Array]) -> Any:
    """Return the value that another rank of this job has sent, on the CPU."""

    def load(verified: memoryview) -> Any:
        return torch.load(io.BytesIO(verified), "cpu", weights_only=False)  # noqa: TID251

    # If several ranks hold the value, each has sent it.
    return loads(next(part for part in parts if len(part)).data, load)


def _shard(value: Any, p: torch.Tensor, piece: ParameterShard) -> Any:
    """Wrap a value in a shard's state in a ``TensorShard`` if it is sharded by rows."""
    is_cut = piece.values.shape != p.shape
    if is_cut and isinstance(value, torch.Tensor) and value.shape == piece.values.shape:
        offsets = (piece.rows.start, *(0 for _ in p.shape[1:]))
        return TensorShard(value, offsets, tuple(p.shape))
    return value


def _torch_casts_state() -> bool:
    """Return whether ``Optimizer.load_state_dict`` would now cast a state to its parameter's dtype.

    torch has no public way to read that setting, and has announced another default.
    """
    p = torch.empty(0, dtype=torch.float32, device="cpu")
    value = torch.optim.Optimizer._process_value_according_to_param_policy(p, p.double(), 0, [])
    return value.dtype == p.dtype


def _follows_dtype(value: Any, p: torch.Tensor) -> bool:
    """Return whether a value in the state of ``p`` is a tensor that must have its dtype."""
    is_float = type(value) is torch.Tensor and value.is_floating_point() and p.is_floating_point()
    return is_float and (value.ndim > 0 or p.ndim == 0)


def _cast(value: Any, p: torch.Tensor) -> Any:
    return tree_map(lambda x: x.to(p.dtype) if _follows_dtype(x, p) else x, value)


def _moved(value: Any, piece: ParameterShard, moves: Any) -> Any:
    """Return a loaded value on the device of its shard, and in the same memory format."""
    if not moves:
        return value
    shard = piece.values.detach()
    has_shape = type(value) is torch.Tensor and value.shape == shard.shape
    if has_shape and value.stride() != shard.stride():  # Fused kernels need the same strides.
        return torch.empty_like(shard, dtype=value.dtype).copy_(value)
    return moved_to(value, shard.device)
