"""What libraries that communicate by themselves see after ``hvd.init()``."""

import pytest
from launches import Launch

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

SCRIPT = """
import warnings, torch, torchmetrics, hpc_dl.torch as hvd
from hpc_dl.observe.provenance import versions

def error(**options):
    metric = torchmetrics.MeanMetric(**options)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        metric(float(RANK))  # A batch's value is local under DDP too.
        assert not caught
        return float(metric.compute()), [str(each.message) for each in caught]

hvd.init("mpi")
value, (warning,) = error()
assert value == RANK and "MeanMetric" in warning and "process_group=True" in warning
assert error(sync_on_compute=False) == (RANK, [])
hvd.init(process_group=True)
assert error() == (0.5, [])

# ASE reads files on rank 0 alone if it finds the package.
assert "mpi4py" not in sys.modules and "mpi4py" in versions()
import mpi4py.MPI
from mpi4py import MPI
assert mpi4py.MPI is MPI and MPI.COMM_WORLD.allreduce(1) == 2 and "mpi4py" in sys.modules
"""


def test_mpi_stays_unseen_and_metrics_cover_all_ranks_or_warn(launch: Launch) -> None:
    done = launch(SCRIPT)
    assert done.code == 0, done.err
