"""An unchanged Lightning script answers a stop request between two batches, on all ranks."""

import subprocess
import sys
from pathlib import Path

import pytest
from launches import Launch

pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun")]

#: Each case stops a fit of 2 epochs with 2 steps and 6 validation batches, and then resumes it.
SCRIPT = """
import faulthandler, signal, time
from hpc_dl.stopping.stop_requests import defer_signal
from hpc_dl.errors import Interrupted
from hpc_dl.launch.rank import lightning as patches
patches.save_lightning_on_request()
defer_signal(signal.SIGUSR1)
import lightning, torch
import torch.distributed as dist

class Net(lightning.LightningModule):
    def __init__(self, case, at):
        super().__init__()
        self.layer, self.case, self.at = torch.nn.Linear(1, 1), case, at
        self.steps = self.validated = 0
    def training_step(self, batch):
        self.steps += 1
        return self.layer(batch).sum()
    def validation_step(self, batch, index, dataloader_idx=0):
        self.log("sum", batch.sum(), sync_dist=True, on_step=self.case == "lockstep")
        if self.validated == self.at:
            signal.raise_signal(signal.SIGUSR1)
            faulthandler.dump_traceback_later(45, exit=True)
            time.sleep(RANK)  # Rank 0 could reach the next reduction meanwhile.
        self.validated += 1
    def on_validation_end(self):
        if self.at == "end":
            signal.raise_signal(signal.SIGUSR1)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

def fit(case, at):
    net = Net(case, at)
    trainer = lightning.Trainer(
        max_epochs=2, devices=2, strategy="ddp", accelerator="cpu", logger=False,
        enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0,
        default_root_dir=f"{sys.argv[1]}/{case}", use_distributed_sampler=False,
    )
    sizes = {"loaders": (2, 3, 3), "uneven": (2, 6 - 4 * RANK)}.get(case, (2, 6))
    train, *others = [torch.utils.data.DataLoader(torch.ones(size, 1)) for size in sizes]
    try:
        trainer.fit(net, train, others, ckpt_path="hpc" if at is None else None)
    except Interrupted:
        store = dist.distributed_c10d._get_default_store()
        for key in store.list_keys():
            if key.startswith("hpc_dl/stop/"):
                store.delete_key(key)  # A new start would have a new store.
    faulthandler.cancel_dump_traceback_later()
    return net

# The validation batch in which each rank gets the request.
CASES = dict(apart=(4, 2), last=(5, 5), lockstep=(0, 1), loaders=(2, 3), uneven=(1, "end"))
for case, batches in CASES.items():
    patches._PAUSE_SECONDS = 0.1 if case == "uneven" else 5
    stopped, resumed = fit(case, batches[RANK]), fit(case, None)
    print(case, stopped.validated, stopped.steps, resumed.steps, flush=True)
"""

#: Each of Lightning's two packages lacks a method that one of the patches needs.
RENAMED = """
import lightning.pytorch as first, pytorch_lightning as second
from hpc_dl.launch.rank.lightning import save_lightning_on_request
del first.loops._TrainingEpochLoop._should_accumulate
del second.trainer.connectors.checkpoint_connector._CheckpointConnector.resume_start
save_lightning_on_request()
for connectors in (first.trainer.connectors, second.trainer.connectors):
    marks = connectors.checkpoint_connector._CheckpointConnector.dump_checkpoint
    saves = connectors.signal_connector._SignalConnector.register_signal_handlers
    print(hasattr(marks, "__wrapped__"), hasattr(saves, "__wrapped__"))
"""


def test_a_request_during_validation_loses_no_step(launch: Launch, tmp_path: Path) -> None:
    done = launch(SCRIPT, tmp_path)
    assert done.code == 0, done.err
    alike = ("last 6 2 2", "lockstep 2 2 2", "loaders 4 2 2")
    assert set(done.out.splitlines()) == {
        *(f"[{rank}] {case}" for rank in (0, 1) for case in alike),
        *("[0] apart 5 2 2", "[1] apart 3 2 2", "[0] uneven 6 3 1", "[1] uneven 2 3 1"),
    }


def test_saving_depends_on_keeping_runs_apart_but_not_the_reverse() -> None:
    shown = subprocess.check_output([sys.executable, "-c", RENAMED], text=True, timeout=300)
    assert shown.splitlines() == ["True False", "False False"]
