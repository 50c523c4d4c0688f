"""A project that was moved or copied resumes there, under ``submit`` and under ``supervise``."""

import os
import shutil
import sys
from pathlib import Path

import pytest
from slurm_cluster import TIMEOUT, Cluster
from waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

#: Each job takes the steps that are left, and fails afterwards until it is fixed.
SCRIPT = """\
import argparse, os, sys
from pathlib import Path

import numpy as np

from hpc_dl.checkpoint import Checkpointer

VERSION = "broken"
parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int)
parser.add_argument("--out", type=Path)
options = parser.parse_args()
with Checkpointer("checkpoints").track(weights=np.zeros(1)) as checkpoint:
    done = checkpoint.restore() or 0
    checkpoint.save(done + options.steps)
options.out.write_text(f"{VERSION} from {done} to {done + options.steps}, {os.environ['SEED']}")
sys.exit(VERSION == "broken")
"""
#: Unlike the shipped script, it leaves the job's size to sbatch's command line.
BATCH_SCRIPT = """\
#!/bin/bash
#SBATCH --signal=B:USR1@300
exec hpc-dl supervise srun python3 train.py "$@"
"""


def files_of(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("starter", ["submit", "supervise"])
def test_a_project_is_copied_fixed_and_moved(
    cluster: Cluster, tmp_path: Path, starter: str
) -> None:
    original = tmp_path / "original"
    original.mkdir()
    (original / "train.py").write_text(SCRIPT)
    (original / "job.sh").write_text(BATCH_SCRIPT)
    os.utime(original / "train.py", (0, 0))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    arguments = ["--steps", "2", f"--out={original}/the result"]
    if starter == "submit":
        command = ["hpc-dl", "submit", "train.py", "--set=preflight=false", "--time=50:00", "--"]
    else:
        command = ["sbatch", "--nodes=1", "--time=50", "--gres=gpu:2", "--mem=3G", "job.sh"]
    cluster.run([*command, *arguments], True, original, PATH=path, SEED="7")
    assert wait_until(lambda: not cluster.slurm("squeue", "-h", "-p", "main").strip(), TIMEOUT)
    assert (original / "the result").read_text() == "broken from 0 to 2, 7"
    (run,) = (str(x.relative_to(original)) for x in original.glob("runs/*"))
    before = files_of(original)

    copy = shutil.copytree(original, tmp_path / "copy", symlinks=True)
    (copy / "train.py").write_text(SCRIPT.replace('VERSION = "broken"', 'VERSION = "fixed"'))
    assert "pass --code current" in cluster.hpc_dl(copy, "resume", run).stderr
    done = cluster.hpc_dl(copy, "resume", run, "--code=current", "--wait")
    assert done.returncode == 0, done.stderr
    assert (copy / "the result").read_text() == "fixed from 2 to 4, 7"

    moved = copy.rename(tmp_path / "moved")
    done = cluster.hpc_dl(moved, "resume", run, "--wait", "--", "--steps", "3")
    assert done.returncode == 0, done.stderr
    assert (moved / "the result").read_text() == "fixed from 4 to 7, 7"
    assert "finished" in cluster.hpc_dl(moved, "logs", run).stdout
    shown = cluster.slurm("scontrol", "show", "job", done.stdout.split()[2].rstrip(";"))
    assert "TimeLimit=00:50:00" in shown
    assert starter == "submit" or "gpu:2" in shown
    assert files_of(original) == before
    assert not copy.exists()
    assert len(list(moved.glob("runs/*"))) == 1
