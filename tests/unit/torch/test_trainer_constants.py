"""The checkpoint of a Lightning or Transformers run never overrides the script's learning rate."""

import sys

import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import load
from hpc_dl.checkpoint.script_checks import stages
from hpc_dl.errors import CheckpointError

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

DATA = [{"x": x} for x in torch.ones(16, 4)]
BATCHES = 2


def new_model(rate=0.1, steps=0):
    """Return a module that records the rate of each step. It decays to 0 in ``steps``, if given."""
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)
            self._rates = []

        def forward(self, x):
            self._rates.append(self._optimizer.param_groups[0]["lr"])
            return {"loss": self.layer(x).square().mean()}

        def training_step(self, batch):
            return self(**batch)

        def configure_optimizers(self):
            self._optimizer = torch.optim.SGD(self.parameters(), rate)
            scheduler = torch.optim.lr_scheduler.LambdaLR(
                self._optimizer, lambda step: 1 - step / steps if steps else 1
            )
            return [self._optimizer], [{"scheduler": scheduler, "interval": "step"}]

    return Model()


def with_lightning(model, folder, steps):
    import lightning

    from hpc_dl.lightning import CheckpointCallback

    lightning.Trainer(
        accelerator="cpu",
        max_steps=steps,
        callbacks=[CheckpointCallback(folder)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(model, torch.utils.data.DataLoader(DATA, len(DATA) // BATCHES))


def with_transformers(model, folder, steps):
    from transformers import Trainer, TrainingArguments

    from hpc_dl.transformers import CheckpointCallback, last_checkpoint

    [optimizer], [config] = model.configure_optimizers()
    Trainer(
        model,
        TrainingArguments(folder, use_cpu=True, max_steps=steps, report_to=[]),
        train_dataset=DATA,
        callbacks=[CheckpointCallback()],
        optimizers=(optimizer, config["scheduler"]),
    ).train(resume_from_checkpoint=last_checkpoint(folder))


@pytest.fixture(params=[with_lightning, with_transformers])
def start(request, tmp_path):
    """Return a function that imitates a start of the script, and returns the rates of its steps."""

    def start(model, steps):
        stages.completed.clear()
        request.param(model, tmp_path, steps)
        return model._rates

    yield start
    hvd.shutdown()


@pytest.mark.parametrize("saved_step", [BATCHES, BATCHES + 1])
def test_another_rate_is_refused_until_it_is_accepted(start, saved_step, monkeypatch):
    start(new_model(0.1), saved_step)
    with pytest.raises(CheckpointError, match=r"optimizer\.lr from 0\.1 to 0\.2"):
        start(new_model(0.2), saved_step)
    monkeypatch.setenv("HPC_DL_MAY_CHANGE", "optimizer.lr")
    assert start(new_model(0.2), saved_step + 2) == [0.2, 0.2]
    monkeypatch.delenv("HPC_DL_MAY_CHANGE")
    assert start(new_model(0.2), saved_step + 3) == [0.2]


def test_accepted_arguments_give_the_rates_of_the_new_schedule(start, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py", "--steps=4", "--lr=0.1"])
    start(new_model(0.1, steps=4), 4)
    monkeypatch.setattr(sys, "argv", ["train.py", "--steps=8", "--lr=0.2"])
    monkeypatch.setenv("HPC_DL_MAY_CHANGE", "--steps,--lr")
    assert start(new_model(0.2, steps=8), 8) == pytest.approx([0.1, 0.075, 0.05, 0.025])


def test_load_reads_the_module_of_a_lightning_run(tmp_path):
    trained = new_model()
    with_lightning(trained, tmp_path, 2)
    hvd.shutdown()
    model = new_model()
    assert load(tmp_path, model=model) == 2
    assert torch.equal(model.layer.weight, trained.layer.weight)
