"""Warn when an optimizer that is not wrapped takes over the parameters of a wrapped one.

Under DDP a later optimizer needs no wrapping, so it is easy to forget. The check is installed only
once a backward pass has had no step of the wrapped optimizer, so other scripts do not pay for it.
"""

import logging
import weakref
from functools import cache
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from hpc_dl.core.dynamo import inlined
from hpc_dl.torch.sync.synchronizer import ReadyGradients, synchronizers_of
from hpc_dl.world import current, is_initialized

log = logging.getLogger("hpc_dl")
_warned = weakref.WeakSet[torch.optim.Optimizer]()


@cache
def watch_all_optimizers() -> None:
    """Check the steps of all optimizers from now on."""
    register_optimizer_step_post_hook(_after_step)


@inlined
def _after_step(
    optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> None:
    if torch.compiler.is_compiling() or not is_initialized() or current().comm.rank != 0:
        return
    is_wrapped = hasattr(optimizer, "_synchronizer") or hasattr(optimizer, "_strategy_session")
    if is_wrapped or optimizer in _warned:
        return
    named = [("", p) for group in optimizer.param_groups for p in group["params"] if _is_hooked(p)]
    if not named:
        return
    synchronizers = synchronizers_of(named)
    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    # A wrapped optimizer that still exists reduces the gradients, but not another's loss.
    if synchronizers and (closure is None or any(x.is_stepping for x in synchronizers)):
        return
    _warned.add(optimizer)
    log.warning(
        "this %s is not wrapped, but trains the parameters of an earlier DistributedOptimizer. "
        "Unless the script averages %s itself, each rank trains its own model. Write optimizer = "
        "hvd.DistributedOptimizer(optimizer), and step the result",
        type(optimizer).__name__,
        "the closure's loss" if synchronizers else "the gradients",
    )


def _is_hooked(p: torch.Tensor) -> bool:
    """Return whether a parameter has had a synchronizer, whose hook outlives it."""
    hooks = (p._post_accumulate_grad_hooks or {}).values()
    return any(isinstance(getattr(hook, "__self__", None), ReadyGradients) for hook in hooks)
