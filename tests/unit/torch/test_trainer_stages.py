"""A script's second Lightning or Transformers trainer in the directory of the first."""

import sys

import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.checkpoint.script_checks import stages
from hpc_dl.errors import CheckpointError
from hpc_dl.runs import admission
from hpc_dl.training import omissions

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

DATA = [{"x": x} for x in torch.ones(8, 4)]


def new_model():
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)
            self._steps = 0

        def forward(self, x):
            self._steps += 1
            return {"loss": self.layer(x).square().mean()}

        def training_step(self, batch):
            return self(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    return Model()


def with_lightning(model, folder, epochs):
    import lightning

    from hpc_dl.lightning import CheckpointCallback

    lightning.Trainer(
        accelerator="cpu",
        max_epochs=epochs,
        callbacks=[CheckpointCallback(folder)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(model, torch.utils.data.DataLoader(DATA, 8))


def with_transformers(model, folder, epochs):
    from transformers import Trainer, TrainingArguments

    from hpc_dl.transformers import CheckpointCallback, last_checkpoint

    args = TrainingArguments(folder, use_cpu=True, num_train_epochs=epochs, report_to=[])
    trainer = Trainer(model, args, train_dataset=DATA, callbacks=[CheckpointCallback()])
    trainer.train(resume_from_checkpoint=last_checkpoint(folder))


@pytest.fixture(params=[with_lightning, with_transformers])
def train(request):
    omissions.reported.clear()
    yield request.param
    hvd.shutdown()


def test_a_stage_that_would_train_nothing_is_refused_in_every_start(train, tmp_path):
    for epochs in (2, 2, 1):
        stages.completed.clear()
        model = new_model()
        train(model, tmp_path / "first", 2)
        with pytest.raises(CheckpointError, match="directory of its own"):
            train(model, tmp_path / "first", epochs)
    train(model, tmp_path / "second", 2)
    assert model._steps == 2
    assert "stage" not in omissions.reported.values()


def test_a_higher_limit_continues_with_a_warning(train, tmp_path):
    # A second start finds both calls finished. Lightning itself then refuses the lower limit.
    for steps in [3] if train is with_lightning else [3, 0]:
        stages.completed.clear()
        model = new_model()
        train(model, tmp_path, 2)
        train(model, tmp_path, 3)
        assert model._steps == steps
    assert any("continues from step 2" in text for text in omissions.reported)


def test_another_model_is_refused_unless_it_is_accepted(train, tmp_path, monkeypatch):
    monkeypatch.setattr(admission, "trained_models", {})
    models = [new_model(), new_model()]
    train(models[0], tmp_path, 2)
    with pytest.raises(CheckpointError, match="differs in model"):
        train(models[1], tmp_path, 2)
    monkeypatch.setenv("HPC_DL_MAY_CHANGE", "model")
    train(models[1], tmp_path, 2)
    assert torch.equal(models[0].layer.weight, models[1].layer.weight)


@pytest.mark.parametrize("command", [["train.py", "--key=other"], ["copy.py", "--key=s3cr3t"]])
def test_a_finished_fit_of_another_command_is_refused(train, command, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py", "--key=s3cr3t"])
    train(new_model(), tmp_path, 2)
    public = [x for x in tmp_path.rglob("*") if x.is_file() and x.stat().st_mode & 0o044]
    assert not [path for path in public if b"s3cr3t" in path.read_bytes()]
    monkeypatch.setattr(sys, "argv", command)
    with pytest.raises(CheckpointError, match="another experiment"):
        train(new_model(), tmp_path, 2)
