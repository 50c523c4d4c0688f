"""Adasum: combine the ranks' steps instead of their gradients.

Maleki et al., "Scaling Distributed Training with Adaptive Summation" (MLSys 2021). Each rank
takes the optimizer's step on its own gradients; the changes are combined by Adasum, which
adds orthogonal ones and averages parallel ones.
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
    """Combines the steps of one optimizer over the ranks."""

    def __init__(self, named: NamedParameters, group: Group, compressor: Any):
        """Compare the parameters over the ranks.

        Raises:
            UnsupportedError: the number of ranks is no power of two.
            MismatchError: on all ranks, if names, shapes or types differ.
        """
        check_size(group.comm.size)
        self._named, self._group, self._compressor = named, group, compressor
        self._steps, self._bytes = 0, 0
        self._trained: set[torch.Tensor] = set()
        """Parameters that have needed gradients; momentum may still move them."""
        check_parameters(group, describe(named))
        self._label = group.name("gradients", None)

    @torch.no_grad()
    def step(self, own_step: Callable[[], Any]) -> Any:
        """Take the optimizer's own step and combine the changes of all ranks."""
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
        """Return steps and bytes so far; the time of waiting is not measured."""
        return Traffic(self._steps, self._bytes, 0.0)
