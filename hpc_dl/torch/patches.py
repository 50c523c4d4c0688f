"""Patches of PyTorch's internals. Tested on torch 2.6 to 2.16; check them first after an upgrade.

Two groups of patches cannot live here, because they must not import ``hpc_dl.torch``:
``hpc_dl.torch_backend`` patches ``torch.distributed`` during ``import torch``, and
``hpc_dl.health.instrumentation`` times ``DataLoader`` for all adapters, from a lower layer.
"""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, TypeVar, cast

import torch
from torch.utils._foreach_utils import _foreach_supported_types

from hpc_dl.core.arrays.gpus import gpu_module, has_streams

F = TypeVar("F", bound=Callable[..., Any])
#: The function that ``Module.to()``, ``half()`` and the like apply to each parameter and buffer.
Convert = Callable[[torch.Tensor], torch.Tensor]


def untraced(function: F) -> F:
    """Make Dynamo skip a function and everything that it calls.

    Dynamo intercepts every Python frame below a compiled module, including those that DDP's C++
    code enters. ``torch.compiler.disable`` prevents that too, but it imports Dynamo, which takes
    seconds, and adds microseconds to each call. It is the fallback, which torch 2.6 needs.
    """
    frames: Any = torch._C._dynamo.eval_frame
    try:
        skip = frames._FrameAction.SKIP
        frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, skip))
    except (AttributeError, TypeError):
        return cast(F, cast(Any, torch.compiler).disable(function))
    vars(function)["_torchdynamo_disable"] = True  # nor may Dynamo inline it into a caller
    return function


@cache
def stream_probe(device: torch.device) -> Callable[[], int]:
    """Return a cheap function that identifies the device's current stream by a number.

    ``torch.cuda.current_stream`` takes several Python calls, too many for every gradient.
    """
    if not has_streams(device):
        return int
    raw = getattr(torch._C, f"_{device.type}_getCurrentRawStream", None)
    if raw is not None:
        return partial(raw, device.index)
    current_stream = gpu_module(device).current_stream
    return lambda: current_stream(device).stream_id


def allow_foreach(kind: type[torch.Tensor]) -> None:
    """Let gradient clipping use ``_foreach_`` operators on a tensor subclass, as DTensor does."""
    _foreach_supported_types.append(kind)


@contextmanager
def replacing_parameters(
    replace: Callable[[torch.nn.Parameter], torch.nn.Parameter],
) -> Iterator[None]:
    """Pass every parameter that a module registers or deep-copies through ``replace``."""
    register = torch.nn.Module.register_parameter
    copy: Any = torch.nn.Parameter.__deepcopy__
    replaced: dict[int, torch.nn.Parameter] = {}

    def register_parameter(
        module: torch.nn.Module, name: str, param: torch.nn.Parameter | None
    ) -> None:
        if param is not None and id(param) not in replaced:  # Otherwise it is a tied weight.
            param = replace(param)
            replaced[id(param)] = param
        register(module, name, param)

    def deepcopy(param: torch.nn.Parameter, memo: dict[int, Any]) -> torch.nn.Parameter:
        # Copying a module does not register its parameters.
        if id(param) not in memo:
            made = memo[id(param)] = replace(copy(param, memo))
            replaced[id(made)] = made
        copied: torch.nn.Parameter = memo[id(param)]
        return copied

    torch.nn.Parameter.__deepcopy__ = deepcopy  # type: ignore[assignment,method-assign]
    torch.nn.Module.register_parameter = register_parameter  # type: ignore[assignment,method-assign]
    try:
        yield
    finally:
        torch.nn.Parameter.__deepcopy__ = copy  # type: ignore[method-assign]
        torch.nn.Module.register_parameter = register  # type: ignore[method-assign]


@contextmanager
def routing_conversions(convert: Callable[[Convert, torch.Tensor], torch.Tensor]) -> Iterator[None]:
    """Route ``Module.to()`` and the like through ``convert``: they cannot copy missing values."""
    apply: Any = torch.nn.Module._apply

    def _apply(module: torch.nn.Module, fn: Convert, *args: Any, **kwargs: Any) -> Any:
        is_routed = isinstance(fn, partial) and fn.func is convert  # by the parent module
        return apply(module, fn if is_routed else partial(convert, fn), *args, **kwargs)

    torch.nn.Module._apply = _apply  # type: ignore[assignment,method-assign]
    try:
        yield
    finally:
        torch.nn.Module._apply = apply  # type: ignore[method-assign]


def share_overflows(scaler: Any, device: torch.device, maximum: Convert | None) -> None:
    """Make a ``GradScaler`` see the non-finite gradients of all pipeline stages.

    Args:
        maximum: all-reduces a tensor over the stages; None if they are all on this rank.
    """
    if not scaler.is_enabled():
        return
    if scaler._scale is None:  # Only the last stage has a loss to scale.
        scaler._lazy_init_scale_growth_tracker(device)
    if maximum is not None:
        vars(scaler)["_unscale_grads_"] = partial(_unscale, scaler, maximum)


def shares_overflows(scaler: Any) -> bool:
    """Return whether `share_overflows` has made a ``GradScaler`` collective."""
    return "_unscale_grads_" in vars(scaler)


def _unscale(scaler: Any, maximum: Convert, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
    parameters = [_local_parameter(p) for group in optimizer.param_groups for p in group["params"]]
    shards = SimpleNamespace(param_groups=[{"params": parameters}])
    flags = type(scaler)._unscale_grads_(scaler, shards, *args, **kwargs).values()
    device = scaler._scale.device
    found = sum((flag.to(device) for flag in flags), torch.zeros(1, device=device))
    return {device: maximum(found)[0]}


def _local_parameter(p: Any) -> Any:
    """Return a ``DTensor``'s shard with its gradient: one kernel cannot mix several meshes."""
    if not hasattr(p.grad, "to_local"):
        return p
    with torch.no_grad():
        gradient = p.grad.to_local()
    shard = gradient.detach()
    shard.grad = gradient
    return shard


@cache
def observe_clipping(observer: Callable[[list[torch.Tensor]], None]) -> None:
    """Show a function the gradients in each call of ``torch.nn.utils.clip_grad_norm_``."""
    module: Any = torch.nn.utils.clip_grad
    total_norm = module._get_total_norm  # Scripts may have imported clip_grad_norm_ by name.

    def observed(tensors: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(tensors, list) and not torch.compiler.is_compiling():
            observer(tensors)
        return total_norm(tensors, *args, **kwargs)

    module._get_total_norm = observed


def live_optimizers() -> list[torch.optim.Optimizer]:
    """Return all optimizers in this process; torch keeps no registry of them."""
    return [x for x in gc.get_objects() if issubclass(type(x), torch.optim.Optimizer)]
