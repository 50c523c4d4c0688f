"""Rollbacks in launched jobs."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from hpc_dl.observe.divergence import read_rollbacks

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

#: The fifth batch of rank 1 holds a NaN. The control is plain PyTorch on the other global batches.
ONE_BAD_BATCH = """
import torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1).double()
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)

def update(model, optimizer, x):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()

def train(done):
    for step in range(done + 1, 9):
        if not checkpoint.skips(step):
            update(model, optimizer, batches[step][hvd.rank()])
            checkpoint.step(step)

hvd.init()
model, optimizer = build()
optimizer = hvd.DistributedOptimizer(optimizer)
batches = {step: torch.randn(2, 3, 4).double() for step in range(1, 9)}
batches[5][1, 0, 0] = torch.nan
with Checkpointer("run", every_steps=3, on_divergence="rollback") as checkpoint:
    checkpoint.track(model=model, optimizer=optimizer).run(train)

control, plain = build()
for step in (1, 2, 3, 4, 6, 7, 8):
    update(control, plain, batches[step])
torch.testing.assert_close(model.state_dict(), control.state_dict(), rtol=0, atol=1e-10)
print("equals the control")
"""


@pytest.mark.promise("NaN never costs a run", "rolls back after NaNs")
def test_a_job_continues_without_the_batch_that_held_a_nan(tmp_path):
    (tmp_path / "train.py").write_text(ONE_BAD_BATCH)
    launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "2", "train.py"]
    ended = subprocess.run(launch, cwd=tmp_path, capture_output=True, text=True, timeout=240)
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.count("equals the control") == 2
    assert [(record.step, record.to_step) for record in read_rollbacks(tmp_path / "run")] == [
        (5, 3)
    ]


@pytest.mark.slow
def test_an_elastic_job_rolls_back_past_the_loss_of_rank_0(tmp_path):
    script = Path(__file__).with_name("rolling_back.py")
    launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "3", "--elastic", "2:3"]
    ended = subprocess.run(
        [*launch, script, tmp_path], cwd=tmp_path, capture_output=True, text=True, timeout=240
    )
    assert ended.returncode == 0, ended.stderr
    assert (tmp_path / "killed").exists()
    (record,) = read_rollbacks(tmp_path / "run")
    assert (record.to_step, 70 in record.rank_samples) == (0, True)
    counts = json.loads((tmp_path / "counts.json").read_text())
    assert set(counts) == {0, 1}
    skipped = {sample for sample, count in enumerate(counts) if not count}
    # The steps are repeated on other ranks, where the samples may fall into two global batches.
    assert set(record.samples) <= skipped
    assert len(skipped) <= 12


RAISES_ON_ONE_RANK = """
import torch, torch.distributed as dist
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.divergence import rollback
from hpc_dl.checkpoint.scheduling import save_scheduler

rollback.ERROR_TIMEOUT, save_scheduler.steps_to_next_exchange = 1.0, lambda *_: 1000
hvd.init()
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)

def train(done):
    for step in range(done + 1, 9):
        if not checkpoint.skips(step):
            loss = model(torch.full((1,), torch.nan if step == 4 else 1.0)).sum()
            assert hvd.rank() == 0 or model.module.weight.isfinite()
            loss.backward()
            optimizer.step()
            checkpoint.step(step)

with Checkpointer("run", async_save=False, on_divergence="rollback") as checkpoint:
    checkpoint.track(model=model).run(train)
"""


@pytest.mark.slow
def test_a_rank_that_raises_alone_records_the_rollback_for_the_next_start(tmp_path):
    (tmp_path / "train.py").write_text(RAISES_ON_ONE_RANK)
    launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "2", "train.py"]
    first, second = (
        subprocess.run(launch, cwd=tmp_path, capture_output=True, text=True, timeout=240)
        for _ in range(2)
    )
    assert first.returncode == 1, first.stderr
    assert "run the same command again to roll back" in first.stderr
    assert second.returncode == 0, second.stderr
    assert [record.step for record in read_rollbacks(tmp_path / "run")] == [4]
