"""A faulty node is replaced, whereas a fault of the whole job ends it at once."""

from pathlib import Path

import pytest
from failing_training import add_nvidia_smi
from slurm_cluster import Cluster

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

HELLO = "from mpi4py import MPI\nprint('trained on', MPI.Get_processor_name(), flush=True)\n"


@pytest.mark.slow
def test_a_slow_network_ends_the_job_and_excludes_no_node(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "hello.py").write_text(HELLO)
    options = ("--nodes=2", "--set=allreduce_bandwidth=100000", "--run-dir=run", "--wait")
    done = cluster.hpc_dl(tmp_path, "submit", "hello.py", *options)
    log = (tmp_path / "run" / "job.log").read_text()
    assert done.returncode != 0
    assert "hpc-dl: the preflight check failed: the all-reduce reaches" in log, log
    assert (log.count("started on"), log.count("trained on")) == (1, 0)
    excluded = tmp_path / "run" / "slurm" / "excluded"
    assert not excluded.exists() or not excluded.read_text()


@pytest.mark.promise("node checks")
def test_a_node_with_a_failed_gpu_is_replaced(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "hello.py").write_text(HELLO)
    add_nvidia_smi(tmp_path, "h2")
    options = ("--nodes=2", "--gpus-per-node=1", f"--set=environment.PATH={tmp_path}:$PATH")
    done = cluster.hpc_dl(tmp_path, "submit", "hello.py", *options, "--run-dir=run", "--wait")
    log = (tmp_path / "run" / "job.log").read_text()
    assert done.returncode == 0, log
    assert "h2 is unhealthy: NVIDIA H200 GPU-1 has the recovery action 'Reset'" in log
    assert (log.count("trained on"), log.count("trained on h2")) == (2, 0), log


@pytest.mark.slow
def test_a_node_that_cannot_import_the_backend_is_replaced(
    cluster: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "hello.py").write_text(HELLO)
    (tmp_path / "sitecustomize.py").write_text(
        "import os, sys\nif os.uname().nodename == 'h2': sys.modules['torch.distributed'] = None\n"
    )
    options = ("--set=preflight_comm=torch", f"--set=environment.PYTHONPATH={tmp_path}:$PYTHONPATH")
    done = cluster.hpc_dl(
        tmp_path, "submit", "hello.py", "--nodes=2", *options, "--run-dir=run", "--wait"
    )
    log = (tmp_path / "run" / "job.log").read_text()
    assert done.returncode == 0, log
    assert "h2 is unhealthy: cannot import the training's backend" in log
    assert (log.count("trained on"), log.count("trained on h2")) == (2, 0), log
