"""Refuse to differentiate the gradients that were reduced after ``backward(create_graph=True)``.

A reduced gradient has lost its graph, so a penalty on ``p.grad`` would drop out of the loss. Many
scripts create that graph without needing it, so the error comes only when autograd reaches it.
"""

from collections.abc import Mapping
from typing import Any, NoReturn

import torch

from hpc_dl.errors import UnsupportedError


class ReducedGradient(torch.autograd.Function):
    """Gives a reduced gradient the dependencies of the local one, but no derivative."""

    @staticmethod
    def forward(ctx: Any, local: torch.Tensor, reduced: torch.Tensor) -> torch.Tensor:
        """Return an alias of ``reduced``; unlike a view, it may be changed in place."""
        return reduced.data

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> NoReturn:
        """Raise ``UnsupportedError``."""
        raise UnsupportedError(
            "p.grad cannot be differentiated, because DistributedOptimizer has reduced it across "
            "the ranks. Compute a gradient penalty from torch.autograd.grad(loss, parameters, "
            "create_graph=True), or use p.grad.detach() as a constant. Optimizers that "
            "differentiate p.grad, such as AdaHessian, are not supported"
        )


@torch.enable_grad()
def refuse_differentiation(local: Mapping[torch.Tensor, torch.Tensor]) -> None:
    """Make differentiating ``p.grad`` an error, given each parameter's local gradient."""
    for p, gradient in local.items():
        if p.grad is not None:
            p.grad = ReducedGradient.apply(gradient, p.grad.detach())
