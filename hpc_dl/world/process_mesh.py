"""The process mesh: each rank's place in pipeline, tensor, sharded and data parallelism."""

import logging
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_dl.cluster.launcher_env import find_place
from hpc_dl.errors import UnsupportedError
from hpc_dl.training.dynamo import inlined
from hpc_dl.world.calls import CallSignature
from hpc_dl.world.collectives import allgather_object
from hpc_dl.world.layout import Layout, check_layout
from hpc_dl.world.process_sets import ProcessSet, add_partition, global_process_set
from hpc_dl.world.state import current

log = logging.getLogger("hpc_dl")


class _Fields(NamedTuple):
    data: ProcessSet
    """The ranks that hold the same stage and tensor-parallel slice, and average its gradients."""
    pipeline: ProcessSet
    """The ranks of this pipeline, in stage order."""
    data_rank: int
    """Index of this rank's share of the data. Pass it to the sampler as the rank."""
    data_size: int
    """Number of shares of the data: ``shard_size * replica_size``."""
    pipeline_rank: int
    """Index of this rank within its pipeline."""
    pipeline_size: int
    """Number of ranks in a pipeline."""


class Mesh(_Fields):
    """This rank's position in a mesh of pipeline, tensor, sharded and data parallelism.

    Ranks with the same ``data_rank`` must get the same batches. A mesh unpacks as ``data``,
    ``pipeline``, ``data_rank``, ``data_size``, ``pipeline_rank`` and ``pipeline_size``.
    """

    ranks: NDArray[np.int64]
    """The global ranks, indexed by replica, pipeline rank, shard rank and tensor rank."""
    tensor: ProcessSet | None = None
    """The ranks that compute each layer together; None without tensor parallelism."""
    tensor_rank: int = 0
    """Index of this rank within its tensor-parallel group."""
    tensor_size: int = 1
    """Number of ranks in a tensor-parallel group."""
    shard_size: int = 1
    """Number of ranks across which FSDP shards each parameter."""
    _all: ProcessSet = global_process_set
    """All ranks of the mesh, which are those of one replica in the mesh of a strategy's worker."""

    @property
    @inlined
    def shard_rank(self) -> int:
        """Index of this rank's FSDP shard."""
        return self.data_rank % self.shard_size

    @property
    @inlined
    def replica_rank(self) -> int:
        """Index of this rank's model replica."""
        return self.data_rank // self.shard_size

    @property
    @inlined
    def replica_size(self) -> int:
        """Number of model replicas."""
        return self.data_size // self.shard_size

    @property
    def layout(self) -> Layout:
        """The degree of each kind of parallelism."""
        return Layout(self.pipeline_size, self.tensor_size, self.shard_size, self.replica_size)


def mesh(pipeline: int = 1, tensor: int = 1, shard: int = 1) -> Mesh:
    """Arrange the ranks into model replicas. Collective: every rank must call it.

    A replica has ``pipeline * tensor * shard`` ranks, and the remaining ranks are further replicas.
    The more often ranks communicate, the closer they are placed: first tensor-parallel groups are
    kept within a node, then FSDP groups, then pipelines.

    Args:
        pipeline: Number of ranks per pipeline.
        tensor: Number of ranks that compute each layer together.
        shard: Number of ranks across which FSDP shards each parameter, or -1 for all that remain.

    Raises:
        OptionError: The size of a replica does not divide the world size.
        UnsupportedError: The job is elastic; losing a rank would lose part of the model.
        MismatchError: The ranks requested different meshes. Raised on all ranks.
    """
    comm, group = current().comm, current().group
    group.agree(CallSignature("mesh", str(Layout(pipeline, tensor, shard))))
    layout = check_layout(comm.size, pipeline, tensor, shard)
    if layout.replicas < comm.size and group.is_elastic:
        raise UnsupportedError(
            f"mesh({layout}): each rank of a replica has weights that no other has, so "
            "an elastic job cannot go on without it. Start the job with a fixed number of ranks, "
            "and with --max-restarts to continue from the last checkpoint"
        )
    nodes = allgather_object(find_place().node)
    ranks = place(nodes, layout)
    replica, stage, shard_rank, tensor_rank = map(int, np.argwhere(ranks == comm.rank)[0])
    found = Mesh(
        add_partition(_groups(ranks, 0, 2)),
        add_partition(_groups(ranks, 1)),
        replica * layout.shard + shard_rank,
        layout.replicas * layout.shard,
        stage,
        pipeline,
    )
    found.ranks = ranks
    current().meshes.append(ranks)
    found.shard_size = layout.shard
    found.tensor_rank = tensor_rank
    found.tensor_size = tensor
    if tensor > 1:
        groups = _groups(ranks, 3)
        found.tensor = add_partition(groups)
        if comm.rank == 0 and any(nodes[own[0]] != nodes[r] for own in groups for r in own):
            log.warning(
                "mesh(%s): tensor-parallel groups span nodes, so every layer waits for the "
                "network; choose a divisor of the number of ranks per node",
                layout,
            )
    return found


def _groups(ranks: NDArray[np.int64], *axes: int) -> list[list[int]]:
    """Return the groups of ranks that differ only along some axes of the mesh."""
    moved = np.moveaxis(ranks, axes, range(-len(axes), 0))
    groups: list[list[int]] = moved.reshape(math.prod(moved.shape[: -len(axes)]), -1).tolist()
    return groups


def place(nodes: Sequence[str], layout: Layout) -> NDArray[np.int64]:
    """Return the ranks of a mesh, indexed by replica, pipeline rank, shard rank and tensor rank.

    Args:
        nodes: The node of each rank.

    >>> place(["a", "b", "a", "b"], Layout(tensor=2, shard=2)).tolist()
    [[[[0, 2], [1, 3]]]]
    """
    ranks: Any = np.arange(len(nodes))
    for length in (layout.tensor, layout.shard, layout.pipeline):
        firsts = ranks.reshape(len(ranks), -1)[:, 0]
        ranks = ranks[np.array(arrange([nodes[rank] for rank in firsts], length))]
    # Process groups number their members in ascending order. Sorting one axis keeps others sorted.
    return np.asarray(np.sort(np.sort(np.sort(ranks, axis=3), axis=2), axis=1))


def arrange(nodes: Sequence[str], length: int) -> list[list[int]]:
    """Form groups of equal size, each within a node where possible.

    Args:
        nodes: The node of each rank.
        length: Number of ranks per group.

    >>> arrange(["a", "a", "a", "b", "b", "b"], 2)
    [[0, 1], [2, 5], [3, 4]]
    """
    groups = []
    left = []
    ranks_of: dict[str, list[int]] = {}
    for rank, node in enumerate(nodes):
        ranks_of.setdefault(node, []).append(rank)
    for ranks in ranks_of.values():
        whole = len(ranks) // length * length
        groups += [ranks[i : i + length] for i in range(0, whole, length)]
        left += ranks[whole:]
    groups += [left[i : i + length] for i in range(0, len(left), length)]
    return sorted(sorted(ranks) for ranks in groups)
