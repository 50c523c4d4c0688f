"""Ranks that srun starts, without the launcher of this package, find each other."""

import json
import sys
from pathlib import Path

import pytest
from slurm_cluster import Cluster

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

SCRIPT = """
import numpy as np
from hpc_dl.comm import make

comm, choice = make()
total = comm.allreduce(np.full(3, comm.rank + 1.0))
print(f"{choice.spec}: {comm.rank} of {comm.size}, {comm.cross_size} nodes, {total.tolist()}")
comm.close()
"""
VARIABLES = """
import json, os
names = "RANK SLURMD_NODENAME NODE_RANK MASTER_ADDR JAX_COORDINATOR_ADDRESS TF_CONFIG"
print(json.dumps([os.environ[name] for name in names.split()]))
"""
#: An unchanged script, whose rank 0 hosts torch's store.
DDP = """
import os, torch, torch.distributed as dist

dist.init_process_group("gloo")
dist.all_reduce(total := torch.ones(1))
if dist.get_rank() == 0:
    print(f"rank 0 on {os.environ['SLURMD_NODENAME']} has counted {total.item():g}")
dist.destroy_process_group()
"""
#: A failure should not take the ten minutes of the default.
IMPATIENT = {"HPC_DL_START_TIMEOUT": "120"}


def srun_on(*nodes: str) -> list[str]:
    """Return an srun that puts the ranks on these nodes. Before 26.11, it lists them by name."""
    layout = ["--distribution=arbitrary", f"--nodelist={','.join(nodes)}"]
    return ["srun", f"--ntasks={len(nodes)}", *layout]


def test_srun_without_mpi(cluster: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "sum.py"
    script.write_text(SCRIPT)
    command = [*srun_on("h2", "h1"), "--mpi=none", sys.executable, str(script)]
    done = cluster.run(command, **IMPATIENT)
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == [
        f"torch: {rank} of 2, 2 nodes, [3.0, 3.0, 3.0]" for rank in range(2)
    ]


@pytest.mark.parametrize("plugin", ["none", "pmix", pytest.param("pmi2", marks=pytest.mark.slow)])
def test_frameworks_get_the_node_of_rank_0(cluster: Cluster, tmp_path: Path, plugin: str) -> None:
    (tmp_path / "show.py").write_text(VARIABLES)
    nodes = ("h3", "h1", "h2", "h1")
    worker = [sys.executable, "-m", "hpc_dl.launch.worker", "show.py"]
    done = cluster.run([*srun_on(*nodes), f"--mpi={plugin}", *worker], folder=tmp_path, **IMPATIENT)
    assert done.returncode == 0, done.stderr
    assert "hpc-dl" not in done.stderr
    rows = sorted(map(json.loads, done.stdout.splitlines()))
    assert tuple(row[1] for row in rows) == nodes
    for rank, node, node_rank, address, coordinator, text in rows:
        assert address == coordinator.partition(":")[0] == "h3"
        config = json.loads(text)
        index = config["task"]["index"]
        assert config["cluster"]["worker"][index].startswith(f"{node}:")
        assert (rank == "0") == (node_rank == "0") == (index == 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "plugin"),
    [("supervise", "none"), ("submit", "pmix"), ("submit with an interface", "none")],
)
def test_ddp_connects_in_the_order_of_the_topology(
    cluster: Cluster, tmp_path: Path, start: str, plugin: str
) -> None:
    (tmp_path / "train.py").write_text(DDP)
    nodes = cluster.renamed[:2]
    # A batch job with only one task on each node would number them by name.
    job = ["--partition=renamed", "--nodes=2", f"--nodelist={','.join(nodes)}"]
    if start == "supervise":
        srun = f"srun --mpi={plugin} {sys.executable} train.py"
        line = f"exec {sys.executable} -m hpc_dl.cli supervise {srun}"
        job += ["--ntasks-per-node=2", "--output=job.log"]
        done = cluster.run(["sbatch", "--wait", *job, "--wrap", line], folder=tmp_path)
        log = tmp_path / "job.log"
    else:
        job += ["--tasks-per-node=2", f"--set=mpi={plugin}"]
        if start != "submit":
            job.append("--set=interface=eth0")
        done = cluster.hpc_dl(tmp_path, "submit", "train.py", "--run-dir=run", "--wait", *job)
        log = tmp_path / "run" / "job.log"
    assert done.returncode == 0, done.stderr + log.read_text()
    first = nodes[1] if cluster.version >= (26, 5) else nodes[0]
    assert f"rank 0 on {first} has counted 4" in log.read_text()
    assert "MASTER_ADDR" not in log.read_text()


@pytest.mark.slow
def test_the_torch_communicator_needs_no_mpi_under_pmi2(cluster: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "sum.py"
    script.write_text(SCRIPT.replace("make()", "make('torch')"))
    done = cluster.run(
        ["srun", "--nodes=2", "--ntasks=2", "--mpi=pmi2", sys.executable, str(script)]
    )
    assert done.stdout.count("of 2, 2 nodes, [3.0, 3.0, 3.0]") == 2, done.stderr
