"""Refuse an optimizer that is not wrapped, once it has made the replicas of a wrapped one differ.

Under DDP a later optimizer needs no wrapping, so it is easy to forget. The check is installed only
once a backward pass has had no step of the wrapped optimizer, so other scripts do not pay for it.

One rank may take such steps alone, so they start no collective. Each rank hashes its weights on the
replica guard's schedule, and the script's next collective compares the hashes if all have one.
"""

import logging
import weakref
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from hpc_dl.cluster.launcher_env import runs_as_horovod
from hpc_dl.comm import Communicator
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.small_collectives import differs_across_ranks
from hpc_dl.errors import ReplicaDivergenceError
from hpc_dl.health.probe import user_line
from hpc_dl.sync.replica_guard import hash_parameters, is_due
from hpc_dl.torch.parameters import inner_optimizers
from hpc_dl.torch.sync.replicas import _script, on_host
from hpc_dl.training.dynamo import inlined
from hpc_dl.world import ProcessSet, current, is_initialized
from hpc_dl.world.calls import row_of


@runtime_checkable
class Queue(Protocol):
    """The part of ``ReadyGradients`` that tells where a parameter is meant to be equal."""

    replicas: tuple[int, ProcessSet] | None


#: Returns, for each wrapped optimizer that has some parameters, whether it is within its ``step``.
FindSteps = Callable[[list[torch.Tensor]], list[bool]]

_REMEDY = "Write optimizer = hvd.DistributedOptimizer(optimizer), and step the result"

log = logging.getLogger("hpc_dl")
#: The steps that each optimizer has taken on its own with the parameters of a wrapped one.
_steps = weakref.WeakKeyDictionary[torch.optim.Optimizer, int]()


@cache
def watch_all_optimizers(find_steps: FindSteps) -> None:
    """Check the steps of all optimizers from now on."""

    @inlined
    def after_step(
        optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        if not torch.compiler.is_compiling() and is_initialized():
            closure = args[1] if len(args) > 1 else kwargs.get("closure")
            _check(optimizer, closure is not None, find_steps)

    register_optimizer_step_post_hook(after_step)


def _is_wrapped(optimizer: torch.optim.Optimizer) -> bool:
    return hasattr(optimizer, "_synchronizer") or hasattr(optimizer, "_strategy_session")


def _check(optimizer: torch.optim.Optimizer, has_closure: bool, find_steps: FindSteps) -> None:
    if _is_wrapped(optimizer):
        return
    step = _steps.get(optimizer, 0) + 1
    if step > 1 and not is_due(step):
        _steps[optimizer] = step
        return
    parameters = (p for group in optimizer.param_groups for p in group["params"])
    queues = {p: queue for p in parameters if (queue := _last_queue(p)) is not None}
    if not queues:
        return
    stepping = find_steps(list(queues))
    # A wrapped optimizer that still exists reduces the gradients, but not another's loss.
    if any(stepping) or (stepping and not has_closure):
        return
    if any(map(_is_wrapped, inner_optimizers(optimizer))):  # such as the base optimizer of SAM
        return
    _steps[optimizer] = step
    if step == 1 and current().comm.rank == 0:  # The script may never make another collective.
        log.warning(
            "this %s is not wrapped, but trains the parameters of an earlier DistributedOptimizer. "
            "Unless the script averages %s itself, each rank trains its own model. %s",
            type(optimizer).__name__,
            "the closure's loss" if stepping else "the gradients",
            _REMEDY,
        )
    # A strategy may be stepping this optimizer, from within a wrapper.
    if not runs_as_horovod() and _local_parameters().isdisjoint(queues):
        _propose_comparison(type(optimizer).__name__, step, queues)


def _last_queue(p: torch.Tensor) -> Queue | None:
    """Return the queue of the last optimizer that has wrapped a parameter. Its hook outlives it."""
    for hook in reversed((p._post_accumulate_grad_hooks or {}).values()):
        if isinstance(queue := getattr(hook, "__self__", None), Queue):
            return queue
    return None


def _local_parameters() -> set[torch.Tensor]:
    """Return the parameters that a strategy or ``guard=False`` lets differ between the ranks."""
    local = [x for x, equal_on in list(_script().wrapped.items()) if equal_on is None]
    return {p for x in local for group in x.param_groups for p in group["params"]}


def _propose_comparison(kind: str, step: int, queues: dict[torch.Tensor, Queue]) -> None:
    replicas = next((x.replicas for x in queues.values() if x.replicas is not None), None)
    if replicas is None:
        return
    number, process_set = replicas
    if process_set.process_set_id is None or not process_set.included():
        return
    group = process_set.group()
    if group.is_elastic:  # An agreement that is repeated after a failure would lack the proposal.
        return
    named = [("", p) for p, queue in queues.items() if queue.replicas is replicas]
    _, hashes = hash_parameters(on_host(named))
    moment = row_of(step, f"{kind} {number} {[tuple(p.shape) for _, p in named]}")
    message = (
        f"the ranks' weights differ after step {step} of the {kind} at {user_line()}, which is not "
        f"wrapped, but trains the parameters of an earlier DistributedOptimizer. {_REMEDY}. If the "
        "ranks are meant to differ, pass guard=False to the earlier one"
    )
    row = np.append(moment, row_of(0, hashes.tobytes().hex())[1])
    group.proposal = partial(_compare, group.comm, row, message)


def _compare(comm: Communicator, row: Array, message: str) -> None:
    """Raise if the ranks have hashed different weights at the same moment. Collective."""
    *moments_differ, weights_differ = differs_across_ranks(comm, row)
    if weights_differ and not any(moments_differ):
        raise ReplicaDivergenceError(message)
