"""Patches of PyTorch's internals. Tested on torch 2.6 to 2.16; check them first after an upgrade.

The optional subpackages have a ``patches.py`` of their own. The patches that must not import
``hpc_dl.torch`` are in ``hpc_dl.core.patches`` and ``hpc_dl.health.instrumentation``.
"""

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, TypeVar, cast

import torch
from torch.utils._foreach_utils import _foreach_supported_types

from hpc_dl.core.arrays.gpus import gpu_module, has_streams

F = TypeVar("F", bound=Callable[..., Any])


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
def with_attribute(owner: object, name: str, value: Any) -> Iterator[None]:
    """Replace an attribute or a method of one object within a ``with`` block."""
    attributes = vars(owner)
    before = {name: attributes[name]} if name in attributes else {}
    attributes[name] = value
    try:
        yield
    finally:
        attributes.pop(name, None)
        attributes.update(before)


def is_read_by_scaler() -> bool:
    """Return whether a ``GradScaler`` is reading the calling property."""
    reader: str = sys._getframe(2).f_globals.get("__name__", "")
    return reader.endswith("grad_scaler")


def live_optimizers() -> list[torch.optim.Optimizer]:
    """Return all optimizers in this process; torch keeps no registry of them."""
    return [x for x in gc.get_objects() if issubclass(type(x), torch.optim.Optimizer)]
