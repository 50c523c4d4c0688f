"""The real Horovod with an MPI library or a controller that does not suit it."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs("horovod", "mpirun")]


def allreduce(**variables):
    """Sum over Horovod on two ranks, and return the output."""
    launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "2", "--max-restarts=0"]
    command = [*launch, "-m", "hpc_dl.cli.allreduce_check", "horovod"]
    environ = os.environ | variables
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=200)
    return done.stdout + done.stderr


@pytest.mark.parametrize(("disabled", "used"), [("0", "mpi"), ("1", "horovod")])
def test_only_one_thread_calls_a_funneled_mpi(disabled, used):
    output = allreduce(OMPI_MPI_THREAD_LEVEL="1", HOROVOD_MPI_THREADS_DISABLE=disabled)
    assert f'"communicator": "{used}"' in output
    assert "segmentation fault" not in output
    assert ("HOROVOD_MPI_THREADS_DISABLE=1" in output) == (used == "mpi")


def test_gloo_under_mpirun_is_named():
    output = allreduce(
        HOROVOD_CONTROLLER="gloo", HOROVOD_CPU_OPERATIONS="gloo", HOROVOD_GLOO_IFACE="lo"
    )
    assert "Horovod runs on Gloo" in output
