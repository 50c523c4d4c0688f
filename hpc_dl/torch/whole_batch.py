"""``batch_mean`` and ``batch_sum``: a value of the whole batch, from those of the ranks' shares.

Both are one differentiable all-reduce. Backward reduces the gradient too, because it differs
between the ranks if a statistic of the batch is applied to each rank's own samples.
"""

from typing import Any, overload

import torch
from torch.compiler import is_dynamo_compiling

from hpc_dl.comm import Op
from hpc_dl.errors import OptionError
from hpc_dl.torch.collectives import allreduce, apply_function
from hpc_dl.torch.sync_batch_norm import has_float64
from hpc_dl.training.dynamo import inlined
from hpc_dl.training.shares import in_hand
from hpc_dl.world import global_process_set
from hpc_dl.world.collectives import GradientCollectives, sum_in_step

Tensor = torch.Tensor
#: The autograd nodes through which a loss divides its sum by a count, and is then combined.
_SCALING = ("DivBackward", "MulBackward")
_ARITHMETIC = (*_SCALING, "AddBackward", "SubBackward", "NegBackward", "ToCopyBackward")


@overload
def batch_mean(value: Tensor, count: Tensor | float | None = None) -> Tensor: ...


@overload
def batch_mean(value: float, count: Tensor | float | None = None) -> float: ...


@inlined
def batch_mean(value: Tensor | float, count: Tensor | float | None = None) -> Tensor | float:
    """Return the mean over the whole batch, given the mean over this rank's share of it.

    The result is equal on all ranks. Once the optimizer has averaged the gradients, they are those
    of one process. A filler or a ``count`` of 0 adds nothing, even if ``value`` is NaN.

    The batch is the last one of a prepared loader or an ``hvd.DataLoader`` whose iteration is still
    under way. If the ranks divide it, the call is collective: it makes one all-reduce, and another
    in backward, without waiting for the GPU. Otherwise it returns ``value``.

    Args:
        value: A tensor of the same shape on all ranks, such as the loss, or a number.
        count: The number of items that ``value`` averages, such as the tokens that are not padding.
            It defaults to this rank's number of samples. A tensor must broadcast to ``value``.

    Raises:
        OptionError: The share is unknown or ambiguous, as for a stream, or for two loaders whose
            batches are divided differently. Raised on all ranks.

    >>> loss = hvd.batch_mean(F.cross_entropy(logits, y), (y != -100).sum())  # doctest: +SKIP
    """
    if not _is_divided(value):
        return value
    if count is None and in_hand.needs_count:
        raise OptionError(
            f"batch_mean() cannot tell this rank's share, because {in_hand.needs_count}. Pass the "
            "number of samples, as in batch_mean(loss, count=len(x)), for each loader's loss"
        )
    own = _as_tensor(value)
    wide = own.to(_wide_dtype(own))
    if count is None or in_hand.is_filler:
        counts = torch.ones_like(wide) * in_hand.weight
    elif isinstance(count, Tensor):
        counts = count.detach().to(wide.device, wide.dtype, non_blocking=count.is_cpu)
        counts = counts.expand_as(wide)
    else:
        counts = torch.ones_like(wide) * count
    if (count is not None or in_hand.is_filler) and not is_dynamo_compiling():
        _keep_zero_gradients(own)
    weighted = torch.where(counts == 0, 0, wide) * counts
    sums = _sum_over_ranks(torch.stack([weighted, counts]))
    mean = sums[0] / sums[1].detach()
    if not isinstance(value, Tensor):
        return mean.item()
    return mean.to(value.dtype if _is_inexact(value) else torch.get_default_dtype())


@overload
def batch_sum(value: Tensor) -> Tensor: ...


@overload
def batch_sum(value: int) -> int: ...


@overload
def batch_sum(value: float) -> float: ...


@inlined
def batch_sum(value: Tensor | float) -> Tensor | float:
    """Return the sum over the whole batch, given the sum over this rank's share of it.

    Use it for a loss with ``reduction="sum"``, or to count correct predictions while training. It
    follows the rules of `batch_mean`.

    Args:
        value: A tensor of the same shape on all ranks, or a number.
    """
    if not _is_divided(value):
        return value
    own = _as_tensor(value)
    wide = own.to(_wide_dtype(own) if _is_inexact(own) else torch.int64)
    if in_hand.is_filler:
        if not is_dynamo_compiling():
            _keep_zero_gradients(own)
        # Backward must still reach the model, whose gradients this rank has to reduce.
        wide = torch.where(torch.ones_like(wide, dtype=torch.bool), 0, wide)
    total = _sum_over_ranks(wide)
    if not isinstance(value, Tensor):
        number = total.item()
        return int(number) if isinstance(value, int) and number.is_integer() else number
    return total.to(value.dtype) if _is_inexact(value) else total


def _sum_over_ranks(x: Tensor) -> Tensor:
    total: Tensor = allreduce(x, op=Op.SUM) if x.is_cpu else apply_function(_DeviceSum, x)
    return total


class _DeviceSum(torch.autograd.Function):
    """A sum over the ranks whose backward pass needs no agreement if the step repeats the last one.

    Forward must agree: a rank may have joined or left its loop, and the script may read the result
    at once.
    """

    @staticmethod
    @inlined
    def forward(ctx: Any, x: Tensor) -> Tensor:
        total = allreduce(x, op=Op.SUM)
        # In torch 2.11, a compiled function gets zero gradients if it returns an alias of one of
        # its intermediate values (pytorch/pytorch#180642). Inductor removes the copy.
        return total.clone() if is_dynamo_compiling() else total

    @staticmethod
    @inlined
    def backward(ctx: Any, *grads: Tensor) -> Tensor:
        (grad,) = grads
        set_id = global_process_set.process_set_id
        label = f"batch sum of {grad.dtype}"
        if is_dynamo_compiling():
            from hpc_dl.torch.operators import ops

            total: Tensor = ops.sum_in_step(grad.flatten(), label, set_id)
            return total.view(grad.shape)
        GradientCollectives.record(set_id)
        if torch.is_grad_enabled():  # backward(create_graph=True)
            return allreduce(grad, op=Op.SUM)
        total = grad.clone(memory_format=torch.contiguous_format)
        sum_in_step(global_process_set.group(), total.view(-1), label)
        return total


def _is_divided(value: Tensor | float) -> bool:
    """Return whether ``value`` is that of a share, and note that the script accounts for it."""
    # An open validation iterator does not hide the share of a training loss.
    has_gradient = isinstance(value, Tensor) and value.requires_grad
    if not in_hand.is_divided or (in_hand.is_whole and not has_gradient):
        return False
    if in_hand.refusal:
        raise OptionError(f"the ranks cannot combine their shares, because {in_hand.refusal}")
    in_hand.is_weighted = True
    if has_gradient:
        in_hand.has_loss = True
    return True


def _as_tensor(value: Tensor | float) -> Tensor:
    if isinstance(value, Tensor):
        return value
    # The dtype must be equal on all ranks, although a sum may be the integer 0 on some of them.
    return torch.tensor(value, dtype=torch.float64, device="cpu")


def _is_inexact(value: Tensor) -> bool:
    return value.is_floating_point() or value.is_complex()


def _wide_dtype(value: Tensor) -> torch.dtype:
    is_precise = value.is_cpu or has_float64(value.device)
    return torch.promote_types(value.dtype, torch.float64 if is_precise else torch.float32)


def _keep_zero_gradients(value: Tensor) -> None:
    """Keep the zero gradient of an empty share from becoming NaN in ``total / count``.

    Only the device knows whether a count is 0, so the division itself has to mask its gradient.
    """
    nodes = [value.grad_fn]
    seen = set()
    while nodes:
        node = nodes.pop()
        if node is None or node in seen or not node.name().startswith(_ARITHMETIC):
            continue
        seen.add(node)
        if node.name().startswith(_SCALING):
            node.register_hook(_mask_gradients)
        nodes.extend(following for following, _ in node.next_functions)


def _mask_gradients(results: Any, incoming: Any) -> tuple[Tensor | None, ...] | None:
    if incoming[0] is None:
        return None
    is_zero = (incoming[0] == 0).all()
    return tuple(
        None if grad is None else torch.where(is_zero & grad.isnan(), 0, grad) for grad in results
    )
