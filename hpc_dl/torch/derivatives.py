"""Gradient formulas that the eager collectives share with their compiled operators."""

from collections.abc import Callable

import torch
from torch import Tensor

from hpc_dl.comm import Op
from hpc_dl.errors import UnsupportedError
from hpc_dl.world import ProcessSet

#: The ops whose gradient depends on the values that were reduced.
NONLINEAR = (Op.MIN, Op.MAX, Op.PRODUCT)


def nonlinear_gradient(
    op: Op,
    tensor: Tensor,
    result: Tensor,
    grad: Tensor,
    group: ProcessSet,
    add_up: Callable[[Tensor], Tensor],
) -> Tensor:
    """Return the gradient of a rank's input to a minimum, a maximum or a product.

    Args:
        add_up: Sums a tensor over the ranks, differentiably.
    """
    if op is Op.PRODUCT:
        # Dividing the result by this rank's factor would fail for zeros.
        ranks = torch.arange(group.size(), device=tensor.device)
        is_own = (ranks == group.rank()).view(-1, *[1] * tensor.ndim)
        sums = add_up(torch.cat([grad[None], torch.where(is_own, tensor, 0)]))
        return sums[0] * torch.where(is_own, 1, sums[1:]).prod(0).conj()
    # As in `torch.amax`, ranks with equal values share the gradient.
    is_chosen = (tensor == result).to(grad.dtype)
    total, chosen = add_up(torch.stack([grad, is_chosen]))
    return torch.div(total * is_chosen, chosen.detach().clamp(min=1))


def check_scattered_gradient(op: Op) -> None:
    """Raise ``UnsupportedError`` if a reduce-scatter with this op has no gradient."""
    if op in NONLINEAR:
        raise UnsupportedError(
            f"reducescatter with op={op.value} has no gradient; detach the tensor, or slice the "
            "result of allreduce"
        )
