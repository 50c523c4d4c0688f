"""``hpc-dl launch --allocation`` starts ranks with srun, from a login node or a batch script."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from harness.components import missing
from slurm_cluster import Cluster

from hpc_dl.runs.run_files import RESTARTS

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

LAUNCH = (sys.executable, "-m", "hpc_dl.cli", "launch", "--allocation")

POSITION = """
import os, socket
names = ("WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "MASTER_ADDR")
print(socket.gethostname(), *(os.environ[name] for name in names), "x" * 2000)
"""
SUM = """
import numpy as np
from hpc_dl.comm import make

comm, choice = make()
print(choice.spec, comm.cross_size, comm.allreduce(np.ones(1))[0])
comm.close()
"""


def in_salloc(
    cluster: Cluster, folder: Path, request: str, text: str, *options: str
) -> "subprocess.CompletedProcess[str]":
    (folder / "train.py").write_text(text)
    salloc = ["salloc", "--nodelist=h1,h2", "--nodes=2", *request.split()]
    return cluster.run([*salloc, *LAUNCH, *options, "train.py"], folder=folder)


@pytest.mark.parametrize(
    ("asked", "options"),
    [
        ("--gres=gpu:2", ()),
        pytest.param("--ntasks-per-node=2 --gres=gpu:4", (), marks=pytest.mark.slow),
        pytest.param(
            "--ntasks-per-node=1 --gpus-per-task=2",
            ("--nproc_per_node=gpu",),
            marks=pytest.mark.slow,
        ),
    ],
)
def test_ranks_fill_the_allocation(
    cluster: Cluster, tmp_path: Path, asked: str, options: tuple[str, ...]
) -> None:
    done = in_salloc(cluster, tmp_path, asked, POSITION, *options)
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == [
        f"[{rank}] h{rank // 2 + 1} 4 {rank % 2} 2 {rank // 2} h1 {'x' * 2000}" for rank in range(4)
    ]


@pytest.mark.parametrize(
    ("plugin", "spec"), [("pmix", "mpi"), pytest.param("none", "torch", marks=pytest.mark.slow)]
)
def test_ranks_connect_in_a_batch_script(
    cluster: Cluster, tmp_path: Path, plugin: str, spec: str
) -> None:
    (tmp_path / "sum.py").write_text(SUM)
    line = shlex.join([*LAUNCH, f"--launcher-arg=--mpi={plugin}", "sum.py"])
    sbatch = ["sbatch", "--wait", "--nodes=2", "--output=out", "--error=err", "--wrap", line]
    assert cluster.run(sbatch, folder=tmp_path).returncode == 0, (tmp_path / "err").read_text()
    lines = (tmp_path / "out").read_text().splitlines()
    assert sorted(lines) == [f"[{rank}] {spec} 2 2.0" for rank in range(2)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("action", "code", "cause"),
    [("os.kill(os.getpid(), 9)", 137, "SIGKILL"), ("raise KeyError('y' * 2000)", 1, "KeyError")],
)
def test_the_failed_rank_is_named(
    cluster: Cluster, tmp_path: Path, action: str, code: int, cause: str
) -> None:
    text = f"import os, time\nif os.environ['RANK'] == '1': {action}\ntime.sleep(1000)"
    done = in_salloc(cluster, tmp_path, "", text)
    assert done.returncode == code, done.stderr
    (message,) = (line for line in done.stderr.splitlines() if "launch: rank 1 failed" in line)
    assert cause in message
    assert done.stderr.count("Traceback") == (code == 1)


@pytest.mark.slow
def test_nodes_are_checked_with_srun_after_a_device_error(cluster: Cluster, tmp_path: Path) -> None:
    text = """
import os, time
if "HPC_DL_STARTED_BEFORE" not in os.environ:
    if os.environ["RANK"] == "1":
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
    time.sleep(1000)
print("step", os.environ["SLURM_STEP_ID"])
"""
    done = in_salloc(cluster, tmp_path, "", text)
    assert done.returncode == 0, done.stderr
    # Steps 1 and 2 have checked the two nodes.
    assert sorted(done.stdout.splitlines()) == ["[0] step 3", "[1] step 3"]


@pytest.mark.slow
def test_a_device_error_is_blamed_on_the_node_that_srun_has_chosen(
    cluster: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text("""
import os, pathlib, time
if "HPC_DL_STARTED_BEFORE" not in os.environ:
    if os.environ["RANK"] == "3":
        pathlib.Path("node").write_text(os.environ["SLURMD_NODENAME"])
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
    time.sleep(1000)
""")
    salloc = ["salloc", "--partition=renamed", "--nodes=2", "--ntasks-per-node=2"]
    done = cluster.run([*salloc, *LAUNCH, "--run-dir=run", "train.py"], folder=tmp_path)
    assert done.returncode == 0, done.stderr
    restart = json.loads((tmp_path / "run" / RESTARTS).read_text())
    assert restart["node"] == (tmp_path / "node").read_text()


def test_the_task_map_of_pals_is_read(cluster: Cluster) -> None:
    """Slurm's plugin for Cray systems writes the same file as their mpiexec."""
    if "cray_shasta" not in (listed := cluster.run(["srun", "--mpi=list"])).stdout + listed.stderr:
        missing("this Slurm has no cray_shasta plugin; put one that has it first on PATH")
    read = (
        "import os; from hpc_dl.cluster.task_map import _read_apinfo; "
        "print(*_read_apinfo(os.environ['PALS_APINFO']))"
    )
    step = ["--nodelist=h1,h2", "--ntasks=3", "--distribution=cyclic", "--mpi=cray_shasta"]
    done = cluster.run(["srun", *step, sys.executable, "-c", read])
    assert done.stdout.splitlines() == ["['h1', 'h2'] [0, 1, 0]"] * 3, done.stderr
