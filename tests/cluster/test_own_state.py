"""Runs keep to their own state on a real Slurm, also after a rename or a copy."""

import json
import re
import shutil
import sys
from pathlib import Path

import pytest
from disturbances import log_of
from slurm_cluster import TIMEOUT, Cluster
from waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs("slurm")]

PLAIN = ("--nodes=2", "--set=preflight=false")
#: Trains until it is stopped, and in a later start for as many steps as its last argument says.
COUNTER = """\
import os, sys, time, torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
hvd.init()
with Checkpointer(os.path.expandvars(sys.argv[1])) as checkpoint:
    step = first = checkpoint.track(model=torch.nn.Linear(1, 1)).restore() or 0
    print("from", first, "with seed", os.environ.get("SEED"), flush=True)
    while not first or step < first + int(sys.argv[-1]):
        time.sleep(0.1)
        step += 1
        checkpoint.step(step)
    checkpoint.save(step)
"""
LIGHTNING = """\
import sys, time, lightning, torch
class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def on_train_start(self):
        self.first = self.global_step
        print("from", self.first, "with lr", self.optimizers().param_groups[0]["lr"], flush=True)
    def training_step(self, batch):
        time.sleep(0.1)
        self.trainer.should_stop = self.first > 0 or sys.argv[1] == "0.001"
        return self.layer(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=float(sys.argv[1]))
lightning.Trainer(
    max_epochs=-1, num_nodes=2, devices=1, strategy="ddp", enable_progress_bar=False, logger=False
).fit(Net(), torch.utils.data.DataLoader(torch.randn(14, 4)))
"""


def start_and_cancel(cluster: Cluster, folder: Path, *arguments: str, **variables: str) -> None:
    submit = [sys.executable, "-m", "hpc_dl.cli", "submit", "train.py", *PLAIN, "--run-dir=first"]
    cluster.run([*submit, "--", *arguments], True, folder, **variables)
    run = folder / "first"
    wait_until(lambda: log_of(run).count("from 0") == 2 or (run / "end.json").exists(), TIMEOUT)
    assert log_of(run).count("from 0") == 2, log_of(run)
    assert cluster.hpc_dl(folder, "cancel", "first").returncode == 0
    assert wait_until(cluster.is_idle, TIMEOUT)


def steps(run: Path) -> list[int]:
    return sorted(int(path.name[5:14]) for path in run.glob("checkpoints/step-*"))


def test_a_renamed_run_and_its_copy_each_continue_in_their_own_place(
    cluster: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(COUNTER)
    start_and_cancel(cluster, tmp_path, "first/checkpoints", "3", SEED="7")
    renamed, copy = (tmp_path / "first").rename(tmp_path / "renamed"), tmp_path / "copy"
    shutil.copytree(renamed, copy, symlinks=True)
    saved = steps(renamed)[-1]
    assert cluster.hpc_dl(tmp_path, "resume", copy, "--wait", "--", 5).returncode == 0, log_of(copy)
    assert cluster.hpc_dl(tmp_path, "resume", renamed, "--wait").returncode == 0, log_of(renamed)
    assert (steps(renamed), steps(copy)) == ([saved, saved + 3], [saved, saved + 5])
    assert all(f"from {saved} with seed 7" in log_of(run) for run in (renamed, copy))
    assert not (tmp_path / "first").exists()


def test_a_cancelled_lightning_run_keeps_its_checkpoint_from_the_next_run(
    cluster: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(LIGHTNING)
    start_and_cancel(cluster, tmp_path, "0.1")
    (saved,) = re.findall(r"Lightning has saved \S+ at step (\d+)", log_of(tmp_path / "first"))
    cluster.submit(tmp_path, "train.py", *PLAIN, "--run-dir=second", "--wait", "--", "0.001")
    assert "from 0 with lr 0.001" in log_of(tmp_path / "second")
    assert cluster.hpc_dl(tmp_path, "resume", "first", "--wait").returncode == 0
    assert f"from {saved} with lr 0.1" in log_of(tmp_path / "first")
    assert not list(tmp_path.glob("hpc_dl_requeue_*"))


def test_only_the_failed_task_of_an_array_runs_again(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(
        "import os\ntask = os.environ['SLURM_ARRAY_TASK_ID']\n"
        "print('task', task, 'of', os.environ['SLURM_ARRAY_TASK_COUNT'])\n"
        "assert task != '1' or 'HPC_DL_STARTED_BEFORE' in os.environ"
    )
    options = ("--array=0-2", "--set=preflight=false", "--run-dir=run", "--wait")
    assert cluster.hpc_dl(tmp_path, "submit", "train.py", *options).returncode == 1
    assert cluster.hpc_dl(tmp_path, "resume", "run", "--wait").returncode == 0
    assert (tmp_path / "run" / "1.log").read_text().count("task 1 of 3") == 2
    shown = json.loads(cluster.hpc_dl(tmp_path, "status", "run", "--json").stdout)
    assert [(x["state"], x["starts"]) for x in shown] == [("finished", n) for n in (1, 2, 1)]
