"""Parked calls cost a rank of a large job no Python for each other rank."""

import numpy as np
import pytest

from hpc_dl.comm import SerialCommunicator
from hpc_dl.world import CallSignature, Group
from hpc_dl.world.by_name import ParkedCalls
from hpc_dl.world.calls import ROW, Role, hash_of
from scale.harness import SIZES, measured

pytestmark = pytest.mark.system

CALLS = [CallSignature("allreduce", f"layer {number}") for number in range(8)]


def lines_of_a_step(size):
    """Count the lines that rank 0 runs if each rank begins with another call."""
    comm = SerialCommunicator()
    comm.size = size
    table = ParkedCalls(Group(comm))
    hashes = np.array([hash_of(call) for call in CALLS], np.uint64)
    rows = np.zeros(size, ROW)
    rows["role"] = Role.OFFERS
    made = []

    def step():
        for number, call in enumerate(CALLS):
            rows["hash"] = hashes[(np.arange(size) + number) % len(CALLS)]
            table.park(call, lambda call=call: made.append(call), None)
            table.settle(rows, call)

    with measured(lines=True) as used:
        comm.run(step)
    assert sorted(made) == CALLS
    return used.lines


def test_parked_calls_take_the_same_lines_at_any_size():
    assert lines_of_a_step(len(CALLS)) >= lines_of_a_step(SIZES[-1]) > 0
