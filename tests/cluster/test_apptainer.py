"""The container template with a real Apptainer, and an image built from this machine's Python."""

import os
import re
import sys
import sysconfig
from pathlib import Path

import pytest
import sbatch_jobs
from slurm_cluster import TIMEOUT, Cluster
from waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs("slurm", "apptainer")]

#: Like a user's container, this one has no privileges. It sees only what the template mounts.
OPTIONS = "--set=container_args=--no-privs,--no-mount=home,--no-mount=tmp"
#: Mounts the script under another path, and nothing else.
ELSEWHERE = "--no-mount cwd,home,tmp --bind train.py:/mnt/train.py --pwd /mnt"

INSIDE = """\
import os, signal, sys, time
import hpc_dl
assert os.environ["APPTAINER_NAME"] == "train.sif" and hpc_dl.__file__.startswith("/usr/local/")
"""
MPI = """\
from mpi4py import MPI
size = MPI.COMM_WORLD.allreduce(1)
if not os.environ.get("SLURM_RESTART_COUNT"):
    stopped = []
    signal.signal(signal.SIGUSR1, lambda *_: stopped.append(True))
    MPI.COMM_WORLD.Barrier()
    print("waiting for the signal", flush=True)
    while not MPI.COMM_WORLD.allreduce(bool(stopped), MPI.LAND):
        time.sleep(0.2)
    sys.exit(os.EX_TEMPFAIL)
print("a world of", size, flush=True)
"""
DDP = """\
import torch.distributed as dist
dist.init_process_group()
dist.barrier()
print("a world of", dist.get_world_size(), flush=True)
dist.destroy_process_group()
"""


def submit(cluster: Cluster, folder: Path, image: Path, script: str, *options: str) -> Path:
    """Submit a script on two nodes; return its log."""
    (folder / "train.py").write_text(INSIDE + script)
    container = ("--template=container", f"--set=image={image}", OPTIONS)
    cluster.submit(folder, "train.py", *container, "--nodes=2", "--run-dir=run", *options)
    return folder / "run" / "job.log"


def wait_for(log: Path, pattern: str) -> None:
    """Wait until the log matches, and fail as soon as the job has ended without that."""

    def has(pattern: str) -> bool:
        return log.exists() and re.search(pattern, log.read_text()) is not None

    history = log.with_name("slurm") / "history"
    wait_until(lambda: has(pattern) or (history.exists() and has("hpc-dl: .*fail")), TIMEOUT)
    assert has(pattern), log.read_text()


@pytest.mark.parametrize("launcher", ["srun", "mpirun"])
def test_mpi_ranks_meet_get_the_signal_to_save_and_are_requeued(
    cluster: Cluster, tmp_path: Path, image: Path, launcher: str
) -> None:
    # mpirun runs outside the container, where a site's module would put it on PATH.
    path = f"--set=environment.PATH={Path(sys.executable).parent}:{os.environ['PATH']}"
    options = "--tasks-per-node=2", f"--set=launcher={launcher}", path
    log = submit(cluster, tmp_path, image, MPI, *options)
    wait_for(log, "waiting for the signal")
    job = (log.with_name("slurm") / "owner").readlink().name
    cluster.slurm("scancel", "--batch", "--signal=USR1", job)
    wait_for(log, "hpc-dl: finished")
    text = log.read_text()
    assert text.count("preflight: all-reduce over MPI") == 2, text
    assert "saved; requeued" in text
    assert text.count("a world of 4") == 4, text


def test_a_ddp_script_needs_no_mpi(cluster: Cluster, tmp_path: Path, image: Path) -> None:
    """torch is mounted, because copying it into the image would take minutes."""
    packages = sysconfig.get_path("purelib")
    torch = (f"--set=mounts={packages}", f"--set=environment.PYTHONPATH={packages}")
    log = submit(cluster, tmp_path, image, DDP, "--set=mpi=none", *torch)
    wait_for(log, "hpc-dl: finished")
    assert "preflight: all-reduce over gloo" in log.read_text()
    assert log.read_text().count("a world of 2") == 2


@pytest.mark.parametrize(
    ("options", "python", "state", "text"),
    [
        ("--cleanenv --bind $PWD", "python3", "FAILED", "--cleanenv and"),
        (ELSEWHERE, "python3", "FAILED", "`--bind "),
        (f"{ELSEWHERE} --bind $PWD/runs", "python3", "COMPLETED", ""),
        ("--cleanenv --bind $PWD", "python3 -IS", "COMPLETED", "has no hpc_dl"),
    ],
    ids=["no variables", "no run directory", "its remedy", "no package"],
)
def test_supervise_trains_or_refuses_at_the_start(
    cluster: Cluster, tmp_path: Path, image: Path, options: str, python: str, state: str, text: str
) -> None:
    line = f"@ srun apptainer exec {options} train.sif {python} train.py"
    job = sbatch_jobs.submit(cluster, tmp_path, line, "", "--hold", image=image)
    (tmp_path / "train.py").write_text("print('has trained')")
    cluster.slurm("scontrol", "release", job.id)
    job.ends_as(state, 0)
    assert text in job.log
    assert ("has trained" in job.log) == (state == "COMPLETED")
