"""Random programs of named collectives, which each rank makes in an order of its own."""

import random
import time

import numpy as np
import pytest

from hpc_dl import world
from hpc_dl.comm import Op
from hpc_dl.errors import MismatchError
from hpc_dl.world import collectives, global_process_set

FAULTS = ("shape", "name", "missing")
#: Stands for a blocking call in a rank's list of calls.
FENCE = -1


def start(kind, x, name):
    """Start a collective on an array or a device tensor."""
    if kind == "allreduce":
        return collectives.allreduce_start(x, Op.SUM, 1.0, name, global_process_set)
    if kind == "allgather":
        return collectives.allgather_start(x, name, global_process_set)
    return collectives.broadcast_start(x, 0, name, global_process_set)


def count_callers(name=None):
    """Make a blocking all-reduce, and return the number of ranks that have made it."""
    count = np.ones(1)
    collectives.allreduce_now(count, Op.SUM, 1.0, name, global_process_set)
    return int(count[0])


def check_program(seed, to_device=lambda array: array):
    """Run one program on all ranks. A third of them have a fault, which all ranks must report."""
    common = random.Random(seed)
    fault = common.choice([None] * 6 + list(FAULTS))
    if fault is None:
        _run(common, seed, None, to_device)
    else:
        with pytest.raises(MismatchError, match="'tensor 0"):
            _run(common, seed, fault, to_device)


def _run(common, seed, fault, to_device):
    rank = world.rank()
    size = world.size()
    own = random.Random(f"{seed} {rank}")
    joins = fault is None and common.random() < 0.3
    choices = ["allreduce", "allgather"] if joins else ["allreduce", "allgather", "broadcast"]
    kinds = common.choices(choices, k=common.randint(1, 8))
    on_device = [common.random() < 0.7 for _ in kinds]
    fences = [common.choice([None, f"fence {number}"]) for number in range(common.randrange(3))]
    odd_rank = common.randrange(size)
    # A rank that leaves early makes only some of the calls, and joins before it waits for them.
    early = common.sample(range(size), common.randrange(size)) if joins else []
    callers = [[r for r in range(size) if r not in early or common.random() < 0.3] for _ in kinds]

    calls = [number for number in range(len(kinds)) if rank in callers[number]]
    if rank not in early:
        calls += [FENCE] * len(fences)
    own.shuffle(calls)
    handles = {}
    for number in calls:
        if number == FENCE:
            assert count_callers(fences.pop()) == size - len(early), seed
            continue
        own_fault = fault if number == 0 and rank == odd_rank else None
        if own_fault == "missing":
            continue
        x = np.full((1, 4 if own_fault == "shape" else 3), 100 * number + rank, np.float32)
        name = f"tensor {number}" + (" misspelled" if own_fault == "name" else "")
        handles[number] = start(kinds[number], to_device(x) if on_device[number] else x, name)

    if rank in early:
        world.current().group.join()
    for number in own.sample(list(handles), len(handles)):
        if fault is None and own.random() < 0.2:
            while not handles[number].done():
                time.sleep(0.0005)
        values = [100 * number + r for r in callers[number]]
        expected = {"allreduce": [sum(values)], "allgather": values, "broadcast": values[:1]}
        assert handles[number].wait()[:, 0].tolist() == expected[kinds[number]], seed
    if joins and rank not in early:
        world.current().group.join()
    assert count_callers("end") == size, seed
