"""Create torch's ``DeviceMesh``, and shard a model on it with FSDP2."""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from hpc_dl.errors import HpcDlError, MissingComponentError, UnsupportedError
from hpc_dl.torch.backend.default_group import make_default_group
from hpc_dl.torch.patches import live_optimizers
from hpc_dl.world import Mesh, current, is_initialized

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

#: The names of the dimensions of a ``DeviceMesh``.
PIPELINE = "pipeline"
REPLICATE = "replicate"
SHARD = "shard"
TENSOR = "tp"
#: Containers, which have no ``forward`` or only call their members.
_CONTAINERS = (torch.nn.ModuleList, torch.nn.ModuleDict, torch.nn.Sequential)


def start_process_group(device_type: str) -> None:
    """Create the default process group unless it exists, and check that it matches the job."""
    if not dist.is_available():
        raise MissingComponentError(
            "sharded models need torch.distributed, but this PyTorch was built without it; run "
            "`pip install torch`"
        )
    world = current().comm if is_initialized() else None
    if world is not None and current().group.is_elastic:
        raise UnsupportedError(
            "ranks of an elastic job may be lost, and FSDP's shards with them; start the job "
            "with a fixed number of ranks, and let a Checkpointer resume it"
        )
    make_default_group(device_type)
    here = dist.get_rank(), dist.get_world_size()
    if world is not None and (world.rank, world.size) != here:
        raise UnsupportedError(
            f"this is rank {world.rank} of {world.size} for hvd.init(), and rank {here[0]} of "
            f"{here[1]} for torch.distributed; let both have the same ranks in the same order"
        )


def make_device_mesh(ranks: Any, device_type: str, names: Sequence[str]) -> "DeviceMesh":
    """Create a ``DeviceMesh`` with some of the dimensions of a mesh. Collective.

    Args:
        ranks: The ranks of the mesh, as in ``Mesh.ranks``.
        names: The dimensions to keep; the others must have size 1.
    """
    from torch.distributed.device_mesh import DeviceMesh

    grid = torch.as_tensor(ranks).transpose(0, 1)  # FSDP needs its two dimensions side by side.
    sizes = dict(zip((PIPELINE, REPLICATE, SHARD, TENSOR), grid.shape, strict=True))
    kept = {name: size for name, size in sizes.items() if name in names}
    return DeviceMesh(device_type, grid.reshape(*kept.values()), mesh_dim_names=tuple(kept))


def device_mesh_of(mesh: Mesh, device_type: str) -> "DeviceMesh":
    """Return the ``DeviceMesh`` of a mesh, whose process groups are created once. Collective.

    It has the dimension ``shard``, and those others that have several ranks.
    """
    start_process_group(device_type)
    made: dict[Any, DeviceMesh] = vars(mesh).setdefault("_device_meshes", {})
    key = device_type, dist.group.WORLD
    if key not in made:
        sizes = zip((REPLICATE, PIPELINE, SHARD, TENSOR), mesh.ranks.shape, strict=True)
        names = [name for name, size in sizes if size > 1 or name == SHARD]
        made[key] = make_device_mesh(mesh.ranks, device_type, names)
    return made[key]


def find_blocks(
    module: torch.nn.Module, opened: tuple[type, ...] = _CONTAINERS
) -> Iterator[torch.nn.Module]:
    """Yield the modules in the outermost containers that have parameters.

    Args:
        opened: The types of nested containers whose members are yielded in their place.
    """
    for child in module.children():
        inside = isinstance(module, _CONTAINERS) and not isinstance(child, opened)
        if not inside:
            yield from find_blocks(child, opened)
        elif any(True for _ in child.parameters()):
            yield child


def shard_units(units: Iterable[torch.nn.Module], mesh: "DeviceMesh", **options: Any) -> None:
    """Apply ``fully_shard`` to the modules that are gathered one at a time, innermost first."""
    from torch.distributed.fsdp import fully_shard  # slow to import

    for module in units:
        fully_shard(module, mesh=mesh, **options)


def guard_optimizers(replaced: Iterable[tuple[str, torch.Tensor]], function: str) -> None:
    """Make existing optimizers raise in ``step()`` while they hold parameters that are replaced.

    They would silently train nothing. The error is deferred, since they may never be used again.
    """
    names = {id(p): name for name, p in replaced}
    for optimizer in live_optimizers():
        groups = getattr(optimizer, "param_groups", ())
        stale = {p: names[id(p)] for group in groups for p in group["params"] if id(p) in names}
        if stale:
            optimizer.register_step_pre_hook(partial(_check_current, stale, function))


def _check_current(stale: dict[torch.Tensor, str], function: str, optimizer: Any, *_: Any) -> None:
    for p in (p for group in optimizer.param_groups for p in group["params"] if p in stale):
        raise HpcDlError(
            f"this optimizer was created before {function}(), which has replaced {stale[p]!r} "
            "and the other parameters by their shards, so it would train nothing. Create the "
            f"optimizer after {function}()"
        )
