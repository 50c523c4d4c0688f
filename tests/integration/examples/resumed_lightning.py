"""Lightning: stopped within an epoch and resumed, a training ends like one that was not."""

import os
import signal
from pathlib import Path
from unittest import mock

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader, TensorDataset

import hpc_dl.torch as hvd
from hpc_dl.errors import Interrupted
from hpc_dl.lightning import CheckpointCallback, HpcDlStrategy, ReportLogger
from hpc_dl.observe import read_metrics
from hpc_dl.observe.heartbeat import read_heartbeats, read_run_position
from hpc_dl.world import reports


class Regression(pl.LightningModule):
    """Two layers; the last rank gets a signal in step ``stop``."""

    def __init__(self, stop: int | None = None):
        super().__init__()
        torch.manual_seed(hvd.rank())  # The first weights are broadcast, dropout differs.
        self.net = torch.nn.Sequential(
            torch.nn.Linear(8, 160),
            torch.nn.Dropout(0.2),
            torch.nn.Linear(160, 160),  # Compression leaves smaller ones alone.
            torch.nn.Linear(160, 1),
        )
        self.stop, self.losses = stop, {}

    def training_step(self, batch, index):
        """Return the loss, and note it."""
        if self.global_step == self.stop and hvd.rank() == hvd.size() - 1:
            os.kill(os.getpid(), signal.SIGUSR1)
        x, y = batch
        loss = torch.nn.functional.mse_loss(self.net(x), y)
        self.losses[self.trainer.current_epoch, index] = loss.item()
        return loss

    def validation_step(self, batch, index):
        """Log the loss over the samples of all ranks."""
        x, y = batch
        self.log("test", torch.nn.functional.mse_loss(self.net(x), y), sync_dist=True)

    def configure_optimizers(self):
        """Return an optimizer that compression goes with."""
        return torch.optim.SGD(self.parameters(), 0.01, momentum=0.9)


def train(stop=None, strategy="hpc_dl", callbacks=(), devices="auto", logger=False):
    """Train for three epochs of ten steps; return losses, weights and metrics."""
    module = Regression(stop)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=devices,
        strategy=strategy,
        callbacks=list(callbacks),
        max_epochs=3,
        accumulate_grad_batches=2,
        gradient_clip_val=0.5,
        logger=logger,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    x = torch.randn(160, 8, generator=torch.Generator().manual_seed(0))
    data = TensorDataset(x, x.sum(dim=1, keepdim=True))
    trainer.fit(module, DataLoader(data, 4, shuffle=True), DataLoader(data, 40))
    weights = torch.cat([p.detach().reshape(-1) for p in module.parameters()])
    return module.losses, weights, trainer.callback_metrics


def check_reports(metrics):
    """Check what the logger has reported: the loss of each validation, after ten steps."""
    folder = Path(os.environ["HPC_DL_NEW_RUN_DIR"])
    hvd.barrier()
    assert sorted(beat.rank for beat in read_heartbeats(folder)) == [*range(hvd.size())]
    hvd.barrier()
    reports.close(complete=True)
    if hvd.rank() == 0:
        records = read_metrics(folder / "metrics.jsonl")
        assert [(r["epoch"], r["step"]) for r in records] == [(1, 10), (2, 20), (3, 30)]
        assert abs(records[-1]["test"] - float(metrics["test"])) < 1e-6
        assert read_run_position(folder).steps == 30


def main():
    """Compare trainings."""
    hvd.init()
    signal.signal(signal.SIGUSR1, signal.SIG_DFL)  # Ignored where a script before was stopped.
    losses, weights, metrics = train(
        strategy=HpcDlStrategy(compression="topk:ratio=0.1"), logger=ReportLogger()
    )
    check_reports(metrics)

    def train_with_checkpoints(stop=None):
        save = CheckpointCallback("checkpoints")
        return train(stop, HpcDlStrategy(compression="topk:ratio=0.1"), [save])

    try:
        train_with_checkpoints(stop=3)
        raise SystemExit("it was not stopped")
    except Interrupted as end:
        print(end.message)
    resumed = train_with_checkpoints()
    assert 0 < len(resumed[0]) < len(losses)
    assert resumed[0].items() <= losses.items()
    assert torch.equal(resumed[1], weights)
    assert resumed[2] == metrics

    dense, ddp = train(), train(strategy="ddp", devices=hvd.size())
    torch.testing.assert_close(dense[1], ddp[1])
    torch.testing.assert_close(dense[2]["test"], ddp[2]["test"])
    assert not torch.equal(dense[1], weights)


# Each start builds a new model, as a new process would.
with mock.patch.dict(os.environ, HPC_DL_MAY_CHANGE="model"):
    main()
