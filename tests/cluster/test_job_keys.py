"""Where a Slurm job's key comes from, and what two jobs on one port of two nodes do."""

import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import two_jobs
from slurm_cluster import TIMEOUT, Cluster
from two_jobs import result
from waiting import wait_until

from hpc_dl.launch.ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.needs("slurm")]

SHAPE = ("--nodes=2", "--ntasks-per-node=1", "--cpus-per-task=1")


@pytest.mark.parametrize(
    "way", ["submit", "supervise", "srun", "srun without a key", "srun torchrun"]
)
def test_a_second_job_on_the_same_port_is_refused(
    cluster: Cluster, tmp_path: Path, way: str
) -> None:
    shutil.copy(two_jobs.__file__, tmp_path)
    port = str(free_port())
    nodes = "--nodelist=" + ",".join(cluster.nodes[:2])
    key_file = "none" if way == "srun without a key" else str(tmp_path / "key")

    def run(name: str) -> int:
        script = ("two_jobs.py", name, port)
        srun = ("srun", "--mpi=none", "--kill-on-bad-exit=1")
        hpc_dl = (sys.executable, "-m", "hpc_dl.cli")
        if way == "submit":
            options = ["--nodes=2", "--tasks-per-node=1", f"--run-dir=run-{name}", "--wait"]
            settings = ["preflight=false", "mpi=none", "cpus_per_task=1"]
            options += [*(f"--set={one}" for one in settings), nodes, "--no-snapshot"]
            command = [*hpc_dl, "submit", *options, *script]
        elif way == "supervise":
            line = " ".join([*hpc_dl, "supervise", *srun, sys.executable, *script])
            (tmp_path / f"{name}.sbatch").write_text(f"#!/bin/bash\n{line}\n")
            command = ["sbatch", "--wait", "--time=10", *SHAPE, nodes, f"{name}.sbatch"]
        elif way == "srun torchrun":
            where = f"--master-addr={cluster.nodes[0]} --master-port={port}"
            agent = f"-m torch.distributed.run --nnodes=2 --node-rank=$SLURM_NODEID {where}"
            line = f"exec {sys.executable} {agent} two_jobs.py {name}"
            # The second job's first agent finds the port taken, which must not end the other one.
            command = [*srun[:2], *SHAPE, nodes, "sh", "-c", line]
        else:
            command = [*srun, *SHAPE, nodes, sys.executable, *script]
        done = cluster.run(command, folder=tmp_path, HPC_DL_SECRET_FILE=key_file)
        (tmp_path / f"{name}.err").write_text(done.stdout + done.stderr)
        return done.returncode

    with ThreadPoolExecutor(1) as beside:
        first = beside.submit(run, "first")
        try:
            wait_until(lambda: result(tmp_path, "first.1") or first.done(), TIMEOUT)
            assert result(tmp_path, "first.1").startswith("running"), result(tmp_path, "first.err")
            assert run("second") != 0
        finally:
            (tmp_path / "enough").touch()
        assert first.result() == 0, result(tmp_path, "first.err")
    assert result(tmp_path, "first.0") == result(tmp_path, "first.1")
    key = result(tmp_path, "first.0").removeprefix("finished with key ")
    refusal = result(tmp_path, "second.1")
    if way == "srun without a key":
        assert key == "none"
        assert f":{port} belongs to another job" in refusal
    else:
        assert len(key) == 64
        assert f":{port} belongs to a job with another key" in refusal
    assert "its own MASTER_PORT" in refusal


WORLD = """
import os
from hpc_dl import world

world.init_framework("torch")
assert world.allgather_object(world.rank()) == [0, 1]
try:
    from hpc_dl.cluster.signing import job_key
except ImportError:  # in release 0.5.0, which is the control
    job_key = bytes
open(f"key.{world.rank()}", "w").write(job_key().hex() or "none")
"""
#: Stands in for ssh, which passes no variable of the job on.
SSH = """#!/bin/sh
while [ "$1" != remote ]; do shift; done
shift
env -i PATH="$PATH" PYTHONPATH="$PYTHONPATH" HOME="$HOME" sh -c "$*"
"""
RANK = "WORLD_SIZE=2 MASTER_ADDR=127.0.0.1 MASTER_PORT=$PORT $PYTHON world.py"
MPIRUN = (
    "mpirun --allow-run-as-root --prtemca plm ssh --prtemca ras ^slurm --bind-to none -x "
    "MASTER_ADDR=127.0.0.1 -x MASTER_PORT=$PORT --prtemca plm_ssh_agent $PWD/ssh "
    "--prtemca plm_ssh_no_tree_spawn 1 --host localhost,remote -n 2 $PYTHON world.py"
)


@pytest.mark.parametrize(
    "line",
    [f'./ssh remote "RANK=1 {RANK}" & RANK=0 {RANK} && wait $!', MPIRUN],
    ids=["by hand", "mpirun"],
)
def test_a_supervised_script_starts_some_ranks_over_ssh(
    cluster: Cluster, tmp_path: Path, line: str
) -> None:
    (tmp_path / "world.py").write_text(WORLD)
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    (tmp_path / "ranks.sh").write_text(line)
    supervise = f"{sys.executable} -m hpc_dl.cli supervise bash ranks.sh"
    (tmp_path / "job.sbatch").write_text(f"#!/bin/bash\n{supervise}\n")
    done = cluster.run(
        ["sbatch", "--wait", "--time=10", "--nodes=1", "--output=log", "job.sbatch"],
        folder=tmp_path,
        PORT=str(free_port()),
        PYTHON=sys.executable,
        HOME=str(tmp_path),
        HPC_DL_SECRET_FILE="",
    )
    assert done.returncode == 0, result(tmp_path, "log")
    assert result(tmp_path, "key.0") == result(tmp_path, "key.1") != ""
    assert result(tmp_path, "key.0") != "none"
