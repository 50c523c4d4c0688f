"""Compare resumed Lightning runs with uninterrupted ones, and strategy="hpc_dl" with "ddp".

lightning_differential.py quick                   a selection, on two ranks
lightning_differential.py chain STRATEGY [CASE]   one run that is interrupted after every step
lightning_differential.py resume STRATEGY [CASE]  that, and a run to the end from every step
lightning_differential.py ddp                     every case under both strategies
lightning_differential.py callbacks               Lightning's callbacks that need a logger
lightning_differential.py resize                  on two ranks, and then on one
"""

import dataclasses
import logging
import os
import shutil
import sys
import tempfile
import traceback
import warnings
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest import mock

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch.trainer.connectors import callback_connector
from lightning_cases import (
    CASES,
    QUIET,
    Case,
    Net,
    Rows,
    WithCollectives,
    WithMetrics,
    data,
    fit,
    sampled,
    shuffled,
)

import hpc_dl.torch as hvd
from hpc_dl.errors import LaunchError, TrainingDivergedError
from hpc_dl.lightning import CheckpointCallback, HpcDlStrategy

#: Steps 2, 4 and 8 of the case "plain" on two ranks, as the callback of 91a63e8 saved them.
RELEASED = Path(__file__).parents[1] / "golden" / "lightning_checkpoints"
EVERY_STEP = {"every_steps": 1, "async_save": False}


class CrashError(Exception):
    pass


class Crash(pl.Callback):
    """Ends the run before the first batch that follows an optimizer step."""

    def on_train_start(self, trainer, module):
        self.first = trainer.global_step

    def on_train_batch_start(self, trainer, *_):
        if trainer.global_step > self.first:
            raise CrashError


@contextmanager
def scratch():
    """Yield a directory that all ranks share, and a list that receives rank 0's warnings."""
    messages, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: messages.append(record.getMessage())
    logging.getLogger("hpc_dl").addHandler(handler)
    with tempfile.TemporaryDirectory() as own:
        try:
            yield Path(hvd.broadcast_object(own)), messages
        finally:
            logging.getLogger("hpc_dl").removeHandler(handler)
        hvd.barrier()


def copy_step(source, target):
    """Return a checkpoint directory that contains a single checkpoint."""
    if hvd.rank() == 0:
        shutil.copytree(source, target / source.name)
    hvd.barrier()
    return target


def steps_in(folder):
    return sorted(folder.glob("step-*"))


def differences(found, expected, partial=False):
    keys = found if partial else {**expected, **found}
    return [(k, found.get(k), expected.get(k)) for k in keys if found.get(k) != expected.get(k)]


def check_resume(case, strategy, thorough):
    """Check one case, and return the number of resumes."""
    expected, wrong, resumes = {}, [], 0
    fit(case, expected, strategy())
    with scratch() as (folder, messages):

        def start(name, trace, *extra, **options):
            save = CheckpointCallback(folder / name, **EVERY_STEP, **case.options, **options)
            fit(case, trace, strategy(), [save, *extra])

        # One run that is interrupted after every step.
        found = {}
        while "end" not in found:
            resumes += 1
            assert resumes < 50, "the run makes no progress"
            with suppress(CrashError):
                start("chain", found, Crash())
        wrong += differences(found, expected)
        # The same command again trains no further, and ends with the same weights.
        again = {}
        start("chain", again)
        wrong += differences(again, expected, partial=True)
        assert not [key for key in again if key[0] == "batch"], again
        if thorough:  # For each step, a run that resumes there and continues to the end.
            found = {}
            start("whole", found, keep=None)
            assert not differences(found, expected), "the callback changes an uninterrupted run"
            for step in steps_in(folder / "whole")[:-1]:
                found, resumes = {}, resumes + 1
                copy_step(step, folder / f"from-{step.name}")
                start(f"from-{step.name}", found)
                wrong += [(step.name, *one) for one in differences(found, expected, partial=True)]
    wrong = [one for of_rank in hvd.allgather_object(wrong) for one in of_rank]
    assert bool(wrong) != case.exact, wrong[:2]
    messages = [m for m in hvd.broadcast_object(messages) if "may differ" in m or "leave out" in m]
    if case.warning:
        assert any(case.warning in message for message in messages), messages
    else:
        assert not messages, messages
    return resumes


def check_released_checkpoints():
    case, expected = CASES["plain"], {}
    fit(case, expected, "hpc_dl")
    steps = steps_in(RELEASED)
    assert len(steps) == 3
    for step, left in zip(steps, (6, 4, 0), strict=True):
        with scratch() as (folder, _):
            found = {}
            # Another script has saved them, without arguments.
            changes = ["script", "positional"]
            resume = CheckpointCallback(copy_step(step, folder), may_change=changes)
            fit(case, found, "hpc_dl", [resume])
        batches = [key for key in found if key[0] == "batch"]
        assert len(batches) == left
        for key in ("weights", "end", *batches):
            # Another machine has taken the first steps, and a batch norm over two samples
            # amplifies its rounding.
            torch.testing.assert_close(found[key], expected[key], rtol=1e-3, atol=1e-3)


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=1e-4)


class Diverging(Net):
    def on_train_batch_end(self, *_):
        if self.global_step == 3:
            self.head[1].bias.data.fill_(float("nan"))


def check_nan_costs_no_run():
    expected, found = {}, {}
    fit(Case(), expected, "hpc_dl")
    with scratch() as (folder, messages):
        save = CheckpointCallback(folder, keep=1, **EVERY_STEP)
        with pytest.raises(TrainingDivergedError):
            fit(Case(module=Diverging), {}, "hpc_dl", [save])
        assert any("head.1.bias" in message for message in hvd.broadcast_object(messages))
        fit(Case(), found, "hpc_dl", [save])
    assert next(iter(found)) == ("batch", 0, 2)
    assert not differences(found, expected, partial=True)


class Worsening(Net):
    def validation_step(self, batch, index):
        self.log("val", float(self.current_epoch), batch_size=2)


def check_best_model_is_remembered():
    """Each start has a new logger version, and so a new directory for ``ModelCheckpoint``."""
    with scratch() as (folder, _):
        for epochs in (1, 2):
            best = pl.callbacks.ModelCheckpoint(monitor="val")
            options = {"logger": pl.loggers.CSVLogger(folder, version=epochs), "max_epochs": epochs}
            case = Case(module=Worsening, trainer={**options, "enable_checkpointing": True})
            fit(case, {}, "hpc_dl", [best, CheckpointCallback(folder / "run")])
        assert Path(best.best_model_path).name.startswith("epoch=0")
        assert Path(best.best_model_path).exists()


class TwoRates(pl.LightningModule):
    def __init__(self, *_):
        super().__init__()
        self.automatic_optimization = False
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))

    def training_step(self, batch):
        pass

    def train_dataloader(self):
        return data.DataLoader(Rows(length=2))

    def configure_optimizers(self):
        first, second = self.layers
        return [torch.optim.SGD(first.parameters(), 0.5), torch.optim.SGD(second.parameters(), 2.0)]


def check_learning_rate_monitor():
    monitor = pl.callbacks.LearningRateMonitor()
    with scratch() as (folder, _):
        options = {"logger": pl.loggers.CSVLogger(folder, version=0), "max_epochs": 1}
        fit(Case(module=TwoRates, trainer=options), {}, "hpc_dl", [monitor])
    assert monitor.lrs == {"lr-SGD": [0.5], "lr-SGD-1": [2.0]}


def check_ranks_do_not_train_alone():
    import lightning
    import pytorch_lightning

    for make in (pl.Trainer, pytorch_lightning.Trainer, lightning.Fabric):
        with pytest.raises(LaunchError, match=r"each of the 2 ranks.*devices=2, num_nodes=1"):
            make(accelerator="cpu")
    with scratch() as (folder, _), pytest.raises(LaunchError, match="world size of 1"):
        fit(Case(), {}, "auto", [CheckpointCallback(folder)], devices=1)


def check_standalone_package():
    import pytorch_lightning
    from pytorch_lightning.demos.boring_classes import BoringModel

    with scratch() as (folder, _):
        for steps, strategy in ((2, "hpc_dl"), (3, HpcDlStrategy(compression="fp16"))):
            trainer = pytorch_lightning.Trainer(
                strategy=strategy, max_steps=steps, callbacks=[CheckpointCallback(folder)], **QUIET
            )
            model, seen = BoringModel(), []
            model.on_train_batch_end = lambda *_, seen=seen: seen.append(1)
            trainer.fit(model)
            assert (trainer.world_size, len(seen)) == (2, 2 if steps == 2 else 1)
            weights = hvd.allgather(model.layer.weight.detach()[None])
            assert torch.equal(weights[0], weights[1])


# DDP never reduces parameters that were frozen when it wrapped the model, and in manual
# optimization it broadcasts no buffers.
NOT_UNDER_DDP = (
    *("epoch hooks", "fine-tuning", "manual optimization"),
    *("discarded gradients", "carried gradients"),
)
AGAINST_DDP = {name: case for name, case in CASES.items() if name not in NOT_UNDER_DDP} | {
    "collectives": Case(module=WithCollectives),
    "default sampler": Case(lambda _: sampled(data.DistributedSampler(Rows()))),
    "buffer, accumulation": dataclasses.replace(
        CASES["running buffer"], trainer={"accumulate_grad_batches": 2}
    ),
}


def check_like_ddp(names):
    """Run "hpc_dl" first: it must create the process group, which "ddp" replaces by gloo."""
    traces = {}
    for strategy in ("hpc_dl", "ddp"):
        for name in names:
            fit(AGAINST_DDP[name], traces.setdefault((name, strategy), {}), strategy)
        if strategy == "hpc_dl":
            hvd.barrier()
            torch.distributed.destroy_process_group()
    for name in names:
        found, expected = traces[name, "hpc_dl"], traces[name, "ddp"]
        yield name, lambda found=found, expected=expected: assert_close(found, expected)


def check_fine_tuning_from_ckpt_path():
    class Unfrozen(Net):  # Lightning restores the parameter group, but not `requires_grad`.
        def on_train_start(self):
            self.backbone.requires_grad_(self.current_epoch > 1)

    def case(epochs):
        tuning = CASES["fine-tuning"]
        return dataclasses.replace(tuning, module=Unfrozen, trainer={"max_epochs": epochs})

    with scratch() as (folder, _):
        fit(case(2), {}, "hpc_dl").save_checkpoint(folder / "last.ckpt")
        found = {}
        trainer = fit(case(3), found, "hpc_dl", ckpt_path=folder / "last.ckpt")
    scheduled = trainer.lr_scheduler_configs[0].scheduler.optimizer
    assert scheduled.param_groups is trainer.optimizers[0].param_groups
    assert len(scheduled.param_groups) == 2
    assert found["weights"] == hvd.broadcast_object(found["weights"])


def check_other_world_size():
    """Stop on two ranks, and continue on one at the same fraction of the epoch."""
    case, found = Case(lambda _: shuffled(Rows(length=16)), WithMetrics), {}
    with suppress(CrashError):
        extra = [Crash()] if hvd.size() == 2 else []
        fit(case, found, "hpc_dl", [CheckpointCallback("resized", **EVERY_STEP), *extra])
    indices = [key[2] for key in found if key[:2] == ("batch", 0)]
    assert indices == ([0] if hvd.size() == 2 else [2, 3, 4, 5, 6, 7])


def checks(mode, strategy="hpc_dl", *names):
    """Yield (name, function) for each check of a mode."""
    choices = {"topk": lambda: HpcDlStrategy("topk:ratio=0.3")}
    choices["local_sgd"] = lambda: HpcDlStrategy(strategy="local_sgd:every=2")
    make = choices.get(strategy, lambda: strategy)
    if mode == "quick":
        names = ("workers", "metrics", "epoch hooks", "stateful, no length", "tensor attributes")
    if mode in ("quick", "chain", "resume"):
        for name in names or CASES:
            yield name, lambda name=name: check_resume(CASES[name], make, mode == "resume")
    if mode == "quick":
        yield "released checkpoints", check_released_checkpoints
        yield "NaN", check_nan_costs_no_run
        yield from check_like_ddp(["running buffer", "collectives"])
    if mode in ("quick", "callbacks"):
        yield "best model", check_best_model_is_remembered
        yield "learning rates", check_learning_rate_monitor
    if mode == "resize":
        yield "resize", check_other_world_size
    if mode == "ddp":
        yield "alone", check_ranks_do_not_train_alone
        yield "pytorch_lightning", check_standalone_package
        yield "ckpt_path", check_fine_tuning_from_ckpt_path
        yield from check_like_ddp(list(AGAINST_DDP))


def main(arguments):
    hvd.init()
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    failed = []
    for name, check in checks(*arguments):
        try:
            resumes = check()
        except Exception:
            failed.append(name)
            traceback.print_exc()
        else:
            print(f"passed: {name}" + (f" ({resumes} resumes)" if resumes else ""), flush=True)
    assert not failed, failed


if __name__ == "__main__":
    # Lightning searches all installed packages for callbacks, which takes most of a tiny run.
    no_plugins = mock.patch.object(callback_connector, "_load_external_callbacks", return_value=[])
    # Each start builds a new model, as a new process would.
    new_models = mock.patch.dict(os.environ, HPC_DL_MAY_CHANGE="model")
    with warnings.catch_warnings(), no_plugins, new_models:
        warnings.simplefilter("ignore")
        main(sys.argv[1:])
