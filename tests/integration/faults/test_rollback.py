"""Rollbacks in launched jobs."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from hpc_dl.observe.divergence import read_rollbacks

pytestmark = pytest.mark.slow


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
from hpc_dl.checkpoint import Checkpointer, rollback, save_scheduler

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
