"""Patches of the internals of PyTorch and Transformers that pipelines need."""

import gc
import inspect
import sys
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, cast

import torch

from hpc_dl.core.lazy import is_instance
from hpc_dl.core.patching import patch
from hpc_dl.errors import UnsupportedError
from hpc_dl.torch.pipelining.placeholders import is_placeholder

#: The function that ``Module.to()``, ``half()`` and the like apply to each parameter and buffer.
Convert = Callable[[torch.Tensor], torch.Tensor]
#: ``torch.compile`` with some settings.
Compiler = Callable[[Callable[..., Any]], Callable[..., Any]]
_ROUTER_LOSS = "load_balancing_loss_func"
_frames: dict[Hashable, CodeType] = {}


@patch(
    "torch.nn",
    reads=["Module._apply", "Module._call_impl", "Module._compiled_call_impl"],
    feature="pipelines",
    required=True,
)
def _module_internals(_: ModuleType) -> None:
    """Declare what the next two functions replace for the duration of a block."""


@contextmanager
def routing_conversions(convert: Callable[[Convert, torch.Tensor], torch.Tensor]) -> Iterator[None]:
    """Route ``Module.to()`` and the like through ``convert``: they cannot copy missing values."""
    _module_internals.require()
    apply: Any = torch.nn.Module._apply

    def _apply(module: torch.nn.Module, fn: Convert, *args: Any, **kwargs: Any) -> Any:
        is_routed = isinstance(fn, partial) and fn.func is convert  # by the parent module
        return apply(module, fn if is_routed else partial(convert, fn), *args, **kwargs)

    torch.nn.Module._apply = _apply  # type: ignore[assignment,method-assign]
    try:
        yield
    finally:
        torch.nn.Module._apply = apply  # type: ignore[method-assign]


@contextmanager
def intercepted(layers: Mapping[str, torch.nn.Module], handler: Any) -> Iterator[None]:
    """Route the calls of modules, with their hooks, to ``handler(name, call, args, kwargs)``."""

    def route(name: str, call: Any, /, *args: Any, **kwargs: Any) -> Any:
        return handler(name, call, args, kwargs)

    _module_internals.require()
    # This is the attribute in which ``Module.compile`` puts its replacement of the whole call.
    before = {name: layer._compiled_call_impl for name, layer in layers.items()}
    for name, layer in layers.items():
        vars(layer)["_compiled_call_impl"] = partial(route, name, before[name] or layer._call_impl)
    try:
        yield
    finally:
        for name, layer in layers.items():
            vars(layer)["_compiled_call_impl"] = before[name]


def remove_compiler(module: Any) -> Compiler | None:
    """Return the settings with which a module was compiled, as a decorator; None if it was not.

    ``module.compile()`` and a compiled ``forward`` are undone. The wrapper that
    ``torch.compile(module)`` returns is unchanged.
    """
    if "dynamo_ctx" in vars(module):
        return module.dynamo_ctx if _compiles(module.dynamo_ctx) else None
    forward: Any = getattr(module, "forward", None)  # A ScriptModule may have none.
    if compiler := _compiler_of(vars(module).get("_compiled_call_impl")):
        del vars(module)["_compiled_call_impl"]
    elif compiler := _compiler_of(function := getattr(forward, "__func__", forward)):
        original = function._torchdynamo_orig_callable
        if function is not forward:  # The method of the class has the decorator.
            original = MethodType(original, module)
        module.forward = original
        if original == MethodType(type(module).forward, module):
            del module.forward
    return compiler


def in_own_frame(function: Callable[..., Any], kind: Hashable) -> Callable[..., Any]:
    """Wrap a function in a frame that Dynamo compiles, and that only one kind of function shares.

    Dynamo keeps graphs, and the sizes that it has seen, with a frame's code. It would take the
    different shapes of unequal blocks for those of one block that vary, and make them all dynamic.
    """
    from torch._dynamo.external_utils import wrap_inline

    wrapper: Any = wrap_inline(partial(function))
    code = wrapper.__code__
    wrapper.__code__ = _frames.setdefault(kind, code.replace(co_name=f"block_{len(_frames)}"))
    return cast(Callable[..., Any], wrapper)


def _compiler_of(function: Any) -> Compiler | None:
    # Only the closure of torch's wrapper has the settings.
    if not isinstance(function, FunctionType) or not hasattr(function, "get_compiler_config"):
        return None
    context = inspect.getclosurevars(function).nonlocals.get("self")
    return context if _compiles(context) else None


def _compiles(context: object) -> bool:
    """Tell the contexts of ``torch.compile`` from those of ``torch.compiler.disable``."""
    return is_instance(context, "torch._dynamo.eval_frame", "OptimizeContext")


@patch(
    "torch.amp",
    reads=["GradScaler._unscale_grads_", "GradScaler._lazy_init_scale_growth_tracker"],
    feature="loss scaling across the ranks that share a model",
    required=True,
)
def _scaler_internals(_: ModuleType) -> None:
    """Declare what `share_overflows` uses and replaces on one scaler."""


def share_overflows(scaler: Any, device: torch.device, maximum: Convert | None) -> None:
    """Make a ``GradScaler`` see the non-finite gradients of all pipeline stages.

    Args:
        maximum: all-reduces a tensor over the stages; None if they are all on this rank.
    """
    if not scaler.is_enabled():
        return
    _scaler_internals.require()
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


# --- a GradScaler that was not passed to step() -------------------------------------------


def multiplying_scaler() -> torch.amp.GradScaler | None:
    """Return the scaler whose ``scale`` does the multiplication that is being intercepted, if any.

    The caller must have been called directly by the ``__torch_function__`` of a mode.
    """
    frame = sys._getframe(3)
    return frame.f_locals["self"] if frame.f_code is torch.amp.GradScaler.scale.__code__ else None


def find_scalers(likely: Iterable[object]) -> list[torch.amp.GradScaler]:
    """Return the enabled scalers among some objects, or else all those in this process."""
    return _scalers(likely) or _scalers(gc.get_objects())


def _scalers(objects: Iterable[Any]) -> list[torch.amp.GradScaler]:
    return [x for x in objects if issubclass(type(x), torch.amp.GradScaler) and x.is_enabled()]


# --- Transformers -------------------------------------------------------------------------


def router_losses(model: torch.nn.Module) -> dict[ModuleType, Any]:
    """Return the load-balancing loss function of each module that defines a model's classes."""
    kinds = {kind for module in model.modules() for kind in type(module).__mro__}
    sources = {sys.modules.get(kind.__module__) for kind in kinds}
    return {s: vars(s)[_ROUTER_LOSS] for s in sources if s and _ROUTER_LOSS in vars(s)}


@contextmanager
def wrapping_router_losses(
    functions: Mapping[ModuleType, Any], wrap: Callable[[ModuleType, Any], Any]
) -> Iterator[None]:
    """Replace each result of `router_losses` by ``wrap(module, function)`` in this context."""
    for source, function in functions.items():
        setattr(source, _ROUTER_LOSS, wrap(source, function))
    try:
        yield
    finally:
        for source, function in functions.items():
            setattr(source, _ROUTER_LOSS, function)


def guard_save_pretrained(model: torch.nn.Module) -> None:
    """Prevent ``save_pretrained`` of a split model from writing a model with missing weights."""
    for module in model.modules():
        if hasattr(type(module), "save_pretrained") and _is_incomplete(module):
            save: Any = module.save_pretrained
            vars(module)["save_pretrained"] = partial(_save_if_given, save)


def _is_incomplete(model: torch.nn.Module) -> bool:
    attributes = (x for module in model.modules() for x in vars(module).values())
    return any(map(is_placeholder, attributes))


def _save_if_given(save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    # Gathering here would hang the usual `if rank == 0: model.save_pretrained(...)`.
    if kwargs.get("state_dict") is None and len(args) < 3:
        raise UnsupportedError(
            "save_pretrained() of a pipeline's module would save only this rank's layers. Call "
            "save_pretrained() of the pipeline itself, on every rank"
        )
    return save(*args, **kwargs)
