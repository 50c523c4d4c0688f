"""A two-dimensional process mesh for pipeline and data parallelism."""

from collections.abc import Sequence
from typing import NamedTuple

from hpc_dl.core.launcher_env import find_place
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.world.calls import CallSignature
from hpc_dl.world.collectives import allgather_object
from hpc_dl.world.process_sets import ProcessSet, add_partition
from hpc_dl.world.state import current


class Mesh(NamedTuple):
    """This rank's position in a two-dimensional mesh of pipeline and data parallelism.

    Ranks with the same ``data_rank`` form one pipeline and together hold one model replica.
    """

    data: ProcessSet
    """The ranks that hold the same stage and average its gradients."""
    pipeline: ProcessSet
    """The ranks of this pipeline, in stage order."""
    data_rank: int
    """Index of this model replica. Pass it to the sampler as the rank."""
    data_size: int
    """Number of model replicas."""
    pipeline_rank: int
    """Index of this rank within its pipeline."""
    pipeline_size: int
    """Number of ranks in a pipeline."""


def mesh(pipeline: int = 1) -> Mesh:
    """Arrange the ranks into data-parallel pipelines. Collective: every rank must call it.

    Consecutive ranks of a node form a pipeline where possible, because stages exchange activations
    for every micro-batch, whereas replicas exchange gradients only once per step.

    Args:
        pipeline: Number of ranks per pipeline.

    Raises:
        OptionError: ``pipeline`` does not divide the world size.
        UnsupportedError: The job is elastic; losing a rank would lose part of the model.
        MismatchError: The ranks requested different meshes. Raised on all ranks.
    """
    comm, group = current().comm, current().group
    group.agree(CallSignature("mesh", f"pipeline={pipeline}"))
    if pipeline < 1 or comm.size % pipeline:
        divisors = [n for n in range(1, comm.size + 1) if comm.size % n == 0]
        raise OptionError(
            f"mesh(pipeline={pipeline}): {comm.size} ranks cannot be divided into pipelines of "
            f"{pipeline}; give a divisor of {comm.size} ({', '.join(map(str, divisors))}), or "
            "start another number of ranks"
        )
    if pipeline > 1 and group.is_elastic:
        raise UnsupportedError(
            f"mesh(pipeline={pipeline}): each rank of a pipeline has layers that no other has, so "
            "an elastic job cannot go on without it. Start the job with a fixed number of ranks, "
            "and with --max-restarts to continue from the last checkpoint"
        )
    pipelines = arrange(allgather_object(find_place().node), pipeline)
    data_rank = next(i for i, ranks in enumerate(pipelines) if comm.rank in ranks)
    stage = pipelines[data_rank].index(comm.rank)
    return Mesh(
        add_partition([list(ranks) for ranks in zip(*pipelines, strict=True)]),
        add_partition(pipelines),
        data_rank,
        len(pipelines),
        stage,
        pipeline,
    )


def arrange(nodes: Sequence[str], length: int) -> list[list[int]]:
    """Group ranks into pipelines, keeping each pipeline within a node where possible.

    Args:
        nodes: The node of each rank.
        length: Number of ranks per pipeline.

    >>> arrange(["a", "a", "a", "b", "b", "b"], 2)
    [[0, 1], [2, 5], [3, 4]]
    """
    pipelines, left = [], []
    ranks_of: dict[str, list[int]] = {}
    for rank, node in enumerate(nodes):
        ranks_of.setdefault(node, []).append(rank)
    for ranks in ranks_of.values():
        whole = len(ranks) // length * length
        pipelines += [ranks[i : i + length] for i in range(0, whole, length)]
        left += ranks[whole:]
    pipelines += [left[i : i + length] for i in range(0, len(left), length)]
    return sorted(sorted(ranks) for ranks in pipelines)
