"""``AllReduced`` compressors on tensors: casts and PowerSGD."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from hpc_dl.compress.base import Floats, Round, State, Step, Unit
from hpc_dl.compress.casts import Cast
from hpc_dl.compress.powersgd import MatrixOps, PowerSgd
from hpc_dl.core.arrays import host_view, torch_view

#: (x, out, residual, state, unit, step): see ``AllReduced.rounds``.
Rounds = Callable[
    [torch.Tensor, torch.Tensor, torch.Tensor | None, State, Unit, Step], Iterator[Round]
]
_TINY = float(np.finfo(np.float64).tiny)


def cast(compressor: Cast) -> Rounds:
    """Return the rounds of a cast."""
    dtype = torch_view(np.empty(0, compressor.wire_dtype)).dtype

    def rounds(
        x: torch.Tensor,
        out: torch.Tensor,
        residual: torch.Tensor | None,
        state: State,
        unit: Unit,
        step: Step,
    ) -> Iterator[Round]:
        narrowed: Any = x.to(dtype, copy=True)
        if residual is not None:
            torch.sub(x, narrowed.float(), out=residual)
        yield Round(narrowed, "average")
        out.copy_(narrowed)

    return rounds


def powersgd(compressor: PowerSgd) -> Rounds:
    """Return the rounds of PowerSGD; its state stays on the host."""
    return lambda x, *args: compressor.rounds_with(DeviceMatrixOps(x.device), x, *args)


class DeviceMatrixOps(MatrixOps):
    """PowerSGD's operations on tensors. P is copied to the host to be orthonormalized."""

    def __init__(self, device: torch.device):
        self._device = device

    def empty(self, size: int) -> Any:
        """Return an uninitialized flat tensor."""
        return torch.empty(size, dtype=torch.float32, device=self._device)

    def to_host(self, x: Any) -> Floats:
        """Return the values as an array on the host, which may share the memory of ``x``."""
        return host_view(x.cpu())

    def from_host(self, x: Floats) -> Any:
        """Return the values as a tensor, which may share the memory of ``x``."""
        return torch_view(x).to(self._device)

    def join(self, parts: Sequence[Any], out: Any) -> None:
        """Concatenate flat tensors into ``out``."""
        torch.cat(list(parts), out=out)

    def multiply_m_q(self, m: Any, q: Any, out: Any) -> None:
        """Write M Q, with the columns of Q scaled to norm 1; ``out`` is of shape (height, rank)."""
        wide = q.double()
        norms = wide.square().sum(1, keepdim=True).sqrt_().clamp_(min=_TINY)
        torch.matmul(m, (wide / norms).float().t(), out=out)

    def multiply_p_m(self, p: Any, m: Any, out: Any) -> None:
        """Write Pᵀ M."""
        torch.matmul(p, m, out=out)

    def multiply_p_q(self, p: Any, q: Any, m: Any, out: Any, residual: Any) -> None:
        """Write P Qᵀ, and M - P Qᵀ to ``residual`` if given.

        An operation for each direction fixes the order of the sums.
        """
        torch.mul(p[0][:, None], q[0], out=out)
        for column, row in zip(p[1:], q[1:], strict=True):
            out.add_(column[:, None] * row)
        if residual is not None:
            torch.sub(m, out, out=residual)
