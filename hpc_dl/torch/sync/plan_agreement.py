"""Agree on per-parameter facts when buckets are planned, without a table of all ranks."""

import numpy as np

from hpc_dl.comm import Communicator, Op
from hpc_dl.comm.elastic.communicator import with_one_size
from hpc_dl.comm.protocol import Array
from hpc_dl.world.group import GATHERED_RANKS


def max_over_ranks(comm: Communicator, row: Array) -> Array:
    """Return the elementwise maximum of every rank's integers. Collective."""

    def maximum() -> Array:
        if comm.size > GATHERED_RANKS:
            return comm.allreduce(row.astype(np.int64), Op.MAX)
        largest: Array = comm.allgather_into_array(row).max(axis=0)
        return largest

    return with_one_size(comm, maximum)


def from_rank_0(comm: Communicator, row: Array) -> Array:
    """Return this rank's argument to ``max_over_ranks`` that selects rank 0's non-negative row."""
    return row if comm.rank == 0 else np.zeros_like(row)
