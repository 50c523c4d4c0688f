"""Ranks that call different collectives end with an error that names both, instead of a hang."""

import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

SCRIPT = """
import torch
import hpc_dl.torch as hvd

hvd.init("mpi")
weight = torch.nn.Parameter(torch.ones(4))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=0.1))
for step in range(3):
    optimizer.zero_grad()
    loss = weight.sum()
    if step < 2 or hvd.rank() == 0:
        loss.backward()
    hvd.allreduce(loss.detach(), name="loss")
    optimizer.step()
"""


@pytest.mark.promise("No silent mismatch.")
def test_a_rank_without_backward_before_another_collective(launch):
    outcome = launch(SCRIPT)
    assert outcome.code != 0
    assert "called different things" in outcome.err
    assert "'loss'" in outcome.err


LEAVES = """
import mpi4py
mpi4py.rc.initialize = {early}  # else MPI is ended by hpc_dl, which has started it

import numpy as np
from hpc_dl.comm import Op
from hpc_dl.world import ProcessSet, add_process_set, global_process_set, init_framework, rank
from hpc_dl.world.collectives import allreduce_now

init_framework({comm!r})
from mpi4py import MPI

ranks = global_process_set if {early} else add_process_set(ProcessSet(MPI.COMM_WORLD))
for step in range(3 if rank() else 4):
    allreduce_now(np.ones(5), Op.SUM, 1.0, "gradients", ranks)
"""


@pytest.mark.parametrize(
    ("comm", "early"),
    [("mpi", True), pytest.param("mpi:node_size=1", False, marks=pytest.mark.slow)],
    ids=["one node", "several, in a process set"],
)
@pytest.mark.promise("So does a rank that exits while others wait for it")
def test_a_rank_that_ends_while_another_waits(launch, comm, early):
    outcome = launch(LEAVES.format(comm=comm, early=early))
    assert outcome.code == 1
    assert "rank 1 ended the program or called shutdown(), while rank 0 waits" in outcome.err
    assert "allreduce 'gradients'" in outcome.err
    assert "steps_per_epoch" in outcome.err


ENDS_MPI = """
import numpy as np
from hpc_dl.world import current, init_framework

init_framework("mpi:node_size=1")
current().comm.allreduce(np.ones(5))
from mpi4py import MPI

MPI.Finalize()
"""


@pytest.mark.slow
def test_a_script_may_end_mpi_by_itself(launch):
    outcome = launch(ENDS_MPI)
    assert outcome.code == 0, outcome.err
