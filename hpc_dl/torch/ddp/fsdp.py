"""Hook the gradients of models that ``fully_shard`` (FSDP2) has sharded.

This module is imported lazily, because it loads much of torch.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from hpc_dl.comm.streams import keep_alive
from hpc_dl.core.arrays import Parameter
from hpc_dl.errors import UnsupportedError
from hpc_dl.sync.parameters import ParameterSpec
from hpc_dl.torch.ddp.patches import reduced_fsdp_parameters
from hpc_dl.torch.sync.buckets import described
from hpc_dl.training.compiled_names import uncompiled_name

#: Averages, in place, the gradients of some shards, which are concatenated in a flat tensor.
AverageShards = Callable[[Sequence[Parameter], torch.Tensor], None]


class ShardGroup(NamedTuple):
    """The parameters whose gradients FSDP reduces together."""

    module: FSDPModule
    fsdp: Any
    """FSDP's own parameter group."""
    names: tuple[str, ...]

    @property
    def shards(self) -> list[DTensor]:
        """This rank's shard of each parameter."""
        return [p.sharded_param for p in self.fsdp.fsdp_params]

    @property
    def ranks(self) -> list[int]:
        """The global ranks across which the parameters are sharded."""
        ranks: list[int] = self.fsdp.mesh_info.mesh.mesh.flatten().tolist()
        return ranks

    @property
    def is_replicated(self) -> bool:
        """Whether FSDP itself reduces the gradients across the replicas of the shards."""
        return getattr(self.fsdp.mesh_info, "replicate_mesh_dim", None) is not None

    def unused(self, used: Sequence[Any]) -> list[str]:
        """Return the names of the trainable parameters that are not among FSDP's ``used`` ones."""
        pairs = zip(self.names, self.fsdp.fsdp_params, strict=True)
        ids = set(map(id, used))
        return [name for name, p in pairs if p.sharded_param.requires_grad and id(p) not in ids]

    def trained(self) -> list[Parameter]:
        """Describe this rank's gradient shards, padded to the size that all ranks have."""
        return [
            described(name, p.sharded_param)._replace(shape=tuple(p.padded_sharded_param_size))
            for name, p in zip(self.names, self.fsdp.fsdp_params, strict=True)
            if p.sharded_param.requires_grad
        ]


def shard_groups(model: torch.nn.Module) -> list[ShardGroup]:
    """Return the parameter groups that ``fully_shard`` has created in a model.

    Raises:
        UnsupportedError: The model has no groups, or a module has several.
    """
    found: dict[int, ShardGroup] = {}
    sharded = [module for module in model.modules() if isinstance(module, FSDPModule)]
    for module in sharded:
        module.reshard()  # Otherwise the model holds unsharded parameters in place of some shards.
    names = {id(p): uncompiled_name(name) for name, p in model.named_parameters()}
    for module in sharded:
        groups = list(_groups_of_torch(module))
        if len(groups) > 1:
            raise UnsupportedError(
                f"a {type(module).__name__} has parameters on {len(groups)} meshes (from "
                "shard_placement_fn); call fully_shard() separately on the modules of each mesh"
            )
        for fsdp in groups:
            own = tuple(names.get(id(p.sharded_param), "") for p in fsdp.fsdp_params)
            found.setdefault(id(fsdp), ShardGroup(module, fsdp, own))
    if not found:
        raise UnsupportedError("this model has no shards; call fully_shard(model) first")
    return list(found.values())


def _groups_of_torch(module: FSDPModule) -> Iterator[Any]:
    state: Any = module._get_fsdp_state()
    several = getattr(state, "_fsdp_param_groups", None)  # one, before torch 2.11
    # The one group is None if all parameters belong to submodules.
    yield from filter(None, [state._fsdp_param_group]) if several is None else several


def hook_shards(
    model: torch.nn.Module, copies: Sequence[int], average: AverageShards
) -> list[tuple[str, DTensor]]:
    """Call ``average`` during backward with this rank's gradient shards of each module.

    Args:
        copies: The global ranks that hold the same shards as this one.

    Returns:
        The named shards of all hooked modules.

    Raises:
        UnsupportedError: The model is not sharded, or FSDP already reduces across ``copies``.
    """
    if not hasattr(FSDPModule, "set_all_reduce_hook"):
        raise UnsupportedError(
            f"hybrid sharding needs PyTorch 2.7 or newer, and this is {torch.__version__}; upgrade "
            "it, or use DistributedOptimizer(shard=...)"
        )
    groups = [group for group in shard_groups(model) if group.fsdp.fsdp_params]
    for group in groups:
        _check_copies(group, copies)
        group.module.set_all_reduce_hook(_Hook(group, average))
    return [
        (name, p) for group in groups for name, p in zip(group.names, group.shards, strict=True)
    ]


def describe_shards(model: torch.nn.Module) -> list[ParameterSpec]:
    """Describe this rank's shards of a model, for comparison with their replicas."""
    return [
        ParameterSpec(name, tuple(p.to_local().shape), f"{p.dtype}, {_place(p.device_mesh)}")
        for group in shard_groups(model)
        for name, p in zip(group.names, group.shards, strict=True)
    ]


def _place(mesh: DeviceMesh) -> str:
    """Describe which shard of a tensor this rank holds."""
    coordinates = mesh.get_coordinate() or ()
    return " x ".join(f"part {at} of {n}" for at, n in zip(coordinates, mesh.shape, strict=True))


def _check_copies(group: ShardGroup, copies: Sequence[int]) -> None:
    both = sorted(set(group.ranks) & set(copies))
    if len(both) > 1:
        done = "copied to" if group.is_replicated else "sharded over"
        raise UnsupportedError(
            f"the parameters of {group.names[0]!r} are {done} ranks {group.ranks}, so torch "
            f"reduces the gradients of ranks {both} already. Shard the model inside each node: "
            'fully_shard(model, mesh=hvd.node_mesh()["shard"])'
        )


class _Hook:
    """The hook that FSDP calls with the gradients that it has reduce-scattered within one mesh."""

    def __init__(self, group: ShardGroup, average: AverageShards):
        self._group = group
        self._average = average
        self._kept: torch.Tensor | None = None
        """The gradients accumulated while all-reduce was disabled."""

    def __call__(self, gradients: torch.Tensor) -> None:
        # FSDP allocates the gradients in its reduce-scatter stream, but calls this hook in another
        # one. If it then casts or accumulates them, it frees them without waiting for this stream.
        keep_alive(gradients)
        if not getattr(self._group.fsdp, "all_reduce_grads", True):
            self._kept = gradients + (0 if self._kept is None else self._kept)
            gradients.zero_()
            return
        if self._kept is not None:
            gradients += self._kept
            self._kept = None
        shards = self._group.trained()
        size = sum(shard.size for shard in shards)
        if gradients.numel() != size:
            unused = self._group.unused(reduced_fsdp_parameters())
            which = ", ".join(map(repr, unused[:4])) + (", ..." if len(unused) > 4 else "")
            if len(unused) == len(shards):
                which = f"some of {which}"
            raise UnsupportedError(
                f"this step has left parameters without a gradient: {which}. Call "
                "model.set_reduce_scatter_unused_params(True), which gives them zeros, or freeze "
                "them with p.requires_grad_(False)"
            )
        dtype = described("", gradients).dtype
        self._average([shard._replace(dtype=dtype) for shard in shards], gradients)
