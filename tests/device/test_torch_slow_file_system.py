"""Steps and asynchronous saves go on while the file system does not answer."""

import errno
import os
from unittest import mock

import pytest
import torch
from stalled_files import StalledFiles

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer, CheckpointError, Store
from hpc_dl.observe import read_metrics, step_times
from hpc_dl.observe.divergence import read_divergence
from hpc_dl.sync.step_monitor import StepMonitor
from hpc_dl.world import current, reports

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2),
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

#: The spike detector knows its initial level, and so records it, only after some steps.
STEPS, SAVED_STEP = 28, 24


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Return a run directory into which everything that is periodic is written in each step."""
    hvd.init()
    folder = hvd.broadcast_object(tmp_path)
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(folder))
    monkeypatch.setenv("HPC_DL_STEP_TIMES_SECONDS", "1e-9")
    monkeypatch.setattr("hpc_dl.observe.heartbeat.INTERVAL", 0.0)
    monkeypatch.setattr("hpc_dl.observe.heartbeat.POSITION_INTERVAL", 0.0)
    monkeypatch.setattr("hpc_dl.observe.step_times.run_folder", None)
    monkeypatch.setattr("hpc_dl.core.step_clock.clock.run_folder", None)
    monkeypatch.setattr("hpc_dl.checkpoint.scheduling.save_scheduler.EXCHANGE_SECONDS", 0.0)
    monkeypatch.setattr("hpc_dl.checkpoint.scheduling.save_scheduler.EXCHANGE_OVERHEAD", 1e9)
    current().group.cache.pop(StepMonitor, None)
    yield folder
    current().group.cache.pop(StepMonitor, None)
    reports.close(complete=False)


class Training:
    def __init__(self, device, checkpoint):
        torch.manual_seed(0)
        self.model = torch.nn.Linear(4, 4).to(device)
        self._batch = torch.ones(2, 4, device=device)
        optimizer = torch.optim.Adam(self.model.parameters())
        self._optimizer = hvd.DistributedOptimizer(optimizer, self.model.named_parameters())
        self._checkpoint = checkpoint.track(model=self.model, optimizer=self._optimizer)
        checkpoint.restore()
        checkpoint.wait()

    def run(self, *steps):
        for step in steps:
            assert not self._checkpoint.skips(step)
            self._optimizer.zero_grad()
            loss = self.model(self._batch).square().mean()
            loss.backward()
            self._optimizer.step()
            hvd.report(loss=loss, step=step, of=STEPS + 1)  # The last step would wait.
            self._checkpoint.step(step, loss=loss)


@pytest.mark.parametrize("option", ["plain", "node_local", "rollback"])
def test_steps_and_a_save_wait_for_no_file_operation(folder, device, option):
    options = {
        "plain": {},
        "node_local": {"node_local": folder / "node"},
        "rollback": {"on_divergence": "rollback"},
    }[option]
    files = StalledFiles(folder)
    with files.mounted():
        with Checkpointer(folder / "checkpoints", every_steps=SAVED_STEP, **options) as checkpoint:
            training = Training(device, checkpoint)
            training.run(1)
            with files.stalled():
                training.run(*range(2, STEPS + 1))
        reports.close(complete=False)
    assert hvd.allgather_object(files.waited_for) == [[], []]
    assert [x.step for x in Store(folder / "checkpoints").entries()[:2]] == [STEPS, SAVED_STEP]
    assert [x["step"] for x in read_metrics(folder / "metrics.jsonl")] == [*range(1, STEPS + 1)]
    assert step_times.read(folder)


def test_a_divergence_is_marked_without_waiting(folder, device):
    files = StalledFiles(folder)
    with files.mounted(), Checkpointer(folder / "checkpoints", on_divergence="warn") as checkpoint:
        training = Training(device, checkpoint)
        training.run(1)
        with files.stalled():
            training.model.weight.data.fill_(torch.nan)
            training.run(2)
            assert checkpoint.monitor.agree(2)
    assert hvd.allgather_object(files.waited_for) == [[], []]
    assert read_divergence(folder) is not None


@pytest.mark.parametrize("is_local", [False, True])
def test_a_directory_that_cannot_be_created_fails_the_save_on_all_ranks(folder, device, is_local):
    root = folder / "checkpoints"
    mkdir = os.mkdir

    def refuse(path, *arguments):
        if str(path).startswith(str(root)):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        mkdir(path, *arguments)

    weights = torch.zeros(8, device=device)
    node_local = folder / "node" if is_local else None
    with Checkpointer(root, keep=1, node_local=node_local).track(weights=weights) as checkpoint:
        checkpoint.save(1)
        checkpoint.wait()
        with mock.patch("os.mkdir", refuse):
            checkpoint.save(2)
            with pytest.raises(CheckpointError, match="Permission denied"):
                checkpoint.wait()
        assert [entry.step for entry in Store(root).entries()] == [1]
        hvd.barrier()
        checkpoint.save(3)
    assert [entry.step for entry in Store(root).entries()] == [3]
