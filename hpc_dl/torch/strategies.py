"""Run a torch optimizer under a synchronization strategy.

``TorchModel`` exposes the parameters and the optimizer to the strategy as flat arrays.
"""

import copy
import inspect
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import compress
from typing import Any, NamedTuple, overload

import numpy as np
import torch
from torch.nn.modules.batchnorm import _NormBase
from torch.utils.hooks import RemovableHandle

from hpc_dl.checkpoint.saving.snapshot import device_digests
from hpc_dl.comm import Communicator
from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.protocol import Array, stays_alone
from hpc_dl.comm.small_collectives import max_over_ranks
from hpc_dl.compress import Policy, Segment, Unit
from hpc_dl.compress.device import has_kernels
from hpc_dl.core.arrays import host_view, is_device_tensor, torch_view
from hpc_dl.core.arrays.gpus import refuse_capture
from hpc_dl.core.patches import at_end_of_backward
from hpc_dl.errors import MismatchError, OptionError, UnsupportedError
from hpc_dl.strategies import Piece, Place, StepResult, Strategy, Travels, flat
from hpc_dl.strategies.allreduce import AllReduce
from hpc_dl.strategies.flat import AcceleratorModel, Flat, ParameterAccess
from hpc_dl.strategies.local_sgd import PostLocal
from hpc_dl.strategies.periodic import GLOBAL_WEIGHTS, OUTER_MOMENTUM
from hpc_dl.strategies.session import AverageOfTrained, StrategySession, are_equal
from hpc_dl.sync import Saved, Traffic
from hpc_dl.sync.optimizer_compression import warn_of_unused_state
from hpc_dl.sync.reducer import BUCKET_BYTES, DEVICE_BUCKET_BYTES
from hpc_dl.torch import optimizer_trials as trials
from hpc_dl.torch.memory import as_real, copy_to_device, copy_to_host, to_dense
from hpc_dl.torch.onebit import SharedMomentum
from hpc_dl.torch.parameters import (
    GLOBAL_STATE_KEYS,
    LossT,
    NamedParameters,
    SharedParamGroups,
    before_inner_steps,
    inner_optimizers,
    pop_global_state,
    rates_of,
    using_rates,
    with_mixins,
)
from hpc_dl.torch.patches import is_read_by_scaler, keep_compiling, with_attribute
from hpc_dl.torch.server_optimizer import ELEMENTWISE_OPTIMIZERS, Recipe, ShardOptimizer
from hpc_dl.torch.sync.chunk_hooks import ChunkHooks, Gradients, can_hook
from hpc_dl.torch.sync.patches import split_compiled_graphs
from hpc_dl.torch.sync.replicas import normalization_layers
from hpc_dl.torch.sync.synchronizer import synchronizers_of
from hpc_dl.training.dynamo import calls_user_code
from hpc_dl.world import ProcessSet, current

#: The names of a strategy's global state in the optimizer's state of each parameter.
_GLOBAL_KEYS = dict(zip((GLOBAL_WEIGHTS, OUTER_MOMENTUM), GLOBAL_STATE_KEYS, strict=True))
#: The key that marks a ``state_dict`` as incomplete, because servers hold the rest.
_ON_SERVERS = "state_on_servers"
#: The key of the step count in a ``state_dict``, for a strategy whose phase depends on it.
_STEPS = "strategy_steps"
#: The key, in a rank's state, of the flags that tell which parameters the strategy was training.
_TRAINED = "trained"
#: The key of the flags that tell for which parameters a rank's optimizer had a state.
_HAS_STATE = "has_state"
#: The key of the global state in a ``state_dict`` that does not have torch's format.
_GLOBAL_STATE = "strategy_state"
_ONE_GRADIENT = (
    "A strategy calls the closure once, and then steps without it; for an optimizer that calls the "
    "closure itself, use strategy='allreduce'"
)
#: The global state by parameter, and then by its name in the optimizer's state.
GlobalEntries = dict[torch.Tensor, dict[str, torch.Tensor]]


def wrap_with_strategy(
    optimizer: torch.optim.Optimizer,
    named: NamedParameters,
    strategy: Strategy,
    compression: Any,
    process_set: ProcessSet,
    layout: str = "",
    sharded_model: torch.nn.Module | None = None,
) -> Any:
    """Wrap an optimizer; the result shares its parameters, options and state.

    Args:
        layout: Describes which rank holds which shard, if the workers are sharded.
        sharded_model: The model of a sharded worker.

    Raises:
        OptionError: The strategy does not support the optimizer or one of the options.
    """
    kind = type(optimizer)
    if isinstance(optimizer, SharedMomentum):
        raise OptionError(
            f"{kind.__name__} averages its momentum over the ranks in each step, which strategy "
            f"{strategy.name!r} does not do; use strategy='allreduce', or another optimizer"
        )
    if isinstance(optimizer, torch.optim.LBFGS):
        raise OptionError(
            "LBFGS computes several gradients per step, but a strategy uses only one; use "
            "strategy='allreduce', or another optimizer"
        )
    closure = inspect.signature(kind.step).parameters.get("closure")
    if closure is not None and closure.default is closure.empty:
        raise OptionError(f"{kind.__name__}.step() requires a closure. {_ONE_GRADIENT}")
    if not isinstance(compression, Policy):
        raise UnsupportedError(
            f"compression={compression!r} is a Horovod-style compressor, which is supported only "
            "with strategy='allreduce'; pass a name such as 'fp8' (hpc-dl compress list)"
        )
    steps_alike = strategy.travels is Travels.GRADIENT and strategy.optimizer is Place.WORKER
    if not steps_alike and process_set.size() > 1:
        _check_independent(optimizer, named, strategy)
    if strategy.optimizer is not Place.WORKER:
        _check_divisible(optimizer, strategy)
    hooks = [getattr(optimizer, f"_optimizer_step_{when}_hooks", ()) for when in ("pre", "post")]
    if strategy.optimizer is not Place.WORKER and any(hooks):
        raise OptionError(
            f"{kind.__name__} has step hooks, but strategy {strategy.name!r} takes its steps on "
            "servers, without them; move their work into the training loop, or use "
            "strategy='local_sgd'"
        )
    loaded_before = pop_global_state(getattr(optimizer, "state", {}))
    wrapped = with_mixins(optimizer, _StrategyOptimizer)
    wrapped._strategy_session = StrategySession(
        strategy, compression, process_set, "torch", saves_global_state=False, layout=layout
    )
    wrapped._strategy_session.check_optimizer(kind)
    if sharded_model is not None:
        wrapped._strategy_session.after_finish = partial(_finish_sharded, sharded_model)
    wrapped._model = TorchModel(wrapped, kind, named, strategy.optimizer is not Place.WORKER)
    if loaded_before:
        wrapped._model.receive(loaded_before)
    wrapped._strategy_session.finish_at_shutdown(wrapped._model)  # The rank may have no batch.
    if (
        strategy == AllReduce(weighted=True)
        and compression.is_dense_or_cast
        and process_set.size() > 1
    ):
        split_compiled_graphs(wrapped._overlapped)
    wrapped._claim()
    if process_set.size() > 1:
        wrapped._inner_hooks = before_inner_steps(wrapped, _refuse_inner_step)
    return wrapped


def _average_statistics(modules: Iterable[torch.nn.Module], average: AverageOfTrained) -> None:
    """Average the running statistics of normalization layers, in one collective."""
    buffers = [
        _local(x)
        for layer in modules
        if isinstance(layer, _NormBase)
        for x in (layer.running_mean, layer.running_var, layer.num_batches_tracked)
        if x is not None and not x.is_meta
    ]
    if not buffers:
        return
    mean = average(np.concatenate([x.astype(np.float64).ravel() for x in copy_to_host(buffers)]))
    if mean is not None:
        parts = _as_tensor(mean).split([x.numel() for x in buffers])
        for buffer, part in zip(buffers, parts, strict=True):
            buffer.copy_(part.to(buffer.dtype).view(buffer.shape))


def _finish_sharded(model: torch.nn.Module, average: AverageOfTrained) -> None:
    """Make a sharded worker compute with the final weights and statistics."""
    from torch.distributed.fsdp import FSDPModule  # slow to import

    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()  # After an evaluation, FSDP keeps the weights that it has gathered.
    _average_statistics(model.modules(), average)


def _check_independent(
    optimizer: torch.optim.Optimizer, named: NamedParameters, strategy: Strategy
) -> None:
    """Reject an optimizer that needs the same weights and state on all ranks."""
    kind = type(optimizer)
    for each in (kind, *map(type, inner_optimizers(optimizer))):
        if all(callable(getattr(each, name, None)) for name in ("train", "eval")):
            raise OptionError(
                f"{each.__name__} has train() and eval(), which change the weights by a state that "
                f"strategy {strategy.name!r} does not average, so the ranks would end with "
                "different models; use strategy='allreduce', or another optimizer"
            )
    # The ranks of a sharded worker do have to communicate.
    is_sharded = any(hasattr(p, "device_mesh") for _, p in named)
    if not is_sharded and trials.communicates(optimizer, kind, optimizer.param_groups):
        raise OptionError(
            f"{kind.__name__} communicates with other ranks, and expects all to have the same "
            f"gradients, which they do not with strategy {strategy.name!r}; use "
            "strategy='allreduce', or the optimizer's version for a single process"
        )


def _has_stepped(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer's state comes from steps; some create one before the first."""
    entries = getattr(optimizer, "state", {}).values()
    return any(
        isinstance(entry, dict) and (entry.get("momentum_buffer") is not None or entry.get("step"))
        for entry in entries
    )


def _check_divisible(optimizer: torch.optim.Optimizer, strategy: Strategy) -> None:
    """Reject an optimizer whose parameters cannot be divided among the shards of servers."""
    arguments = optimizer, type(optimizer), optimizer.param_groups
    if trials.is_elementwise(type(optimizer)):
        return
    reason = trials.find_reference(*arguments)
    # Unlike ZeRO, servers promise no exact result, so a failed or random trial is no objection.
    with suppress(Exception):
        if reason is None and not trials.is_random(*arguments):
            reason = trials.find_coupling(*arguments, may_count=True)
    if reason is not None:
        raise OptionError(
            f"{type(optimizer).__name__} cannot run on the servers of strategy {strategy.name!r}, "
            f"which each have only some parameters: {reason}. Use strategy='local_sgd', or "
            "another optimizer"
        )


@calls_user_code
def _step_after_closure(step: Callable[[], Any]) -> None:
    """Take a step, whose signature does not show whether it needs the closure, as SAM's does."""
    try:
        step()
    except Exception as error:
        error.add_note(_ONE_GRADIENT)
        raise


def _refuse_inner_step(inner: torch.optim.Optimizer, *_: Any) -> None:
    raise OptionError(
        f"the {type(inner).__name__} within this optimizer is updating the weights outside step(), "
        "where the strategy runs, so the ranks would never be synchronized; call step(), or use "
        "strategy='allreduce'"
    )


class _StrategyOptimizer(SharedParamGroups):
    """The methods of an optimizer returned by ``DistributedOptimizer(..., strategy=...)``."""

    _strategy_session: StrategySession
    _model: "TorchModel"
    _early: "EarlyGradients | None" = None
    _inner_hooks: Sequence[RemovableHandle] = ()
    """Until the first step, these stop a wrapper that updates the weights in another method."""
    averages_residuals = True
    """A resize restarts the strategy, so a ``Checkpointer`` need not read every rank's state."""
    _overflowed = False
    """Whether the gradients of the current step are not finite, and must not be used."""
    _has_rank_states = False
    """Whether the script has loaded per-rank state, which is where the servers' state is saved."""

    @overload
    def step(self, closure: None = None) -> None: ...

    @overload
    def step(self, closure: Callable[[], LossT]) -> LossT: ...

    @calls_user_code
    def step(self, closure: Callable[[], LossT] | None = None) -> LossT | None:
        """Take one step of the strategy.

        If a ``GradScaler`` has found an overflow on this rank, the rank drops its gradient but
        still counts the step and takes part in the strategy's communication.

        Args:
            closure: Recomputes the loss and the gradients. It is called once, before the step.
        """
        refuse_capture("DistributedOptimizer.step()")
        for hook in vars(self).pop("_inner_hooks", ()):
            hook.remove()
        loss = None
        if closure is not None:
            self._claim()
            with torch.enable_grad():
                loss = closure()
        with self._unscaled(self._strategy_session.sends_gradients):
            is_final = self._end_backward() and not self._overflowed
            self._check_servers_state()
            self._follow_script()
            if not stays_alone(current().comm):
                self._model.drop_frozen_gradients()
            own_step: Callable[[], Any] = keep_compiling(super().step)
            if closure is not None:
                own_step = partial(_step_after_closure, own_step)
            with with_attribute(self, "_own_step", own_step):
                self._strategy_session.step(self._model, is_final, self._overflowed)
        self._notify_schedules()
        return loss

    # Otherwise torch would wrap `step` to run the optimizer's hooks, which the original step
    # already does.
    step.hooked = True  # type: ignore[attr-defined]

    def zero_grad(self, *args: Any, **kwargs: Any) -> None:
        """Reset the gradients, and keep other optimizers from reducing the next ones."""
        self._claim()
        super().zero_grad(*args, **kwargs)

    def _claim(self) -> None:
        for synchronizer in synchronizers_of(self._model.named):
            synchronizer.ownership().suspend(self)

    def _own_step(self) -> None:
        """Take a step of the wrapped optimizer."""
        super().step()

    def finish(self, model: torch.nn.Module | None = None) -> Mapping[int, int]:
        """End a training period. Every rank must call it, after any number of steps.

        A rank that finishes early keeps communicating until all have finished. Afterwards all ranks
        have the same weights, and training may continue.

        A round that ``finish()`` cuts short gets a proportional share of the outer momentum. If no
        step has followed the last round, ``finish()`` gives all ranks the weights of rank 0.

        Args:
            model: The model whose normalization statistics are averaged. By default, that is the
                one that was broadcast, or whose layers' weights this optimizer has. Pass it on all
                ranks or on none.

        Returns:
            The ranks that were lost in this period, mapped to the steps that each had taken.
        """
        self._end_backward()
        if self._strategy_session.strategy.optimizer is Place.WORKER:
            self._follow_script()  # Other ranks may have trained with changed layers.
        else:
            self._hand_over_loaded_state()
        session = self._strategy_session
        if session.after_finish is not None:  # A sharded worker knows its model.
            return session.finish(self._model)
        layers = normalization_layers(self._model.named).values()
        modules = layers if model is None else model.modules()
        session.after_finish = partial(_average_statistics, modules)
        try:
            return session.finish(self._model)
        finally:
            session.after_finish = None

    def _follow_script(self) -> None:
        """Apply the state that the script has loaded, and the layers that it has changed."""
        if self._model.loaded is not None:
            self._stop_if_replaced()
            # The state of a running round must arrive before changed layers end that round.
            if self._strategy_session.is_started:
                self._hand_over_loaded_state()
        self._update_model()
        self._hand_over_loaded_state()

    def _check_servers_state(self) -> None:
        """Refuse to start servers, whose optimizer state is new, if the script expects another.

        Raises:
            OptionError: The script has loaded a state that servers lack, or this optimizer has one.
        """
        session = self._strategy_session
        # The servers of an elastic job hand their state to their successors.
        if session.is_started or session.is_elastic or self._has_rank_states:
            return
        steps_on_servers = session.strategy.optimizer is Place.SERVER
        if steps_on_servers and not stays_alone(current().comm) and _has_stepped(self):
            raise OptionError(
                "the optimizer has a state from earlier steps, but the servers of strategy "
                f"{session.strategy.name!r} would start without it. Create a new optimizer and "
                "load only the model, or remove strategy= to keep the state"
            )
        loaded = self._model.loaded
        if loaded is None or not loaded.was_on_servers:
            return
        is_sgd = type(self._given) is torch.optim.SGD
        if is_sgd and not any(group["momentum"] for group in self.param_groups):
            return  # It has no state.
        raise OptionError(
            "the loaded optimizer.state_dict() lacks the state that was on the parameter servers, "
            "such as momentum or Adam's moments; save and restore with a Checkpointer, or load "
            "only the model to continue with a new optimizer state"
        )

    def _stop_if_replaced(self) -> None:
        """Stop the strategy if the script has loaded another round's state on all ranks."""
        if (loaded := self._model.loaded) is not None:
            state = self._model.flatten(loaded.entries)
            self._strategy_session.stop_unless_current(state, loaded.steps)

    def _update_model(self) -> None:
        """Restart the strategy if layers were frozen, unfrozen or converted on all ranks."""
        model, session = self._model.updated(), self._strategy_session
        if model is not None:
            self._strategy_session = session.restart(self._model)
            # The arrays have the layout of the former parameters, even if no step has used them.
            state = session.take_global_state()
            if model.loaded is None and (state or self._strategy_session is not session):
                model.loaded = _LoadedState(self._model.unflatten(state))
            self._model = model

    def count_samples(self, number: float) -> None:
        """Set the number of samples behind the next gradients, which is their weight in averages.

        Call it before ``backward()`` so that ``allreduce:weighted=true`` can overlap with backward.

        Gossip and round robin weight all ranks equally.
        """
        session = self._strategy_session
        session.count_samples(number)
        if self._early is None and session.chunks is not None:
            self._early = EarlyGradients(session, self._model.parameters)

    def _overlapped(self) -> list[tuple[torch.Tensor, int]]:
        """Return the parameters, each with the bytes that a compiled subgraph should produce."""
        parameters = self._model.parameters
        return [(p, BUCKET_BYTES if p.is_cpu else DEVICE_BUCKET_BYTES) for p in parameters]

    def _end_backward(self) -> bool:
        """Return whether the strategy was given the gradients of this step during backward."""
        early, self._early = self._early, None
        if early is None:
            return False
        is_final = early.are_final()
        early.remove()
        return is_final

    def receipt(self) -> StepResult:
        """Return the result of the last step."""
        return self._strategy_session.last_result

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer's state, with the strategy's global state for each parameter.

        ``global_weights`` is the global model, which differs from the rank's own weights until
        ``finish``, and ``outer_momentum`` is DiLoCo's. Both are the same on all ranks.
        """
        state, session = dict(super().state_dict()), self._strategy_session
        entries = self._model.unflatten(session.global_state())
        if (loaded := self._model.loaded) is not None:
            if not session.has_new_rank_state:
                entries = {}  # The loaded state is about to replace that of the strategy.
            entries.update({p: dict(own) for p, own in loaded.entries.items()})
            is_same_round = session.has_new_rank_state and session.is_started
            is_same_round |= session.is_current(self._model.flatten(loaded.entries), loaded.steps)
            if not is_same_round and self._model.has_other_weights():
                for own in entries.values():
                    own.pop(_GLOBAL_KEYS[GLOBAL_WEIGHTS], None)
        key = _global_key(state)
        state[key] = dict(state.get(key, {}))
        for number, p in self._numbered(state):
            if p in entries:
                state[key][number] = {**state[key].get(number, {}), **entries[p]}
        if session.has_servers:
            state[_ON_SERVERS] = True
        if isinstance(session.strategy, PostLocal):
            state[_STEPS] = session.steps_so_far() if loaded is None else loaded.steps
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a result of ``state_dict``; the global state takes effect in the next step.

        Loading an optimizer state restarts the strategy from it, unless it is the state of the
        current round, which then continues. Before the first step, weights that you set after
        loading the optimizer replace its global model.
        """
        added = _ON_SERVERS, _STEPS, _GLOBAL_STATE
        super().load_state_dict({key: x for key, x in state_dict.items() if key not in added})
        found = pop_global_state(dict(state_dict.get(_global_key(state_dict), {})))
        entries = {p: found[number] for number, p in self._numbered(state_dict) if number in found}
        model = self._model
        session = self._strategy_session
        earlier, steps = model.loaded, int(state_dict.get(_STEPS, 0))
        model.receive(entries, _ON_SERVERS in state_dict, steps)
        session.finish_through(self.finish)
        if earlier is not None and session.has_new_rank_state:
            is_same = are_equal(model.flatten(earlier.entries), model.flatten(entries))
            if not is_same or steps != earlier.steps:
                session.stop()  # The per-rank state belongs to the state that this one replaces.

    def _numbered(self, state: Mapping[str, Any]) -> Iterator[tuple[Any, torch.Tensor]]:
        """Yield the key of each parameter in a ``state_dict``, and the parameter."""
        if _global_key(state) == _GLOBAL_STATE:
            yield from enumerate(p for group in self.param_groups for p in group["params"])
            return
        for saved, group in zip(state["param_groups"], self.param_groups, strict=False):
            yield from zip(saved["params"], group["params"], strict=False)

    def _hand_over_loaded_state(self) -> None:
        """Pass a loaded global state to the strategy, now that the trained parameters are known."""
        model = self._model
        session = self._strategy_session
        is_outdated = model.has_other_weights()
        loaded, model.loaded = model.loaded, None
        if loaded is None:
            return
        session.load_global_state(model.flatten(loaded.entries), is_outdated, loaded.steps)

    def rank_state(self) -> dict[str, Any]:
        """Return the per-rank state for a checkpoint; the rest is in ``state_dict()``.

        Every rank must call it after the same step.
        """
        self._stop_if_replaced()
        return {**self._strategy_session.rank_state(), **self._flags()}

    def rank_snapshot(self) -> Callable[[], dict[str, Any]]:
        """Capture ``rank_state()`` without leaving the device, and return a function to read it."""
        self._stop_if_replaced()
        read, flags = self._strategy_session.rank_snapshot(), self._flags()
        return lambda: {**read(), **flags}

    def _flags(self) -> dict[str, Array]:
        state = getattr(self, "state", {})
        has_state = [p in state for _, p in self._model.named]
        return {_TRAINED: np.array(self._model.learns), _HAS_STATE: np.array(has_state)}

    def load_rank_states(self, states: Sequence[dict[str, Any]], rank: int, size: int) -> None:
        """Load per-rank state. If the world size has changed, the strategy restarts.

        Raises:
            OptionError: The strategy would have to restart, but has messages under way or servers.
        """
        session = self._strategy_session
        index = rank if len(states) == size else 0
        own = states[index] if states else {}
        is_exact = session.resumes_exactly(own)
        if is_exact and _TRAINED in own:
            learns = [bool(flag) for flag in own[_TRAINED]]
            if learns != self._model.learns and len(learns) == len(self._model.learns):
                # The saved round continues with its own layers. If the script trains others by
                # now, the next step ends that round, as it would have without the interruption.
                session.stop()
                self._model = self._model.training(learns)
        if is_exact and len(own.get(_HAS_STATE, ())) == len(self._model.named):
            # Where this rank has never had a gradient, a checkpoint supplies another rank's state.
            state = getattr(self, "state", {})
            for (_, p), has_state in zip(self._model.named, own[_HAS_STATE], strict=True):
                if not has_state and p in state:
                    del state[p]
        session.load_rank_states(states, rank, size)
        self._has_rank_states = bool(states)
        session.finish_through(self.finish)
        loaded = self._model.loaded
        if states and loaded is not None and not (session.is_started or is_exact):
            # The strategy restarts, and the next forward pass must already see the global model.
            for p, entry in loaded.entries.items():
                if (weights := entry.pop(_GLOBAL_KEYS[GLOBAL_WEIGHTS], None)) is not None:
                    _local(p).copy_(_local(weights))

    def traffic(self) -> Traffic:
        """Return the steps taken, the bytes sent and the seconds spent waiting so far."""
        return self._strategy_session.traffic()

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Reject new parameter groups once the optimizer is wrapped.

        Raises:
            OptionError: The optimizer is already wrapped.
        """
        if "_model" in self.__dict__:
            raise OptionError(
                "with a strategy, call add_param_group() before DistributedOptimizer(), which "
                "fixes the parameters across the ranks"
            )
        super().add_param_group(param_group)

    # --- loss scaling -----------------------------------------------------------------
    # `GradScaler` skips `step()` when a gradient is not finite. With a strategy, that would happen
    # on one rank alone, which would then reach the next round an iteration late. So the scaler is
    # made to always call `step()`, as it does for fused optimizers. During that call it sets
    # `found_inf` and `grad_scale`; the latter is None if the script has called `unscale_()`.

    @property
    def _is_fused(self) -> bool:
        return bool(getattr(self._given, "_step_supports_amp_scaling", False))

    @property
    def _step_supports_amp_scaling(self) -> bool:
        # Only the scaler may see True here. Lightning reads this attribute as well, and would stop
        # unscaling gradients for its hooks and refuse to clip them.
        return is_read_by_scaler() or self._is_fused

    @contextmanager
    def _unscaled(self, sends_gradients: bool) -> Iterator[None]:
        """Unscale the gradients of a step, and set ``_overflowed`` for its duration.

        This waits for the device once, as ``GradScaler.step`` would. A fused optimizer unscales and
        skips on the device instead, unless the gradients are sent to other ranks first.
        """
        found_inf = getattr(self, "found_inf", None)
        if found_inf is not None and (sends_gradients or not self._is_fused):
            if (scale := getattr(self, "grad_scale", None)) is not None:
                self._unscale(scale)
            # The wrapped optimizer must not apply either of them again.
            vars(self).update(found_inf=None, grad_scale=None)
            self._overflowed = bool(found_inf)
        try:
            yield
        finally:
            self._overflowed = False

    @torch.no_grad()
    def _unscale(self, scale: torch.Tensor) -> None:
        """Divide the gradients by the scale, with the arithmetic of ``GradScaler.unscale_``."""
        groups = defaultdict[Any, list[torch.Tensor]](list)
        for p in (p for group in self.param_groups for p in group["params"]):
            if (gradient := p.grad) is not None:
                values = gradient._values() if gradient.is_sparse else gradient
                groups[values.device, values.dtype].append(values)
        if not self._is_fused and any(dtype is torch.float16 for _, dtype in groups):
            raise OptionError(
                "GradScaler cannot unscale float16 gradients, which would underflow; keep the "
                "parameters in float32 and use torch.autocast"
            )
        inverse = scale.double().reciprocal().float()
        for (device, _), gradients in groups.items():
            factor = inverse.to(device)
            torch._amp_foreach_non_finite_check_and_unscale_(
                gradients, torch.zeros_like(factor), factor
            )

    # --- for scripts that were written for all-reduce ---------------------------------

    def synchronize(self) -> None:
        """Do nothing under a strategy that steps with this rank's own gradients.

        Raises:
            OptionError: The strategy steps with other ranks' gradients, which are not known yet.
        """
        strategy = self._strategy_session.strategy
        if strategy.travels is Travels.GRADIENT and not stays_alone(current().comm):
            raise OptionError(
                f"synchronize() cannot return averaged gradients under {strategy}, which sends "
                "them in step(). To clip or read their average, remove strategy=; to clip each "
                "rank's own gradients, remove synchronize()"
            )

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Do nothing; see ``synchronize``."""
        yield

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Do nothing: a step uses all gradients accumulated since ``zero_grad``."""

    def report_loss(self, loss: float) -> None:
        """Do nothing: strategies do not suspend compression."""

    def compression_state(self) -> Saved:
        """Return an empty state: residuals are part of ``rank_state``."""
        return {}

    def load_compression_state(self, saved: Saved) -> None:
        """Warn that the state is dropped; see ``compression_state``."""
        warn_of_unused_state(saved)


def _global_key(state: Mapping[str, Any]) -> str:
    """Return the entry of a ``state_dict`` that holds the global state of each parameter."""
    return "state" if "state" in state and "param_groups" in state else _GLOBAL_STATE


class EarlyGradients:
    """Passes gradients to ``allreduce:weighted=true`` during the backward pass of one step."""

    def __init__(self, session: StrategySession, parameters: Sequence[torch.Tensor]):
        """Hook the parameters, if the strategy can take gradients early."""
        self._session = session
        self._parameters = parameters
        self._copies: dict[int, torch.Tensor | None] = {}
        """Copies of the gradients that were sent, because a script may change the originals."""
        self._flush_is_queued = False
        self._hooks: ChunkHooks | None = None
        if (chunks := session.chunks) is not None and can_hook(parameters):
            self._chunks = chunks
            self._hooks = ChunkHooks(parameters, chunks, self._send, self._queue_flush)

    def _send(self, number: int, gradients: Gradients) -> bool:
        copies = [None if g is None else _values(g).clone() for g in gradients]
        self._copies.update(zip(self._chunks[number], copies, strict=True))
        present = [x for x in copies if x is not None]
        sent = iter(present if self._session.is_on_device else copy_to_host(present))
        self._session.add_chunk(number, [None if x is None else next(sent) for x in copies])
        return False

    def _queue_flush(self) -> None:
        if not self._flush_is_queued:
            self._flush_is_queued = True
            at_end_of_backward(self._flush)

    def _flush(self) -> None:
        """Send the remaining chunks, so that all ranks issue the same calls before the next one."""
        self._flush_is_queued = False
        # Reentrant checkpoints call backward() within backward().
        if self._hooks is not None and torch._C._current_autograd_node() is None:
            self._hooks.flush()

    def are_final(self) -> bool:
        """Return whether the gradients are unchanged since backward sent them."""
        gradients = [p.grad for p in self._parameters]
        if self._hooks is None or len(self._copies) < len(gradients):
            return False
        if self._hooks.first_changed(gradients) is not None:
            return False
        # Also compare values: changes through `.data` or by a GradScaler do not bump the version.
        pairs = [
            (copy, _values(gradient))
            for number, gradient in enumerate(gradients)
            if gradient is not None and (copy := self._copies[number]) is not None
        ]
        if pairs and is_device_tensor(pairs[0][0]):  # torch.equal would wait for each pair.
            return bool(torch.stack([(copy == now).all() for copy, now in pairs]).all())
        return all(torch.equal(copy, now) for copy, now in pairs)

    def remove(self) -> None:
        """Remove the hooks."""
        if self._hooks is not None:
            self._hooks.remove()
            self._hooks = None


def _values(gradient: torch.Tensor) -> torch.Tensor:
    return as_real(to_dense(gradient.detach())).contiguous()


class _LoadedState(NamedTuple):
    """The strategy's part of a loaded ``state_dict``, kept until the next step."""

    entries: GlobalEntries
    digest: bytes | None = None
    """The hash of the weights at that time, if the entries include the global model."""
    was_on_servers: bool = False
    steps: int = 0


class TorchModel(AcceleratorModel, ParameterAccess):
    """Exposes torch parameters and their optimizer as flat arrays; implements ``Model``.

    Of a ``DTensor``, the flat arrays hold this rank's shard.

    Args:
        kind: The class of the user's optimizer; ``optimizer`` is an instance of a subclass.
        named: All parameters of the optimizer. Frozen ones are left out of the flat arrays.
        on_server: Whether the optimizer also runs on parameter servers.
        learns: For each parameter, whether it is trained; by default, its ``requires_grad``.
    """

    def __init__(
        self,
        optimizer: Any,
        kind: type,
        named: NamedParameters,
        on_server: bool,
        learns: list[bool] | None = None,
    ):
        self._optimizer = optimizer
        self._kind = kind
        self._all = named
        self._on_server = on_server
        self.learns = [p.requires_grad for _, p in named] if learns is None else learns
        self._frozen = [p for (_, p), flag in zip(named, self.learns, strict=True) if not flag]
        self._has_dropped_gradients = False
        self._named = named = list(compress(named, self.learns))
        self.dtype = _flat_dtype(named)
        segments = []
        end = 0
        for name, p in named:
            segments.append(Segment(name, tuple(_local(p).shape), end))
            end = segments[-1].stop
        self.unit = Unit(tuple(segments), end)
        self.whole = on_server and kind not in ELEMENTWISE_OPTIMIZERS
        if self.whole:
            _check_real(named, kind)
        self.loaded: _LoadedState | None = None
        """The state that was loaded since the last step."""

    @property
    def named(self) -> NamedParameters:
        """All parameters of the optimizer, including frozen ones."""
        return self._all

    @property
    def parameters(self) -> list[torch.Tensor]:
        """The parameters in the flat arrays."""
        return [p for _, p in self._named]

    def updated(self) -> "TorchModel | None":
        """Return a new model if layers were frozen, unfrozen or converted, and otherwise None."""
        learn = [p.requires_grad for _, p in self._all]
        if learn == self.learns and self.dtype == _flat_dtype(self._named):
            return None
        return self.training(learn)

    def training(self, learns: list[bool]) -> "TorchModel":
        """Return a model that trains other parameters, and has the same loaded state."""
        model = TorchModel(self._optimizer, self._kind, self._all, self._on_server, learns)
        model.loaded = loaded = self.loaded
        if loaded is not None and loaded.digest is not None and not self.has_other_weights():
            model.loaded = loaded._replace(digest=model.digest())
        return model

    def has_other_weights(self) -> bool:
        """Return whether the script has set the weights since it loaded a global model."""
        loaded = self.loaded
        return loaded is not None and loaded.digest is not None and loaded.digest != self.digest()

    def drop_frozen_gradients(self) -> None:
        """Keep the optimizer from updating frozen parameters, which no round would average.

        They still have a gradient after ``zero_grad(set_to_none=False)``, for example. If one has
        a gradient again in a later step, the script has set it, and expects an update.

        Raises:
            OptionError: The script has set the gradient of a frozen parameter.
        """
        stale = [p for p in self._frozen if p.grad is not None]
        if stale and self._has_dropped_gradients:
            name = next(name for name, p in self._all if p is stale[0])
            raise OptionError(
                f"{name!r} has a gradient but requires_grad=False, and a strategy never updates "
                "frozen parameters. Keep requires_grad=True through step() if it should learn, or "
                "leave its gradient None"
            )
        for p in stale:
            p.grad = None
        self._has_dropped_gradients = True

    @property
    def uses_accelerator(self) -> bool:
        """Whether any parameter is on an accelerator."""
        return any(map(is_device_tensor, self.parameters))

    def _accelerator(self) -> torch.device | None:
        """Return the accelerator that holds all parameters, if there is one."""
        devices = {p.device for _, p in self._named}
        return devices.pop() if len(devices) == 1 and self.uses_accelerator else None

    def on_device(self, comm: Communicator, policy: Policy) -> "TorchModel":
        """Return a view of this model whose flat arrays are tensors on the accelerator.

        Raises:
            UnsupportedError: The arrays must go through the host. The message states the reason.
        """
        device = self._accelerator()
        if device is None:
            raise UnsupportedError("its parameters are on several devices")
        if not isinstance(comm, BaseCommunicator):
            raise UnsupportedError(f"the communicator {comm.name!r} takes only NumPy arrays")
        comm.check_device(_local(self.parameters[0]))
        for segment in self.unit.segments:
            scheme = policy.wire_format(segment.name, segment.shape, self.dtype).scheme
            if scheme is not None and not has_kernels(scheme.compressor):
                raise UnsupportedError(f"compression {scheme.name!r} has no device kernels")
        view = copy.copy(self)
        view.device = device
        return view

    def _gradients(self) -> list[torch.Tensor | None]:
        return [None if self._optimizer._overflowed else p.grad for _, p in self._named]

    def gradient(self) -> Flat:
        """Return this step's flat gradient, with zeros for missing gradients."""
        return self._collect(self._gradients())

    def touched(self) -> Array:
        """Return which parameters have a gradient in this step."""
        return np.array([gradient is not None for gradient in self._gradients()], bool)

    def weights(self) -> Flat:
        """Return the weights."""
        return self._collect(self.parameters)

    @torch.no_grad()
    def _collect(self, tensors: Sequence[torch.Tensor | None]) -> Flat:
        """Flatten tensors on their device, followed by a single copy if the host needs them."""
        device = self.device or self._accelerator()
        values = flat.zeros(self.unit.size, self.dtype, device)
        pairs = zip(self._views(values), tensors, strict=True)
        _copy_all((view, _local(to_dense(x))) for view, x in pairs if x is not None)
        return values if device == self.device else copy_to_host([values])[0]

    def _views(self, values: Flat) -> list[torch.Tensor]:
        whole = _as_tensor(values)
        return [whole[s.offset : s.stop].view(s.shape) for s in self.unit.segments]

    def _near_parameters(self, values: Flat) -> Flat:
        """Move a flat array to the accelerator of the parameters, if they are on one."""
        device = self._accelerator() if self.device is None else None
        return values if device is None else copy_to_device(values, device)

    @torch.no_grad()
    def assign(self, weights: Flat) -> None:
        """Replace the weights."""
        views = self._views(self._near_parameters(weights))
        _copy_all(zip(map(_local, self.parameters), views, strict=True))

    def read(self, numbers: Iterable[int]) -> Iterator[Flat]:
        """Yield a flat copy of each of some parameters."""
        if self.device is None and self.uses_accelerator:  # One transfer beats one for each.
            weights = self.weights()
            return (self.unit.segments[number].of(weights).flatten() for number in numbers)
        return map(self._read, numbers)

    def _read(self, number: int) -> Flat:
        segment = self.unit.segments[number]
        values = flat.zeros(segment.size, self.dtype, self.device)
        _as_tensor(values).view(segment.shape).copy_(_local(self._named[number][1]))
        return values

    @torch.no_grad()
    def write(self, numbers: Iterable[int], values: Iterable[Flat]) -> None:
        """Replace some parameters."""
        for number, own in zip(numbers, values, strict=True):
            source = _as_tensor(self._near_parameters(own))
            _local(self._named[number][1]).copy_(source.view(self.unit.segments[number].shape))

    def full_sizes(self) -> list[int]:
        """Return the number of elements of each parameter, including other ranks' shards."""
        return [p.numel() for p in self.parameters]

    def digest(self) -> bytes:
        """Return a hash of the weights."""
        return "".join(device_digests([_local(p) for p in self.parameters])).encode()

    @torch.no_grad()
    def broadcast_frozen(self, comm: Communicator) -> None:
        """Copy rank 0's frozen parameters where they differ. Every rank must call it."""
        frozen = [_local(p) for p in self._frozen]
        # Quantized and other subclasses have no plain bytes to compare.
        frozen = [x for x in frozen if type(x.detach()) is torch.Tensor and not x.is_meta]
        own = np.array([int(digest[:15], 16) for digest in device_digests(frozen)], np.int64)
        counts = comm.allgather_into_array(np.array([len(own)]))[:, 0]
        if counts.min() != counts.max():
            raise MismatchError(
                f"the optimizer has {counts.min()} frozen parameters on rank {counts.argmin()}, "
                f"and {counts.max()} on rank {counts.argmax()}; give it the same ones on all ranks"
            )
        if not frozen:
            return
        differ = max_over_ranks(comm, (comm.broadcast(own.copy(), 0) != own).astype(np.uint8))
        for number in np.flatnonzero(differ):
            values = frozen[number].detach().cpu().contiguous()
            comm.broadcast(host_view(values.view(-1).view(torch.uint8)), 0)
            frozen[number].copy_(values)

    def receive(self, entries: GlobalEntries, was_on_servers: bool = False, steps: int = 0) -> None:
        """Keep a loaded global state until the next step."""
        # The tensors are copied, because they may be views of a running strategy's arrays.
        copies = {p: {k: x.detach().clone() for k, x in own.items()} for p, own in entries.items()}
        has_weights = any(_GLOBAL_KEYS[GLOBAL_WEIGHTS] in own for own in entries.values())
        digest = self.digest() if has_weights else None
        self.loaded = _LoadedState(copies, digest, was_on_servers, steps)

    def unflatten(self, state: Mapping[str, Flat]) -> GlobalEntries:
        """Return views of a strategy's global state that are shaped like the parameters."""
        entries = defaultdict[torch.Tensor, dict[str, torch.Tensor]](dict)
        for key, values in state.items():
            for p, view in zip(self.parameters, self._views(values), strict=True):
                entries[p][_GLOBAL_KEYS[key]] = _like_parameter(view, p)
        return dict(entries)

    def flatten(self, entries: GlobalEntries) -> dict[str, Flat]:
        """Invert ``unflatten``. A parameter that has no entry was frozen, and has not moved."""
        state = {}
        for key, name in _GLOBAL_KEYS.items():
            if any(name in entry for entry in entries.values()):
                state[key] = self._collect(
                    [
                        entries.get(p, {}).get(name, p if key == GLOBAL_WEIGHTS else None)
                        for p in self.parameters
                    ]
                )
        return state

    def apply(
        self,
        gradient: Flat | None = None,
        rates: Array | None = None,
        touched: Array | None = None,
    ) -> None:
        """Take a step with the user's optimizer, by default with this rank's gradient."""
        if gradient is not None:
            present = np.ones(len(self._named), bool) if touched is None else touched
            for (_, p), has in zip(self._named, present, strict=True):
                # Fused optimizers need a gradient to have the strides of its parameter.
                p.grad = torch.empty_like(p) if has else None
            pairs = zip(self.parameters, self._views(self._near_parameters(gradient)), strict=True)
            _copy_all((_local(p.grad), view) for p, view in pairs if p.grad is not None)
        elif self._optimizer._overflowed:
            return
        with using_rates(self._optimizer, rates):
            self._optimizer._own_step()

    def skip(self) -> None:
        """Do nothing: torch's schedules count steps themselves."""

    def rates(self) -> Array:
        """Return the numeric hyperparameters of all groups, such as learning rates."""
        return rates_of(self._optimizer)

    def server(self, pieces: Sequence[Piece], weights: Array) -> ShardOptimizer:
        """Create an optimizer like the user's for the pieces of a server."""
        return ShardOptimizer(self._recipe(), pieces, weights)

    def recipe(self) -> dict[str, Any]:
        """Return a JSON description from which another process can recreate the optimizer."""
        return self._recipe().to_json()

    def _recipe(self) -> Recipe:
        names = {id(p): name for name, p in self._named}
        return Recipe.of(self._optimizer, self._kind, names)


def _as_tensor(values: Flat) -> torch.Tensor:
    tensor: torch.Tensor = torch_view(values) if isinstance(values, np.ndarray) else values
    return tensor


def _local(x: torch.Tensor) -> torch.Tensor:
    """Return a real view of a tensor, or of this rank's shard of a ``DTensor``."""
    x = x.detach()
    return as_real(x.to_local() if hasattr(x, "to_local") else x)


def _like_parameter(values: torch.Tensor, p: Any) -> torch.Tensor:
    """Invert ``_local`` for values that belong to a parameter."""
    if p.is_complex():  # A complex view needs an even offset.
        values = torch.view_as_complex(values.clone())
    if not hasattr(p, "to_local"):
        return values
    from torch.distributed.tensor import DTensor

    return DTensor.from_local(
        values.to(p.device), p.device_mesh, p.placements, shape=p.shape, stride=p.stride()
    )


def _copy_all(pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Copy each (destination, source) pair, with few kernel launches."""
    # Grouped by dtype: on GPUs, older versions of torch mix several up (pytorch #173383).
    groups = defaultdict[Any, list[tuple[torch.Tensor, torch.Tensor]]](list)
    for destination, source in pairs:
        groups[destination.dtype, source.dtype].append((destination, source))
    for group in groups.values():
        torch._foreach_copy_([pair[0] for pair in group], [pair[1] for pair in group])


def _flat_dtype(named: NamedParameters) -> np.dtype[Any]:
    """Return the dtype of flat arrays that hold these parameters without loss."""
    doubles = any(p.dtype in (torch.float64, torch.complex128) for _, p in named)
    return np.dtype(np.float64 if doubles else np.float32)


def _check_real(named: NamedParameters, kind: type) -> None:
    """Reject complex parameters, which servers store as pairs of real numbers.

    Raises:
        OptionError: A parameter is complex.
    """
    name = next((name for name, p in named if p.is_complex()), None)
    if name is not None:
        raise OptionError(
            f"{kind.__name__} would run on servers, which store complex numbers as pairs of real "
            f"ones, and {name!r} is complex; use an elementwise optimizer from torch.optim, such "
            "as Adam, or strategy='local_sgd'"
        )
