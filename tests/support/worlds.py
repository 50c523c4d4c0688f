"""Several worlds of ranks in one launch, as the start of a rank is what a test costs.

A launch of three ranks holds a world of three, and then one of two beside one of one. A world is an
MPI communicator that stands where ``COMM_WORLD`` does, with the launcher's variables to match.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import pytest

from hpc_dl.launch.slurm.supervisor import free_port

#: Names the worlds that the ranks of a launch form one after the other, as ``3,2+1``.
WORLDS = "HPC_DL_TEST_WORLDS"

_SIZES = (
    *("HPC_DL_EXPECTED_SIZE", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", "PMI_SIZE"),
    *("WORLD_SIZE", "LOCAL_WORLD_SIZE"),
)
_RANKS = (
    *("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "PMI_RANK", "RANK", "LOCAL_RANK"),
)


def pack(sizes: Iterable[int]) -> list[str]:
    """Put worlds beside each other that a launch of the largest size has ranks for.

    >>> pack([1, 2, 3]), pack([4, 2, 2, 1]), pack([2])
    (['3', '2+1'], ['4', '2+2', '1'], ['2'])
    """
    together: list[list[int]] = []
    for size in sorted(sizes, reverse=True):
        free = (row for row in together if sum(row) + size <= together[0][0])
        row = next(free, None)
        if row is None:
            together.append([size])
        else:
            row.append(size)
    return ["+".join(map(str, row)) for row in together]


def color(world: str, rank: int) -> int:
    """Tell which of the worlds beside each other a rank is in; left over, it is one by itself.

    >>> [color("2+1", rank) for rank in range(4)]
    [0, 0, 1, 3]
    """
    first = 0
    for number, size in enumerate(map(int, world.split("+"))):
        first += size
        if rank < first:
            return number
    return rank


def only_in_the_whole(size: int, launched: int) -> None:
    """Skip a test that compares with Horovod, whose world has another size, in a part of it."""
    if WORLDS in os.environ and size != launched:
        pytest.skip("Horovod takes part in the world of the whole launch only")


@contextmanager
def formed(world: str) -> Iterator[None]:
    """Let this rank see its part of ``world`` as the whole job."""
    from mpi4py import MPI

    whole = MPI.COMM_WORLD
    part = whole.Split(color(world, whole.rank), whole.rank)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MPI, "COMM_WORLD", part)
        for names, value in ((_SIZES, part.size), (_RANKS, part.rank)):
            for name in set(names) & set(os.environ):
                patch.setenv(name, str(value))
        patch.setenv("MASTER_PORT", str(part.bcast(free_port())))
        patch.setenv("MASTER_ADDR", "127.0.0.1")
        yield
    part.Free()
