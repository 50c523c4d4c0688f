"""Combine the states of a torchmetrics metric over all ranks, through the job's communicator.

torchmetrics itself gathers one tensor at a time over ``torch.distributed``. That needs a process
group, and equally many tensors of one dtype on each rank, which a rank with a shorter share of the
validation data does not have.
"""

from collections.abc import Callable, Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor
from torchmetrics.utilities import data

from hpc_dl.comm import Op
from hpc_dl.comm.small_collectives import differs_across_ranks
from hpc_dl.torch.collectives import allgather, allreduce
from hpc_dl.world import CallSignature, allgather_object, current
from hpc_dl.world.calls import METRIC, row_of

if TYPE_CHECKING:
    from torchmetrics import Metric

#: A list holds what each update has appended, which need not be a tensor.
type State = Tensor | list[object]
#: The ``dist_reduce_fx`` of a state.
type Reduction = Callable[..., State] | None

_OPS = (
    (data.dim_zero_sum, Op.SUM),
    (data.dim_zero_mean, Op.AVERAGE),
    (data.dim_zero_min, Op.MIN),
    (data.dim_zero_max, Op.MAX),
)
_MISSING = object()


def combine_states(metric: "Metric") -> None:
    """Replace each state of a metric by that of all ranks. Collective: every rank must call it."""
    reductions: dict[str, Reduction] = metric._reductions  # type: ignore[assignment]
    states: dict[str, State] = {}
    for key, reduction in reductions.items():
        state = getattr(metric, key)
        if reduction is data.dim_zero_cat and (isinstance(state, Tensor) or state):
            state = torch.atleast_1d(data.dim_zero_cat(state))
        states[key] = state
    if not states:
        return

    layouts = np.array([row_of(0, _layout(states[key], reductions[key]))[1] for key in states])
    group = current().group
    call = CallSignature(METRIC, type(metric).__name__, shape=layouts.shape)
    differs = group.run(call, lambda: differs_across_ranks(group.comm, layouts))
    for (key, state), is_uneven in zip(states.items(), differs, strict=True):
        if isinstance(state, Tensor) and not is_uneven:
            combined = _combine_tensors(state, reductions[key])
        else:
            own = state.detach() if isinstance(state, Tensor) else state
            combined = _merge(allgather_object(own), reductions[key])
        setattr(metric, key, combined)


def _layout(state: State, reduction: Reduction) -> str:
    """Describe what must be equal on all ranks for a collective on tensors."""
    if not isinstance(state, Tensor):
        return "list"
    shape = state.shape[1:] if reduction is data.dim_zero_cat else state.shape
    return f"{tuple(shape)} {state.dtype} {state.device.type}"


def _combine_tensors(state: Tensor, reduction: Reduction) -> State:
    if reduction is data.dim_zero_cat:
        return allgather(state)
    # An all-reduce needs no memory for the states of the other ranks.
    for function, op in _OPS:
        if reduction is function and state.dtype is not torch.bool:
            return allreduce(state, op=op)
    stacked = allgather(state[None])
    return stacked if reduction is None else reduction(stacked)


def _merge(states: Sequence[State], reduction: Reduction) -> State:
    """Merge lists, or tensors that differ because a rank without samples still has the default."""
    tensors = [state for state in states if isinstance(state, Tensor)]
    if reduction is data.dim_zero_cat:
        filled = [tensor for tensor in tensors if len(tensor)] or tensors[:1]
        return torch.cat(filled) if filled else []
    merged: State
    if tensors:
        merged = torch.stack(torch.broadcast_tensors(*tensors))
    else:
        # The ranks alternate, as in torchmetrics, which keeps the order of the batches.
        updates = zip_longest(*states, fillvalue=_MISSING)
        merged = [item for items in updates for item in items if item is not _MISSING]
    return merged if reduction is None else reduction(merged)
