"""Initialize one parameter of a model at a time, independently of the layout.

The parameter alone is materialized in a copy of the model that is otherwise on the ``meta`` device,
and the model's own initializers run on it. Its random numbers depend only on the job's seed and on
its name, so every rank that holds a slice of it draws the same full tensor.
"""

import math
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import nn

from hpc_dl.errors import OptionError


@contextmanager
def seeded(seed: int, device: torch.device) -> Iterator[None]:
    """Seed the generators of the CPU and of one device, and restore them afterwards."""
    devices = [] if device.type == "cpu" else [device]
    with torch.random.fork_rng(devices, device_type=device.type):
        torch.default_generator.manual_seed(seed)
        if devices:
            torch.get_device_module(device).manual_seed(seed)
        yield


def initial_value(
    model: nn.Module, name: str, seed: int, device: torch.device, constructed: torch.Tensor | None
) -> torch.Tensor:
    """Return the initial value of a parameter or buffer of a model on the ``meta`` device.

    Args:
        constructed: The value that the constructor has registered, if it is known.

    Raises:
        OptionError: No initializer sets the tensor.
    """
    path, _, attribute = name.rpartition(".")
    owner = model.get_submodule(path)
    slots: Any = owner._parameters if attribute in owner._parameters else owner._buffers
    meta, before = slots[attribute], dict(slots)

    def run(initialize: Callable[[nn.Module, str], None], value: torch.Tensor) -> torch.Tensor:
        slots[attribute] = nn.Parameter(value, requires_grad=False)
        with torch.no_grad(), seeded(zlib.crc32(name.encode(), seed), device):
            try:
                initialize(model, path)
            except NotImplementedError:  # It has computed the values on a sibling's device.
                for key, x in before.items():
                    if key != attribute and x is not None and x.is_meta:
                        slots[key] = nn.Parameter(torch.zeros_like(x, device=device), False)
                initialize(model, path)
        return cast(torch.Tensor, slots[attribute].detach())

    try:
        for initialize in (_like_transformers, _like_torch):
            if meta.is_floating_point() or meta.is_complex():
                value = run(initialize, torch.full_like(meta, math.nan, device=device))
                is_set = not value.sum().isnan()
            else:  # Integers have no NaN, but only a value that is set ignores the previous one.
                value = run(initialize, torch.zeros_like(meta, device=device))
                is_set = torch.equal(value, run(initialize, torch.ones_like(meta, device=device)))
            if is_set:
                return value
    finally:
        slots.update(before)
    if constructed is not None:
        return constructed
    raise OptionError(
        f"{name!r} is on the device 'meta', and neither _init_weights() of the model nor "
        f"reset_parameters() of its {type(owner).__name__} initializes it; add such a method, or "
        "pass a model that has weights"
    )


def _like_transformers(model: nn.Module, path: str) -> None:
    """Call ``_init_weights`` on a module and then on its ancestors, which may rescale it."""
    parts = path.split(".") if path else []
    calls: list[tuple[Callable[[Any], None], nn.Module]] = []
    initialize: Any = None
    for depth in range(len(parts) + 1):
        module = model.get_submodule(".".join(parts[:depth]))
        initialize = getattr(module, "_init_weights", initialize)
        if initialize is not None:
            calls.append((initialize, module))
    for function, module in reversed(calls):
        function(module)


def _like_torch(model: nn.Module, path: str) -> None:
    module = model.get_submodule(path)
    reset = getattr(module, "reset_parameters", getattr(module, "_reset_parameters", None))
    if reset is not None:
        reset()
