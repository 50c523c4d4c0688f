"""How far the clocks of the ranks are apart, from what they exchange."""

import time
from typing import NamedTuple

import numpy as np

from hpc_dl.comm import Communicator
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.small_collectives import sum_over_ranks

#: Exchanges; the quickest of them count.
ROUNDS = 20


class ClockOffset(NamedTuple):
    """This rank's ``time.perf_counter()`` minus that of rank 0, and when that was measured."""

    seconds: float
    error: float
    """The offset differs from the true one by this at most."""
    time: float
    """By the clock of this rank."""


def measure_offset(comm: Communicator) -> ClockOffset:
    """Compare the clock of this rank with that of rank 0; all ranks call this alike.

    No rank has the result of an all-reduce before every rank has begun it. So if it begins at b on
    one rank and ends at e on another, then b <= e by one common clock, which limits the offset from
    both sides (Cristian, "Probabilistic clock synchronization", 1989).
    """
    begins, ends = np.empty((ROUNDS, 2)), np.empty(ROUNDS)
    for number in range(ROUNDS):
        begin = time.perf_counter()
        first = _from_first_rank(comm, np.array([begin]))
        ends[number] = time.perf_counter()
        begins[number] = begin, first[0]
    ends_of_first = _from_first_rank(comm, ends)
    most = float((ends - begins[:, 1]).min())
    least = float((begins[:, 0] - ends_of_first).max())
    if comm.rank == 0:
        least = most = 0.0
    return ClockOffset((least + most) / 2, (most - least) / 2, time.perf_counter())


def _from_first_rank(comm: Communicator, row: Array) -> Array:
    """Return the ``row`` of rank 0. Unlike a broadcast, this waits for every rank."""
    return sum_over_ranks(comm, np.zeros_like(row) if comm.rank else row)


def to_first_clock(time: float, start: ClockOffset, end: ClockOffset) -> float:
    """Return what the clock of rank 0 showed at a time of this rank's.

    Clocks also run at different speeds, so the offset is interpolated between two measurements.
    """
    passed = (time - start.time) / max(end.time - start.time, 1e-9)
    return time - start.seconds - passed * (end.seconds - start.seconds)
