"""The checkpoint of a Lightning or Transformers run never overrides the script's learning rate."""

import sys
from contextlib import suppress
from functools import partial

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


# --- another global batch ---------------------------------------------------------------

ROWS = [{"x": torch.full((4,), float(number))} for number in range(16)]


class CrashError(Exception):
    pass


def train_epochs(library, folder, batch, accumulation=1, crash_after=None, unit="step", **options):
    """Train for two epochs; return the samples and the rate of each forward pass."""
    import lightning
    import transformers

    stages.completed.clear()
    model = new_model(steps={"step": 32 // (batch * accumulation), "fixed": 99}[unit])
    samples = []

    def record(module, args, kwargs):
        if len(samples) == crash_after:
            raise CrashError
        samples.extend(kwargs["x"][:, 0].tolist())

    model.register_forward_pre_hook(record, with_kwargs=True)
    with suppress(CrashError):
        if library == "lightning":
            from hpc_dl.lightning import CheckpointCallback

            lightning.Trainer(
                accelerator="cpu",
                max_epochs=2,
                accumulate_grad_batches=accumulation,
                callbacks=[CheckpointCallback(folder, every_steps=1, async_save=False, **options)],
                logger=False,
                enable_checkpointing=False,
                enable_progress_bar=False,
            ).fit(model, torch.utils.data.DataLoader(ROWS, batch))
        else:
            from hpc_dl.transformers import CheckpointCallback, last_checkpoint

            [optimizer], [config] = model.configure_optimizers()
            arguments = transformers.TrainingArguments(
                folder,
                use_cpu=True,
                num_train_epochs=2,
                per_device_train_batch_size=batch,
                gradient_accumulation_steps=accumulation,
                save_steps=1,
                report_to=[],
            )
            transformers.Trainer(
                model,
                arguments,
                train_dataset=ROWS,
                callbacks=[CheckpointCallback(**options)],
                optimizers=(optimizer, config["scheduler"]),
            ).train(resume_from_checkpoint=last_checkpoint(folder))
    return samples, model._rates[::accumulation]


@pytest.fixture
def new_processes(monkeypatch):
    monkeypatch.setenv("HPC_DL_MAY_CHANGE", "model")
    yield
    hvd.shutdown()


@pytest.mark.usefixtures("new_processes")
@pytest.mark.parametrize("library", ["lightning", "transformers"])
def test_only_the_same_global_batch_continues_a_schedule(tmp_path, library, caplog):
    samples, rates = train_epochs(library, tmp_path / "control", 4)
    run = partial(train_epochs, library, tmp_path / "run")
    run(4, crash_after=24)
    for batch in (2, 8):  # With 8, Transformers would take the run for finished.
        with pytest.raises(CheckpointError, match="Keep the global batch"):
            run(batch)
    caplog.clear()
    assert run(2, accumulation=2) == (samples[24:], rates[6:])
    assert "repeated or skipped" not in caplog.text
    assert run(8) == ([], []), "a finished run may be loaded with any batch"


@pytest.mark.usefixtures("new_processes")
@pytest.mark.parametrize(
    ("library", "name"), [("lightning", "scheduler.lr_lambda"), ("transformers", "global_batch")]
)
def test_another_global_batch_can_be_accepted_by_its_name(tmp_path, library, name):
    train_epochs(library, tmp_path, 4, crash_after=8)
    with pytest.raises(CheckpointError, match=f"HPC_DL_MAY_CHANGE={name},"):
        train_epochs(library, tmp_path, 2, may_change=["*"])
    assert train_epochs(library, tmp_path, 2, may_change=[name])[1][-1] < 0.1


@pytest.mark.usefixtures("new_processes")
@pytest.mark.parametrize("batch", [2, 8])
def test_lightning_continues_with_the_next_sample_under_a_fixed_schedule(tmp_path, batch):
    train_epochs("lightning", tmp_path, 4, crash_after=8, unit="fixed")
    samples, _ = train_epochs("lightning", tmp_path, batch, unit="fixed")
    assert samples == [*range(8, 16), *range(16)]
