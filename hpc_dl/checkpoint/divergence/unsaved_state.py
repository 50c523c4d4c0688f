"""The state of models and optimizers that checkpoints leave out, but that a rollback must undo.

A restarted process builds new objects. A rollback reuses them, with whatever the script has
changed since the checkpoint: unfrozen layers, added parameter groups, dropout rates, hooks. So each
save also takes a shallow copy of these objects in memory.
"""

import copy
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from hpc_dl.core.arrays import NAME_IN_MODEL
from hpc_dl.training import keras_api

_CONTAINERS = (list, deque, dict, OrderedDict, set)
_SCALARS = (bool, int, float, str)
#: The number of recent checkpoints whose `UnsavedState` is kept.
_KEPT_STATES = 3
#: Packages whose modules and hooks have state elsewhere, with which they must stay consistent.
_LIBRARIES = (
    *("hpc_dl.", "torch.distributed.", "torch.nn.parallel.", "torch._dynamo.", "torch.jit."),
    *("lightning.", "pytorch_lightning.", "deepspeed."),
)


class UnsavedState:
    """A shallow copy of some objects. It holds no copy of a parameter or of optimizer state.

    Args:
        things: Models and optimizers; other objects are ignored.
        container: A nested dict or list, whose entries are restored too.
        earlier: The previous copy of the same run, unless training is about to start.
    """

    def __init__(
        self, things: Iterable[Any], container: Any = None, earlier: "UnsavedState | None" = None
    ):
        self._modes: dict[Any, bool] = {}
        self._containers: list[tuple[Any, Any]] = []
        self._attributes: list[tuple[Any, str, Any]] = []
        self._hooks: list[tuple[Any, dict[int, Any]]] = []
        self._parameters: dict[Any, tuple[bool, Any, Any]] = {}
        self._buffers: list[tuple[Any, Any]] = []
        self._optimizers: list[tuple[Any, list[list[Any]]]] = []
        self._copy_nested(container)
        torch = sys.modules.get("torch")
        for thing in things:
            if keras_api.is_layer(thing):  # Outer layers come first, since they set inner ones.
                self._attributes += [(x, "trainable", x.trainable) for x in thing._flatten_layers()]
            elif torch is not None and isinstance(thing, torch.nn.Module):
                self._copy_model(thing)
                # Scripts often save between `eval()` and `train()`, and continue from the top.
                modes = earlier._modes if earlier is not None and not thing.training else {}
                self._modes |= {m: modes.get(m, m.training) for m in thing.modules()}
            elif hasattr(thing, "whole_parameters") or hasattr(thing, "param_groups"):
                groups = _groups_of(thing)
                self._optimizers.append((thing, groups))
                self._copy_parameters(p for group in groups for p in group)
        self._initial_hooks: set[int] = (
            {key for _, hooks in self._hooks for key in hooks}
            if earlier is None
            else earlier._initial_hooks
        )

    def _copy_nested(self, container: Any) -> None:
        if type(container) in _CONTAINERS:
            self._containers.append((container, copy.copy(container)))
        if type(container) in (*_CONTAINERS, tuple):
            for entry in container.values() if isinstance(container, dict) else container:
                self._copy_nested(entry)

    def _copy_parameters(self, parameters: Iterable[Any]) -> None:
        torch = sys.modules["torch"]
        for p in parameters:
            if p.is_leaf and p not in self._parameters and not torch.nn.parameter.is_lazy(p):
                self._parameters[p] = p.requires_grad, p.dtype, p.shape
                self._hooks.append((p, dict(p._backward_hooks or {})))

    def _copy_model(self, model: Any) -> None:
        torch, parameters = sys.modules["torch"], list(model.parameters())
        self._copy_parameters(parameters)
        # FSDP, tensor parallelism and pipelines exchange the parameters of all modules themselves.
        is_sharded = any(_is_from(m, "torch.distributed.") for m in model.modules()) or any(
            hasattr(p, NAME_IN_MODEL) or hasattr(p, "device_mesh") for p in parameters
        )
        for module in model.modules():
            attributes = vars(module)
            if is_sharded or _is_from(module, _LIBRARIES):
                self._attributes += [
                    (module, name, value)
                    for name, value in attributes.items()
                    if type(value) in _SCALARS and not name.startswith("_")
                ]
                attributes = {"_buffers": module._buffers}
            else:
                # Parametrizations and lazy modules change their class.
                self._attributes.append((module, "__class__", type(module)))
                self._containers.append((attributes, dict(attributes)))
            for name, value in attributes.items():
                if name.startswith("_") and name.endswith("_hooks") and isinstance(value, dict):
                    self._hooks.append((value, dict(value)))
                # Dicts such as `_forward_hooks_with_kwargs` also describe the hooks that stay.
                elif type(value) in _CONTAINERS and "_hooks_" not in name:
                    self._containers.append((value, copy.copy(value)))
            for name in module._non_persistent_buffers_set:
                buffer: Any = getattr(module, name, None)
                if type(buffer) is torch.Tensor and not (buffer.is_meta or buffer.is_sparse):
                    self._buffers.append((buffer, buffer.detach().to("cpu", copy=True)))

    @property
    def can_restore(self) -> bool:
        """Whether `restore` is possible: a sharded optimizer cannot give up a parameter group."""
        return all(
            len(_groups_of(optimizer)) == len(groups)
            for optimizer, groups in self._optimizers
            if hasattr(optimizer, "whole_parameters")
        )

    def restore(self) -> None:
        """Undo all later changes, and drop the gradients. Collective: every rank must call it."""
        for optimizer, _ in self._optimizers:
            if (synchronizer := _synchronizer_of(optimizer)) is not None:
                synchronizer.discard_step()  # An exception may have interrupted it.
        for container, saved in self._containers:
            container.clear()
            if isinstance(container, dict | set):
                container.update(saved)
            else:
                container.extend(saved)
        for owner, name, value in self._attributes:
            if getattr(owner, name, None) is not value:
                setattr(owner, name, value)
        for module, mode in self._modes.items():
            module.training = mode
        for owner, saved in self._hooks:
            hooks = owner if isinstance(owner, dict) else owner._backward_hooks
            _restore_hooks(hooks, saved, self._initial_hooks)
        for p, (requires_grad, dtype, shape) in self._parameters.items():
            p.grad = None
            if (p.dtype, p.shape) != (dtype, shape) and type(p).__name__ == "Parameter":
                p.data = p.data.to(dtype) if p.shape == shape else p.new_empty(shape, dtype=dtype)
            p.requires_grad = requires_grad
        for buffer, values in self._buffers:
            if (buffer.dtype, buffer.shape) != (values.dtype, values.shape):
                buffer.data = values.to(buffer.device, copy=True)
            elif not buffer.cpu().equal(values):  # A constant one may not be writable.
                buffer.data.copy_(values)
        for optimizer, groups in self._optimizers:
            if not hasattr(optimizer, "whole_parameters"):
                remove_param_groups(optimizer, len(groups))
                for group, parameters in zip(optimizer.param_groups, groups, strict=False):
                    group["params"][:] = parameters


class UnsavedHistory:
    """The `UnsavedState` of the latest checkpoints, by step.

    Args:
        take: Returns a new copy, given the previous one of the same run.
    """

    def __init__(self, take: Callable[[UnsavedState | None], UnsavedState]):
        self._take = take
        self._by_step: dict[int, UnsavedState] = {}

    def __contains__(self, step: int) -> bool:
        return step in self._by_step

    def add(self, step: int, is_start: bool, keep_all: bool) -> None:
        """Take a copy, and forget those of later steps.

        Args:
            step: The number of completed steps.
            is_start: Whether training is about to start, as opposed to being under way.
            keep_all: Keep the copies of all earlier steps, instead of only the latest ones.
        """
        last = max((saved for saved in self._by_step if saved <= step), default=None)
        previous = None if is_start or last is None else self._by_step[last]
        earlier = sorted(saved for saved in self._by_step if saved < step)
        if not keep_all:
            earlier = earlier[1 - _KEPT_STATES :]
        self._by_step = {saved: self._by_step[saved] for saved in earlier}
        self._by_step[step] = self._take(previous)

    def at_or_after(self, step: int) -> UnsavedState | None:
        """Return the copy of a step, or else the oldest one after it."""
        later = [saved for saved in self._by_step if saved >= step]
        return self._by_step[min(later)] if later else None

    def clear(self) -> None:
        """Forget all copies."""
        self._by_step.clear()


def reset_sharded_models(things: Iterable[Any]) -> bool:
    """End the pass that an exception has interrupted; return False if some model cannot.

    FSDP would otherwise use the weights that it has prefetched before the rollback.
    """
    torch = sys.modules.get("torch")
    for model in things:
        if torch is None or not isinstance(model, torch.nn.Module):
            continue
        units = [
            module for module in model.modules() if _is_from(module, "torch.distributed.fsdp.")
        ]
        is_pipelined = any(hasattr(p, NAME_IN_MODEL) for p in model.parameters())
        if is_pipelined or not all(hasattr(unit, "reset_iter_state") for unit in units):
            return False
        for unit in units:
            if unit._get_fsdp_state()._is_root:
                unit.reset_iter_state()
    return True


def remove_param_groups(optimizer: Any, keep: int) -> None:
    """Undo ``add_param_group`` for all but the first groups. Every rank must call it."""
    removed = {p for group in optimizer.param_groups[keep:] for p in group["params"]}
    del optimizer.param_groups[keep:]
    for p in removed:
        optimizer.state.pop(p, None)
    synchronizer = _synchronizer_of(optimizer)
    if removed and synchronizer is not None and synchronizer.sharded is None:
        synchronizer.remove_parameters(removed)


def _groups_of(optimizer: Any) -> list[list[Any]]:
    if hasattr(optimizer, "whole_parameters"):
        return [list(group) for group in optimizer.whole_parameters()]
    return [list(group["params"]) for group in optimizer.param_groups]


def _synchronizer_of(optimizer: Any) -> Any:
    """Return the gradient synchronizer of a ``DistributedOptimizer``, also inside Accelerate's."""
    owners: Sequence[Any] = optimizer, getattr(optimizer, "optimizer", None)
    return next((x._synchronizer for x in owners if hasattr(x, "_synchronizer")), None)


def _is_from(thing: object, packages: str | tuple[str, ...]) -> bool:
    return any(f"{kind.__module__}.".startswith(packages) for kind in type(thing).__mro__)


def _restore_hooks(
    hooks: dict[int, Any] | None, saved: Mapping[int, Any], initial: set[int]
) -> None:
    """Remove the script's newer hooks, and put back removed ones that it will not register again.

    These are the ``initial`` ones, and those of torch's pruning and weight normalization. Others
    may have been removed by a ``finally`` that the rollback itself has run.
    """

    def is_scripts(hook: Any) -> bool:
        function = getattr(hook, "func", hook)  # of a `functools.partial`
        return not f"{getattr(function, '__module__', '')}.".startswith(_LIBRARIES)

    if hooks is None:
        return
    wanted = {
        key: hook
        for key, hook in saved.items()
        if key in hooks
        or _is_from(hook, "torch.nn.utils.")
        or (key in initial and is_scripts(hook))
    }
    wanted |= {key: hook for key, hook in hooks.items() if not is_scripts(hook)}
    if wanted.keys() != hooks.keys():
        hooks.clear()
        hooks.update(wanted)
