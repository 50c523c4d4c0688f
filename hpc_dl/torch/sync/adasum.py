"""Adasum: combine the ranks' parameter updates instead of their gradients.

Each rank runs the optimizer on its own gradients. Adasum then adds orthogonal updates and averages
parallel ones (Maleki et al., "Scaling Distributed Training with Adaptive Summation", MLSys 2021).
"""

from collections.abc import Callable
from typing import Any

import torch

from hpc_dl.comm import Op
from hpc_dl.comm.adasum import check_size
from hpc_dl.sync import Traffic
from hpc_dl.sync.parameters import check_parameters
from hpc_dl.torch.memory import buffer_of
from hpc_dl.torch.parameters import NamedParameters, describe
from hpc_dl.world import CallSignature, Group


class AdasumReduction:
    """Combines one optimizer's updates across ranks with Adasum."""

    def __init__(self, named: NamedParameters, group: Group, compressor: Any):
        """Compare the parameters across ranks. Collective: every rank must call it.

        Raises:
            UnsupportedError: The world size is not a power of two.
            MismatchError: On all ranks, if names, shapes or dtypes differ.
        """
        check_size(group.comm.size)
        self._named = named
        self._group = group
        self._compressor = compressor
        self._steps = 0
        self._bytes = 0
        self._trained: set[torch.Tensor] = set()
        """Parameters that have ever required gradients; momentum may still move them."""
        check_parameters(group, describe(named))
        self._label = group.name("gradients", None)

    @torch.no_grad()
    def step(self, own_step: Callable[[], Any]) -> Any:
        """Run the wrapped optimizer's step, and combine the updates of all ranks."""
        named = [(name, p) for name, p in self._named if p.requires_grad or p in self._trained]
        self._trained.update(p for _, p in named)
        starts = [p.detach().clone() for _, p in named]
        result = own_step()
        call = CallSignature("adasum", f"{self._label}: {len(named)} parameters")
        self._group.run(call, lambda: None)
        works = []
        for (name, p), start in zip(named, starts, strict=True):
            sent, context = self._compressor.compress(p - start)
            buffer, dense = buffer_of(sent)
            work = self._group.comm.allreduce_async(buffer, Op.ADASUM, name=f"adasum.{name}")
            works.append((work, dense, context))
            self._bytes += 2 * (self._group.comm.size - 1) * dense.nbytes // self._group.comm.size
        for (_, p), start, (work, dense, context) in zip(named, starts, works, strict=True):
            work.wait()
            p.copy_(start + self._compressor.decompress(dense, context))
        self._steps += 1
        return result

    def traffic(self) -> Traffic:
        """Return the steps and bytes so far; waiting time is not measured."""
        return Traffic(self._steps, self._bytes, 0.0)
