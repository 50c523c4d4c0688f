"""Agree on per-parameter facts when buckets are planned, without a table of all ranks."""

import numpy as np

from hpc_dl.comm import Communicator
from hpc_dl.comm.protocol import Array


def from_rank_0(comm: Communicator, row: Array) -> Array:
    """Return this rank's argument to ``max_over_ranks`` that selects rank 0's non-negative row."""
    return row if comm.rank == 0 else np.zeros_like(row)
