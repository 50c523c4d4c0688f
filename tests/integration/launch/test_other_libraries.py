"""What libraries that communicate by themselves see after ``hvd.init()``."""

import pytest
from launches import Launch

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

SCRIPT = """
import torch, torchmetrics, hpc_dl.torch as hvd
from hpc_dl.runs.provenance import versions

def mean(**options):
    metric = torchmetrics.MeanMetric(**options)
    assert metric(float(RANK)) == RANK  # A batch's value is local under DDP too.
    return float(metric.compute())

hvd.init("mpi")
assert mean() == 0.5 and mean(sync_on_compute=False) == RANK
assert not torch.distributed.is_initialized()
hvd.init(process_group=True)
assert mean() == 0.5
assert mean(process_group=torch.distributed.new_subgroups(1)[0]) == RANK

# ASE reads files on rank 0 alone if it finds the package.
assert "mpi4py" not in sys.modules and "mpi4py" in versions()
import mpi4py.MPI
from mpi4py import MPI
assert mpi4py.MPI is MPI and MPI.COMM_WORLD.allreduce(1) == 2 and "mpi4py" in sys.modules

print("passed", flush=True)
if RANK == 0:
    mean()
"""


@pytest.mark.slow
def test_mpi_stays_unseen_and_metrics_cover_all_ranks_or_end_the_job(launch: Launch) -> None:
    done = launch(SCRIPT)
    assert done.out.count("passed") == 2, done.err
    assert done.code != 0
    assert "'MeanMetric'" in done.err, done.err
    assert "sync_on_compute=False" in done.err
