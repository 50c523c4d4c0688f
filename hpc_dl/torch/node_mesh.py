"""Arrange the ranks of a job by their nodes, in a ``DeviceMesh`` of torch.

Parameters that are sharded along its dimension ``shard`` cross only the links inside a node.
"""

from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.torch.store import gather, job_of
from hpc_dl.core.arrays.gpus import gpu_type
from hpc_dl.core.launcher_env import find_place
from hpc_dl.errors import MissingComponentError, OptionError, UnsupportedError
from hpc_dl.torch.backend.default_group import make_default_group
from hpc_dl.world import current, is_initialized

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

#: Dimensions of the mesh: equal local ranks of all nodes, which have copies of the same shards;
#: ranks of a node that shard parameters; and those that compute one layer together.
REPLICATE, SHARD, TENSOR = "replicate", "shard", "tp"


def node_mesh(
    tp: int | None = None, *, node_size: int = 0, device_type: str | None = None
) -> "DeviceMesh":
    """Create a ``DeviceMesh`` with one row per node.

    Collective: every rank must call it. It works after ``hvd.init()`` or ``init_process_group()``,
    and creates the default process group if there is none.

    Args:
        tp: the tensor-parallel degree within a node. With None the mesh has no ``tp`` dimension.
        node_size: treat this many consecutive ranks as a node, such as GPUs that share a fast link.
            With 0 the physical nodes are used.
        device_type: the device type of the model; by default the accelerator, if there is one.

    Returns:
        A mesh with the dimensions ``replicate`` (across nodes) and ``shard`` (within a node). With
        ``tp``, the ranks of a node are split between ``shard`` and a third dimension, ``tp``.

    Raises:
        OptionError: the nodes have different numbers of ranks, or ``tp`` does not divide it.
        UnsupportedError: the job is elastic, or its ranks differ from the default process group's.

    >>> mesh = node_mesh(device_type="cpu")
    >>> mesh.mesh_dim_names, mesh.shape
    (('replicate', 'shard'), (1, 1))
    >>> torch.distributed.destroy_process_group()
    """
    device_type = device_type or gpu_type() or "cpu"
    _start_process_group(device_type)
    from torch.distributed.device_mesh import DeviceMesh

    rows = _ranks_by_node(node_size)
    size = len(rows[0])
    if tp is not None and (tp < 1 or size % tp):
        raise OptionError(
            f"node_mesh(tp={tp}): each node has {size} rank(s); give a number that divides it"
        )
    ranks, names = torch.tensor(rows), [REPLICATE, SHARD]
    if tp is not None:
        ranks, names = ranks.view(len(rows), size // tp, tp), [*names, TENSOR]
    return DeviceMesh(device_type, ranks, mesh_dim_names=tuple(names))


def _start_process_group(device_type: str) -> None:
    """Make the process group of all ranks, unless the script has, and check that it fits."""
    if not dist.is_available():
        raise MissingComponentError(
            "sharded models need a torch with torch.distributed, which this one was built without; "
            "`pip install torch`"
        )
    world = current().comm if is_initialized() else None
    if isinstance(world, ElasticCommunicator):
        raise UnsupportedError(
            "ranks of an elastic job may be lost, and with them the shards of a model that torch "
            "divides; start the job with a fixed number of ranks, and let a Checkpointer resume it"
        )
    make_default_group(device_type)
    here = dist.get_rank(), dist.get_world_size()
    if world is not None and (world.rank, world.size) != here:
        raise UnsupportedError(
            f"this is rank {world.rank} of {world.size} for hvd.init(), and rank {here[0]} of "
            f"{here[1]} for torch.distributed; let both have the same ranks in the same order"
        )


def _ranks_by_node(node_size: int) -> list[list[int]]:
    """Return the ranks of each node, in the order of their local ranks."""
    size = dist.get_world_size()
    if node_size:
        if node_size < 0 or size % node_size:
            raise OptionError(
                f"node_mesh(node_size={node_size}): the job has {size} rank(s); give a number that "
                "divides it, or 0 for real nodes"
            )
        return [list(range(first, first + node_size)) for first in range(0, size, node_size)]
    nodes = _nodes()
    rows = {node: [r for r, other in enumerate(nodes) if other == node] for node in nodes}
    first = rows[nodes[0]]
    for row in rows.values():
        if len(row) != len(first):
            raise OptionError(
                f"the node of rank 0 has {len(first)} rank(s), and that of rank {row[0]} has "
                f"{len(row)}; a model that is sharded inside each node needs as many on each: ask "
                "for the same number per node, or pass node_size= to treat fewer ranks as a node"
            )
    return list(rows.values())


def _nodes() -> list[str]:
    """Return what tells the nodes apart, by rank; all ranks call this."""
    job = job_of(dist.group.WORLD)
    names = gather(job, "node", find_place().node)
    if is_initialized():
        comm = current().comm
        sizes = gather(job, "size", str(comm.local_size))
        if sizes != [str(names.count(name)) for name in names]:  # as HPC_DL_COMM=mpi:node_size=2
            return gather(job, "cross rank", str(comm.cross_rank))
    return names
