"""A resumed ``ModelCheckpoint`` names a file that exists, and no superseded file stays."""

import math
import signal
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

import hpc_dl.torch as hvd
from hpc_dl.checkpoint.scheduling import save_scheduler
from hpc_dl.checkpoint.scheduling.stop import SIGNALS
from hpc_dl.errors import Interrupted, TrainingDivergedError

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(autouse=True)
def one_process(monkeypatch):
    monkeypatch.setattr(save_scheduler, "steps_to_next_exchange", lambda *_: 1)
    monkeypatch.setattr(Interrupted, "raised", False)
    handlers = {number: signal.getsignal(number) for number in SIGNALS}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)
    hvd.shutdown()


def fit(folder, scores, in_step_14=lambda module: None):
    """Train four epochs of four steps, with a save after step 9; return the best file."""
    lightning = pytest.importorskip("lightning")
    from hpc_dl.lightning import CheckpointCallback

    class Module(lightning.LightningModule):
        def training_step(self, x, index):
            if self.global_step == 13:
                in_step_14(self)
            return self.net(x).square().mean()

        def validation_step(self, x, index):
            self.log("loss", scores[self.current_epoch])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module = Module()
    module.net = torch.nn.Linear(2, 1)
    best = lightning.pytorch.callbacks.ModelCheckpoint(folder / "best", monitor="loss")
    saves = CheckpointCallback(folder / "run", every_steps=9, async_save=False)
    options = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=4, callbacks=[best, saves], **options)
    loader = DataLoader(torch.ones(4, 2))
    trainer.fit(module, loader, loader)
    return Path(best.best_model_path)


def fail(module):
    raise ConnectionError


def test_the_best_file_of_the_last_save_survives_a_failure(tmp_path, monkeypatch):
    with pytest.raises(ConnectionError):
        fit(tmp_path, [0.9, 0.5, 0.49, 0.8], fail)
    monkeypatch.setenv("HPC_DL_CONTINUE_FROM", str(tmp_path / "run"))
    best = fit(tmp_path, [0.9, 0.5, 0.51, 0.8])
    assert best.name.startswith("epoch=1")
    assert best.exists()


def test_only_the_best_file_stays_after_the_end(tmp_path):
    best = fit(tmp_path, [0.9, 0.5, 0.4, 0.3])
    assert list(best.parent.iterdir()) == [best]


def test_only_the_best_file_stays_after_a_stop(tmp_path):
    with pytest.raises(Interrupted):
        fit(tmp_path, [0.9, 0.5, 0.4, 0.3], lambda _: signal.raise_signal(signal.SIGUSR1))
    assert [x.name for x in (tmp_path / "best").iterdir()] == ["epoch=2-step=12.ckpt"]


def test_non_finite_weights_stop_the_fit(tmp_path):
    with pytest.raises(TrainingDivergedError, match="at step 14"):
        fit(tmp_path, [0.9, 0.5, 0.4, 0.3], lambda module: module.net.bias.data.fill_(math.nan))
