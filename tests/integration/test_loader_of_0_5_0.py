"""A run that 0.5.0 has stored in mid-epoch ends with the weights that it would have had."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun", "torch")]

ROOT = Path(__file__).parents[2]
RELEASE = "de5d9704"
#: Each case trains in a directory of its own, and stops after the step in its argument.
SCRIPT = """
import random, sys
import numpy as np, torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from torch.utils import data

def sample(index):
    return torch.tensor([index / 20, torch.rand(()), np.random.rand(), random.random()]).float()

class Augmented(data.Dataset):
    def __len__(self): return 20
    def __getitem__(self, index): return sample(index)

class Stream(data.IterableDataset):
    def __iter__(self): return map(sample, range(hvd.rank(), 20, hvd.size()))

CASES = {
    "shuffled": lambda: hvd.DataLoader(Augmented(), 2, shuffle=True, num_workers=1),
    "stream": lambda: hvd.DataLoader(Stream(), 2),
    "replacement": lambda: hvd.DataLoader(
        Augmented(), 2, sampler=data.RandomSampler(range(20), True)
    ),
}

def train(name, stop):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))
    loader = CASES[name]()
    with Checkpointer(f"{sys.argv[1]}/{name}", every_steps=1, async_save=False) as checkpoint:
        step = checkpoint.track(model=model, optimizer=optimizer, loader=loader).restore() or 0
        for epoch in loader.epochs(3):
            untracked = next(iter(hvd.DataLoader(Augmented(), 2)))
            for x in loader:
                optimizer.zero_grad()
                (model(x) - untracked.sum()).square().mean().backward()
                optimizer.step()
                checkpoint.step()
                if (step := step + 1) == stop:
                    return
    if hvd.rank() == 0:
        print(name, model.weight.tolist())

hvd.init()
for stop in map(int, sys.argv[2:]):
    for name in CASES:
        train(name, stop)
"""


def test_a_run_of_0_5_0_keeps_its_random_numbers_through_two_resumes(tmp_path: Path) -> None:
    archive = subprocess.check_output(["git", "archive", RELEASE, "hpc_dl"], cwd=ROOT, timeout=120)
    (old := tmp_path / "release").mkdir()
    subprocess.run(["tar", "x"], cwd=old, input=archive, timeout=120, check=True)
    (tmp_path / "train.py").write_text(SCRIPT)

    def run(package: Path, *arguments: object) -> list[str]:
        command = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", 2, "train.py", *arguments]
        environ = os.environ | {"PYTHONPATH": str(package), "HPC_DL_RUN_DIR": str(tmp_path / "run")}
        options = {"capture_output": True, "text": True, "timeout": 240, "check": False}
        done = subprocess.run(list(map(str, command)), cwd=tmp_path, env=environ, **options)
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()

    expected = run(old, "whole", 0)
    assert len(expected) == 3
    assert run(old, "resumed", 3) == []
    assert run(ROOT, "resumed", 7, 0) == expected
    assert not set(run(ROOT, "new", 0)) & set(expected)
