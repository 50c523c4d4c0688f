"""The callbacks of Lightning and Transformers save when the monitor asks, and training goes on."""

import signal
from collections.abc import Iterator

import pytest
import torch
from click.testing import CliRunner
from torch.utils.data import DataLoader

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Store
from hpc_dl.checkpoint.scheduling import save_scheduler
from hpc_dl.cli import main
from hpc_dl.cluster.launcher_env import SAVE_SIGNAL

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(autouse=True)
def exchange_after_each_step(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(save_scheduler, "steps_to_next_exchange", lambda *_: 1)
    yield
    hvd.shutdown()


class Model(torch.nn.Linear):
    """Receives the request in its third step."""

    steps = 0

    def forward(self, x):
        self.steps += 1
        if self.steps == 3:
            signal.raise_signal(SAVE_SIGNAL)
        return {"loss": super().forward(x).square().mean()}


def test_lightning(tmp_path):
    lightning = pytest.importorskip("lightning")
    from hpc_dl.lightning import CheckpointCallback

    class Module(lightning.LightningModule):
        def training_step(self, x, index):
            return self.net(x)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module = Module()
    module.net = Model(2, 1)
    callbacks = [CheckpointCallback(tmp_path, every_steps=1000)]
    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, callbacks=callbacks, **options)
    trainer.fit(module, DataLoader(torch.ones(8, 2)))
    assert module.net.steps == 8
    assert {entry.manifest.step for entry in Store(tmp_path).contents().complete} - {8} == {3}
    # The manual gives this path for exports.
    export = ["--part", "trainer/lightning/state_dict/net", "--to", f"{tmp_path}/a.safetensors"]
    result = CliRunner().invoke(main, ["checkpoint", "export", *export, str(tmp_path)])
    assert "2 tensors" in result.output


def test_transformers(tmp_path):
    transformers = pytest.importorskip("transformers")
    from hpc_dl.transformers import CheckpointCallback

    options = {"per_device_train_batch_size": 1, "num_train_epochs": 1, "save_strategy": "no"}
    arguments = transformers.TrainingArguments(tmp_path, use_cpu=True, report_to=[], **options)
    model, rows = Model(2, 1), [{"x": torch.ones(2)}] * 8
    callbacks = [CheckpointCallback()]
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=callbacks).train()
    assert model.steps == 8
    assert [path.name for path in tmp_path.glob("checkpoint-*")] == ["checkpoint-3"]
