"""Lightning and Transformers roll back within ``fit`` and ``train``, bit for bit."""

import inspect
import math
from collections.abc import Iterator

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import hpc_dl.torch as hvd
from hpc_dl.checkpoint.scheduling import save_scheduler
from hpc_dl.errors import TrainingDivergedError
from hpc_dl.observe.divergence import read_rollbacks

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

X = torch.randn(48, 6, generator=torch.Generator().manual_seed(0))
#: Factors on the loss, by the number of the step in a run of three epochs of 6 steps.
FAULTS = [{1: math.nan}, {6: math.nan, 15: 1e3}, {9: math.inf, 10: math.nan}, {18: 1e3}]


@pytest.fixture(autouse=True)
def single_rank() -> Iterator[None]:
    yield
    hvd.shutdown()


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))


def eventful(net: nn.Module, step: int, output: torch.Tensor) -> None:
    """Refuse NaN as many losses do, and change the model in the middle of the run."""
    torch.distributions.Normal(output, 1.0, validate_args=True)
    if step >= 10:
        net[2].p = 0.1
        net[0].bias.requires_grad_(False)


def fit_lightning(folder, faults, drop=(), watch=lambda *_: None, **options):
    """Train with gradient accumulation; the steps in ``drop`` have no effect."""
    import lightning

    from hpc_dl.lightning import CheckpointCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def training_step(self, x, index):
            self.number = 6 * self.current_epoch + index // 2 + 1
            if self.number in drop:
                return None
            watch(self.net, self.number, output := self.net(x))
            loss = (output - x[:, :1]).square().mean()
            self.log("loss", loss, on_epoch=True)
            return loss * faults.get(self.number, 1)

        def lr_scheduler_step(self, scheduler, metric):
            if scheduler.gamma == 0.8 or self.number not in drop:
                scheduler.step()

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.01)
            schedulers = [
                {"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, x), "interval": per}
                for x, per in ((0.99, "step"), (0.8, "epoch"))
            ]
            return [optimizer], schedulers

        def train_dataloader(self):
            return DataLoader(X, 4, shuffle=True)

    module = Module()
    lightning.Trainer(
        accelerator="cpu",
        max_epochs=3,
        accumulate_grad_batches=2,
        callbacks=[CheckpointCallback(folder, every_steps=4, **options)] if options else [],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module)
    return module.net.state_dict()


def train_transformers(folder, faults, drop=(), watch=lambda *_: None, **options):
    """Train with gradient accumulation; the steps in ``drop`` only advance the schedule."""
    import transformers

    from hpc_dl.transformers import CheckpointCallback

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = network()

        def forward(self, x):
            step = trainer.state.global_step + 1
            if step in drop:
                return {"loss": torch.zeros((), requires_grad=True)}
            watch(self.net, step, output := self.net(x))
            return {"loss": (output - x[:, :1]).square().mean() * faults.get(step, 1)}

    arguments = transformers.TrainingArguments(
        folder,
        use_cpu=True,
        num_train_epochs=3,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        save_steps=4,
        save_total_limit=1,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        Model(),
        arguments,
        train_dataset=[{"x": x} for x in X],
        callbacks=[CheckpointCallback(**options)] if options else [],
    )
    trainer.train()
    return trainer.model.net.state_dict()


@pytest.mark.parametrize("faults", FAULTS, ids=str)
@pytest.mark.parametrize("train", [fit_lightning, train_transformers])
def test_the_run_ends_as_if_it_had_never_seen_the_batches(tmp_path, train, faults):
    found = train(tmp_path / "run", faults, on_divergence="rollback")
    assert len(read_rollbacks(tmp_path / "run")) == len(faults)
    torch.testing.assert_close(found, train(tmp_path / "clean", {}, faults), rtol=0, atol=0)


@pytest.mark.parametrize("train", [fit_lightning, train_transformers])
def test_stop_and_the_limit_end_the_run(tmp_path, train):
    with pytest.raises(TrainingDivergedError, match=r"loss spiked .* at step 14"):
        train(tmp_path / "stop", {14: 1e3}, on_divergence="stop")
    with pytest.raises(TrainingDivergedError, match="after 1 rollback "):
        train(tmp_path / "limit", FAULTS[2], on_divergence="rollback", max_rollbacks=1)


@pytest.mark.parametrize("train", [fit_lightning, train_transformers])
def test_a_model_that_changes_and_raises_is_rolled_back(tmp_path, monkeypatch, train):
    monkeypatch.setattr(save_scheduler, "steps_to_next_exchange", lambda *_: 1000)
    found = train(tmp_path / "run", {11: math.nan}, watch=eventful, on_divergence="rollback")
    assert [(r.step, r.to_step) for r in read_rollbacks(tmp_path / "run")] == [(11, 8)]
    torch.testing.assert_close(found, train(tmp_path / "clean", {}, [11], eventful), rtol=0, atol=0)


@pytest.mark.parametrize("train", [fit_lightning, train_transformers])
def test_a_lasting_change_of_the_loss_is_not_rolled_back(tmp_path, train):
    factors = dict.fromkeys(range(12, 19), 50.0)
    found = train(tmp_path / "run", factors, on_divergence="rollback")
    assert not read_rollbacks(tmp_path / "run")
    torch.testing.assert_close(found, train(tmp_path / "clean", factors), rtol=0, atol=0)


@pytest.mark.parametrize("compiled_first", [True, False])
@pytest.mark.parametrize("train", [fit_lightning, train_transformers])
def test_a_run_resumes_whatever_is_compiled(tmp_path, monkeypatch, train, compiled_first):
    def crash(net, step, output):
        if step == 10:
            raise InterruptedError

    def compiled():
        net = plain()
        net[0] = torch.compile(net[0], backend="eager")
        return torch.compile(net, backend="eager")

    import transformers

    plain, expected, start = network, train(tmp_path / "clean", {}), transformers.Trainer.train
    first, second = (compiled, plain) if compiled_first else (plain, compiled)
    with torch.compiler.set_stance("force_eager"):
        monkeypatch.setitem(globals(), "network", first)
        with pytest.raises(InterruptedError):
            train(tmp_path / "run", {}, watch=crash, on_divergence="warn")
        monkeypatch.setitem(globals(), "network", second)
        monkeypatch.setattr(transformers.Trainer, "train", lambda self: start(self, True))
        steps = []
        found = train(
            tmp_path / "run", {}, watch=lambda *x: steps.append(x[1]), on_divergence="warn"
        )
    assert steps[0] == 9
    torch.testing.assert_close(list(found.values()), list(expected.values()), rtol=0, atol=0)


def test_overridden_hooks_accept_the_keywords_of_lightning():
    import hpc_dl.lightning as ours

    for kind in (ours.CheckpointCallback, ours.ReportLogger, ours.HpcDlStrategy):
        theirs = next(k for k in kind.__mro__ if k.__module__.startswith("lightning."))
        for name, method in inspect.getmembers(theirs, inspect.isfunction):
            if not name.startswith("_"):
                parameters = inspect.signature(method).parameters.values()
                names = [p.name for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD]
                inspect.signature(getattr(kind, name)).bind(**dict.fromkeys(names))


def test_weights_that_transformers_renames_when_saving_are_restored(tmp_path):
    import transformers

    from hpc_dl.transformers import CheckpointCallback

    config = transformers.ViTConfig(
        hidden_size=12, num_hidden_layers=1, intermediate_size=4, image_size=16
    )
    model = transformers.ViTForImageClassification(config)
    data = [{"pixel_values": torch.full((3, 16, 16), x), "labels": 0} for x in (1.0, math.nan)]
    arguments = transformers.TrainingArguments(
        tmp_path, use_cpu=True, max_steps=2, per_device_train_batch_size=1, report_to=[]
    )
    callbacks = [CheckpointCallback("rollback", max_rollbacks=1)]
    transformers.Trainer(model, arguments, train_dataset=data, callbacks=callbacks).train()
    loaded = type(model).from_pretrained(tmp_path / "checkpoint-2")
    torch.testing.assert_close(loaded.state_dict(), model.state_dict())


@pytest.mark.parametrize("event", ["resume", "rollback"])
def test_what_trains_beside_an_adapter_is_restored(tmp_path, event):
    peft = pytest.importorskip("peft")
    import transformers

    from hpc_dl.transformers import CheckpointCallback, last_checkpoint

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = network()

        def forward(self, x):
            return {"loss": self.net(x).square().mean()}

    class Fault(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            if state.global_step == 5 and faults and faults.pop() == "resume":
                raise InterruptedError

        def on_step_begin(self, args, state, control, model, **_):
            if state.global_step == 4 and faults == ["rollback"]:
                faults.clear()
                model.net[1].weight.data.fill_(math.nan)

    def train(folder):
        model = peft.get_peft_model(Model(), peft.LoraConfig(r=2, target_modules=["net.0"]))
        model.net[1].requires_grad_(True)
        options = {"max_steps": 6, "save_steps": 4, "remove_unused_columns": False}
        arguments = transformers.TrainingArguments(
            folder, use_cpu=True, learning_rate=0.01, report_to=[], disable_tqdm=True, **options
        )
        callbacks = [Fault(), CheckpointCallback("rollback")]
        rows = [{"x": x} for x in X]
        trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=callbacks)
        trainer.train(resume_from_checkpoint=last_checkpoint(folder))
        return model.state_dict()

    faults = [event]
    if event == "rollback":
        assert all(tensor.isfinite().all() for tensor in train(tmp_path / "run").values())
        assert len(read_rollbacks(tmp_path / "run")) == 1
        return
    with pytest.raises(InterruptedError):
        train(tmp_path / "run")
    torch.testing.assert_close(train(tmp_path / "run"), train(tmp_path / "clean"), rtol=0, atol=0)
