"""Warn when an optimizer that is not wrapped takes over the parameters of a wrapped one.

Under DDP a later optimizer needs no wrapping, so it is easy to forget. The check is installed only
once a backward pass has had no step of the wrapped optimizer, so other scripts do not pay for it.
"""

import logging
import weakref
from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from hpc_dl.torch.parameters import inner_optimizers
from hpc_dl.training.dynamo import inlined
from hpc_dl.world import current, is_initialized

#: Returns, for each wrapped optimizer that has some parameters, whether it is within its ``step``.
#: The result is empty if all have been deleted, and None if there has never been one.
FindSteps = Callable[[list[torch.Tensor]], list[bool] | None]

log = logging.getLogger("hpc_dl")
_warned = weakref.WeakSet[torch.optim.Optimizer]()


@cache
def watch_all_optimizers(find_steps: FindSteps) -> None:
    """Check the steps of all optimizers from now on."""

    @inlined
    def after_step(
        optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        if not torch.compiler.is_compiling() and is_initialized() and current().comm.rank == 0:
            closure = args[1] if len(args) > 1 else kwargs.get("closure")
            _check(optimizer, closure is not None, find_steps)

    register_optimizer_step_post_hook(after_step)


def _is_wrapped(optimizer: torch.optim.Optimizer) -> bool:
    return hasattr(optimizer, "_synchronizer") or hasattr(optimizer, "_strategy_session")


def _check(optimizer: torch.optim.Optimizer, has_closure: bool, find_steps: FindSteps) -> None:
    if _is_wrapped(optimizer) or optimizer in _warned:
        return
    stepping = find_steps([p for group in optimizer.param_groups for p in group["params"]])
    # A wrapped optimizer that still exists reduces the gradients, but not another's loss.
    if stepping is None or any(stepping) or (stepping and not has_closure):
        return
    if any(map(_is_wrapped, inner_optimizers(optimizer))):  # such as the base optimizer of SAM
        return
    _warned.add(optimizer)
    log.warning(
        "this %s is not wrapped, but trains the parameters of an earlier DistributedOptimizer. "
        "Unless the script averages %s itself, each rank trains its own model. Write optimizer = "
        "hvd.DistributedOptimizer(optimizer), and step the result",
        type(optimizer).__name__,
        "the closure's loss" if stepping else "the gradients",
    )
