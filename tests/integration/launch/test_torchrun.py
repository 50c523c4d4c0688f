"""Ranks that torchrun, `accelerate launch` or horovodrun start train together."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from launcher_variables import LAUNCHER_VARIABLES
from launches import TIMEOUT

from hpc_dl.cluster.framework_variables import NETWORK_VARIABLES

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

SCRIPT = """
import torch
import hpc_dl.torch as hvd

hvd.init()
weight = torch.nn.Parameter(torch.zeros(3))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0))
(weight * (hvd.rank() + 1)).sum().backward()
optimizer.step()
print(f"rank {hvd.rank()} of {hvd.size()} has {weight.tolist()}\\n", end="", flush=True)
"""
TRAINED = [f"rank {rank} of 2 has [-1.5, -1.5, -1.5]" for rank in range(2)]


def train(folder: Path, *launcher: str, **variables: str) -> "subprocess.CompletedProcess[str]":
    """Start the script with ``python -m`` and these words, outside of any job."""
    script = folder / "train.py"
    script.write_text(SCRIPT)
    kept = os.environ.keys() - LAUNCHER_VARIABLES - set(NETWORK_VARIABLES) - {"HPC_DL_COMM"}
    done = subprocess.run(
        [sys.executable, "-m", *launcher, script],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        env={name: os.environ[name] for name in kept} | variables,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done


def test_ranks_of_torchrun_train_together(tmp_path: Path) -> None:
    done = train(tmp_path, "torch.distributed.run", "--nproc-per-node=2")
    assert sorted(done.stdout.splitlines()) == TRAINED
    assert "using torch.distributed on 2 ranks (started by torchrun" in done.stderr


@pytest.mark.slow
@pytest.mark.needs("accelerate")
def test_ranks_of_accelerate_train_together(tmp_path: Path) -> None:
    # Port 0 is any that is free; in HF_HOME it would find the user's own configuration.
    options = ("--num_processes=2", "--multi_gpu", "--main_process_port=0")
    done = train(tmp_path, "accelerate.commands.launch", *options, HF_HOME=str(tmp_path))
    assert sorted(done.stdout.splitlines()) == TRAINED
    assert "using torch.distributed on 2 ranks (started by torchrun" in done.stderr


@pytest.mark.slow
@pytest.mark.needs("horovod")
def test_ranks_of_horovodrun_train_together(tmp_path: Path) -> None:
    """Without --gloo it calls mpirun with options that Open MPI 5 may refuse."""
    options = ("-np", "2", "--gloo", "--disable-cache", "--start-timeout", str(int(TIMEOUT)))
    done = train(tmp_path, "horovod.runner.launch", *options, sys.executable)
    assert sorted(re.findall(r"rank \d of .*", done.stdout)) == TRAINED
    assert "using Horovod on 2 ranks" in done.stderr
