"""Support stages whose parameters are sharded, by FSDP2 or by tensor parallelism."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from hpc_dl.checkpoint.parts.tensor_subclasses import is_dtensor


def local(x: Any) -> torch.Tensor:
    """Return this rank's shard of a ``DTensor``, and any other tensor itself, detached."""
    found: torch.Tensor = getattr(x, "_local_tensor", x).detach()
    return found


def like(x: Any, shard: torch.Tensor) -> torch.Tensor:
    """Return a tensor that is distributed like ``x``, given this rank's shard of it."""
    if not is_dtensor(x):
        return shard
    whole: torch.Tensor = sys.modules["torch.distributed.tensor"].DTensor.from_local(
        shard, x.device_mesh, x.placements, shape=x.shape, stride=x.stride()
    )
    return whole


def squared_norm(tensors: Iterable[Any], device: torch.device) -> torch.Tensor:
    """Return the sum of the squares of all elements. Collective over the meshes of ``DTensor``s."""
    total = torch.zeros(1, device=device)
    sharded: dict[Any, list[torch.Tensor]] = {}
    for x in tensors:
        if is_dtensor(x):
            whole = sys.modules["torch.distributed.tensor"].Replicate()
            if any(place.is_partial() for place in x.placements):
                x = x.redistribute(
                    placements=[whole if p.is_partial() else p for p in x.placements]
                )
            dims = tuple(dim for dim, place in enumerate(x.placements) if not place.is_replicate())
            sharded.setdefault((x.device_mesh, dims), []).append(local(x))
        else:  # Use only operations that the proxies of ZeRO's gradients support.
            dtype = torch.promote_types(x.dtype, torch.float32)
            total += torch.linalg.vector_norm(x, 2.0, dtype=dtype).float().square()
    for (mesh, dims), shards in sharded.items():
        dtype = torch.promote_types(shards[0].dtype, torch.float32)
        part = torch.stack(torch._foreach_norm(shards, 2.0, dtype)).float().square().sum()
        for dim in dims:
            if mesh.size(dim) > 1:
                torch.distributed.all_reduce(part, group=mesh.get_group(dim))
        total += part
    return total


class FullySharded:
    """Drives the FSDP2 modules of a model through the micro-batches of a step.

    Each micro-batch is reduce-scattered, so that no rank keeps full gradients, and only the last is
    all-reduced among the replicas.
    """

    def __init__(self, model: torch.nn.Module):
        kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
        self.modules: list[Any] = [m for m in model.modules() if isinstance(m, kind)]
        self._groups: list[Any] = []
        if self.modules:
            from hpc_dl.torch.ddp.fsdp import shard_groups

            self._groups = [group.fsdp for group in shard_groups(model)]
        self._reduces = True

    @contextmanager
    def step(self) -> Iterator[None]:
        """Complete the reductions at the end of this context, and keep the script's settings."""
        self._reduces = all(group.all_reduce_grads for group in self._groups)
        try:
            yield
        finally:
            self.before_backward(ends_stage=True, ends_step=True)
        for state in (module._get_fsdp_state() for module in self.modules):
            # A frozen stage has no backward pass, which would have called this.
            if state._is_root and state._comm_ctx.post_forward_order:
                # Since torch 2.16, it expects the start of that pass to have set this.
                state._state_ctx.manual_backward_finalization_active = False
                state._root_post_backward_final_callback()

    def before_backward(self, ends_stage: bool, ends_step: bool) -> None:
        """Tell FSDP whether the next backward pass is the last of its stage, or of this rank."""
        for module in self.modules:
            module.set_requires_all_reduce(ends_stage and self._reduces, recurse=False)
            module.set_is_last_backward(ends_step)

    def reshard(self) -> None:
        """Free the gathered parameters that a pass without backward leaves in the root."""
        for module in self.modules:
            module.reshard()

    def note_unfrozen(self) -> None:
        """Let FSDP choose the gradients' dtype for the modules that were frozen when it did so.

        That includes adapters that were disabled in the first forward pass. torch 2.16 needs no
        help, and has no such attribute.
        """
        for group in self._groups:
            is_unset = hasattr(group, "_orig_dtype") and group._orig_dtype is None
            if is_unset and any(p.sharded_param.requires_grad for p in group.fsdp_params):
                group._init_mp_dtypes()
