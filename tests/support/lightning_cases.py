"""Small Lightning runs, each with a feature that a resume or a strategy must get right."""

import argparse
import collections
import dataclasses
import enum
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import torch
import torchmetrics
from lightning.pytorch import callbacks
from torch.optim import lr_scheduler
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.torch.lightning.unsaved_tensors import SAVED_BYTES

BATCHES = 4  # In an epoch, on each rank.
QUIET = {
    "accelerator": "cpu",
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
}
X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))


def samples():
    return 2 * BATCHES * hvd.size()


# --- data -------------------------------------------------------------------------------


class Rows(data.Dataset):
    def __init__(self, noise=None, length=None):
        self.noise, self.length = noise, length or samples()

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return X[index] + (self.noise() if self.noise else 0)


def noise():
    return torch.randn(4) / 10 + random.random() / 10 + np.random.rand() / 10


class RowsWithGenerator(Rows):
    def __init__(self):
        super().__init__()
        self.generator = np.random.default_rng(hvd.rank())

    def __getitem__(self, index):
        return X[index] + self.generator.random()


def draw_globally(n):
    """Unlike `random.randrange`, this reaches a worker without a copy of the generator."""
    return random.randrange(n)


class Stream(data.IterableDataset):
    """A shuffle buffer, which draws a random number for each sample."""

    def __init__(self, draw=draw_globally):
        self.draw = draw

    def __iter__(self):
        left = list(range(hvd.rank(), samples(), hvd.size()))
        while left:
            yield X[left.pop(self.draw(len(left)))]


class ContinuingLoader:
    """Each epoch continues where the previous one ended; the length is unknown."""

    def __init__(self, batches=BATCHES):
        self.position, self.first, self.batches = 0, 0, batches

    def __iter__(self):
        while self.position - self.first != self.batches:
            self.position += 1
            yield X[(3 * self.position + hvd.rank()) % 61 :][:2]
        self.first = self.position

    def state_dict(self):
        return {"place": (self.position, self.first)}

    def load_state_dict(self, state):
        self.position, self.first = state["place"]


class RestartingLoader:
    """A loaded state applies to the next iterator only, as in torchdata's StatefulDataLoader."""

    def __init__(self, sized=True):
        self.epoch, self.index, self.loaded, self.sized = -1, 0, None, sized

    def __len__(self):
        if not self.sized:
            raise TypeError("the length is unknown")
        return BATCHES

    def start(self):
        (self.epoch, self.index), self.loaded = self.loaded or (self.epoch + 1, 0), None

    def batches(self):
        while self.index < BATCHES:
            self.index += 1
            yield X[8 * self.epoch + 2 * self.index + hvd.rank() :][:2]

    def __iter__(self):
        self.start()
        return self.batches()

    def state_dict(self):
        return {"place": (self.epoch, self.index)}

    def load_state_dict(self, state):
        self.loaded = state["place"]


class LazyLoader(RestartingLoader):
    def __iter__(self):
        self.start()
        yield from self.batches()


class CountingSampler(data.Sampler):
    def __init__(self):
        self.passes = 0

    def __len__(self):
        return samples()

    def __iter__(self):
        self.passes += 1
        return iter(random.Random(self.passes).sample(range(samples()), samples()))


class SavedCountingSampler(CountingSampler):
    def state_dict(self):
        return {"passes": self.passes}

    def load_state_dict(self, state):
        self.passes = state["passes"]


class Buckets(data.Sampler):
    """A batch sampler that shuffles with Python's global generator."""

    def __len__(self):
        return BATCHES

    def __iter__(self):
        batches = [[2 * i + hvd.rank(), i] for i in range(BATCHES)]
        random.shuffle(batches)
        yield from batches


def shuffled(rows=None, **options):
    return data.DataLoader(rows or Rows(), 2, shuffle=True, **options)


def sampled(sampler, **options):
    return data.DataLoader(Rows(), 2, sampler=sampler, **options)


def weighted(**options):
    return data.WeightedRandomSampler(torch.arange(1.0, samples() + 1), samples(), **options)


# --- modules and callbacks --------------------------------------------------------------


class Net(pl.LightningModule):
    """Dropout, batch normalization and momentum; it records what it sees in ``trace``."""

    def __init__(self, case, trace):
        super().__init__()
        self.backbone = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
        self.head = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(4, 1))
        # Functions, so that the copies that weight averaging makes share them.
        self.case, self.record = (lambda: case), (lambda key, value: trace.update({key: value}))

    def loss(self, batch):
        x = torch.cat(batch) if isinstance(batch, list) else batch
        return (self.head(self.backbone(x)) - x[:, :1]).square().mean()

    def training_step(self, batch, index):
        loss = self.loss(batch)
        rates = [group["lr"] for group in self.trainer.optimizers[0].param_groups]
        self.record(("batch", self.current_epoch, index), (self.global_step, loss.item(), rates))
        self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True, batch_size=2)
        return loss

    def validation_step(self, batch, index):
        self.log("val", self.loss(batch), sync_dist=True, batch_size=2)

    def on_train_epoch_end(self):
        metrics = {name: float(value) for name, value in self.trainer.callback_metrics.items()}
        self.record(("epoch", self.current_epoch), metrics)

    def configure_optimizers(self):
        trained = [p for p in self.parameters() if p.requires_grad]
        optimizer = torch.optim.SGD(trained, 0.05, momentum=0.9)
        schedule = self.case().schedule
        if schedule is None:
            return optimizer
        return {"optimizer": optimizer, "lr_scheduler": schedule(optimizer, self.trainer)}

    def train_dataloader(self):
        return self.case().loader(self)

    def val_dataloader(self):
        return data.DataLoader(Rows(length=4), 2, **self.case().validation)


class WithMetrics(Net):
    def __init__(self, *args):
        super().__init__(*args)
        self.mean, self.total = torchmetrics.MeanMetric(), torchmetrics.CatMetric()

    def training_step(self, batch, index):
        loss = super().training_step(batch, index)
        self.mean(loss.detach())
        self.total.update(loss.detach())  # It is never reset.
        self.log("mean", self.mean, on_step=False, on_epoch=True)
        self.log("worst", loss, on_step=False, on_epoch=True, reduce_fx="max", sync_dist=True)
        if index == 0:
            self.log("first", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.record(("all", self.current_epoch), self.total.compute().tolist())


class Phase(enum.Enum):
    WARM = 1


@dataclasses.dataclass(frozen=True)
class Config:
    path: Path
    phase: Phase


Point = collections.namedtuple("Point", "x y")
OBJECTS = [
    *(argparse.Namespace(width=8), Config(Path("a/b"), Phase.WARM), Point(1, {2}), torch.Size([2])),
    *(collections.deque([1], 3), collections.Counter("aab"), collections.defaultdict(list, a=[1])),
    torch.device("cpu"),
]


class WithObjects(Net):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["objects"] = OBJECTS

    def on_load_checkpoint(self, checkpoint):
        assert repr(checkpoint.pop("objects")) == repr(OBJECTS)


class WithLock(Net):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["handle"] = object()


class WithOutputs(Net):
    """Collects the outputs of an epoch in a list, which nothing saves."""

    def on_train_epoch_start(self):
        self.outputs = []

    def on_train_batch_end(self, output, *_):
        self.outputs.append(output["loss"].item())

    def on_train_epoch_end(self):
        self.record(("outputs", self.current_epoch), list(self.outputs))
        self.outputs.clear()


class WithEpochHooks(Net):
    """Its hook has effects that are saved, effects that are not, and adds a parameter group."""

    def __init__(self, *args):
        super().__init__(*args)
        self.backbone.requires_grad_(False).eval()
        self.epochs = 0

    def on_train_epoch_start(self):
        self.epochs += 1
        self.weight = 1 + self.current_epoch
        optimizer = self.trainer.optimizers[0]
        optimizer.param_groups[0]["lr"] *= random.uniform(0.8, 0.9)
        if self.current_epoch == 1:
            self.backbone.requires_grad_(True).train()
            optimizer.add_param_group({"params": self.backbone.parameters(), "lr": 0.01})

    def loss(self, batch):
        return super().loss(batch) * (self.weight / (1 + self.epochs) if self.training else 1)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["epochs"] = self.epochs

    def on_load_checkpoint(self, checkpoint):
        self.epochs = checkpoint["epochs"]


class WithSplit(Net):
    def setup(self, stage):
        self.rows, _ = data.random_split(Rows(length=2 * samples()), [0.5, 0.5])


class Manual(Net):
    def __init__(self, *args):
        super().__init__(*args)
        self.automatic_optimization = False

    def training_step(self, batch, index):
        for optimizer in self.optimizers():
            optimizer.zero_grad()
        self.manual_backward(super().training_step(batch, index))
        for optimizer in self.optimizers():
            optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters(), 0.01) for part in (self.backbone, self.head)]


class ClearedInPlace(Manual):
    """Each backward pass leaves gradients for the other optimizer, which discards them."""

    def training_step(self, batch, index):
        optimizer = self.optimizers()[index % 2]
        optimizer.zero_grad(set_to_none=False)
        self.manual_backward(Net.training_step(self, batch, index))
        optimizer.step()


class Alternating(Manual):
    """Each optimizer applies the gradients of two batches."""

    def training_step(self, batch, index):
        optimizer = self.optimizers()[index % 2]
        self.manual_backward(Net.training_step(self, batch, index))
        optimizer.step()
        optimizer.zero_grad()


class WithTensors(Net):
    """Tensors outside the state dict, which affect the gradients."""

    def __init__(self, *args):
        super().__init__(*args)
        self.center, self.hidden, self.constant = torch.zeros(4), None, torch.ones(4)
        self.head.register_buffer("seen", torch.zeros(()), persistent=False)

    def loss(self, batch):
        if self.training:
            self.center.data.lerp_(batch.mean(0), 0.5)
            self.head.seen += 1
            previous = 0 if self.hidden is None else self.hidden[0]
            self.hidden = (batch.mean() + previous / 2, batch.std())
            batch = (batch - self.center * self.constant + previous) / self.head.seen
        return super().loss(batch)


class WithLargeTensor(Net):
    def __init__(self, *args):
        super().__init__(*args)
        self.bank = torch.zeros(SAVED_BYTES // 4 + 1)

    def loss(self, batch):
        self.bank[:100] += self.training
        return super().loss(batch) / (1 + self.bank[0].item())


class Normalizer:
    def __init__(self):
        self.statistics = {"mean": torch.zeros(2**17), "name": "running mean"}
        self.counts, self.calls, self.constant = np.zeros(2), 0, torch.ones(4)
        self.teacher, self.noise = [torch.nn.Linear(4, 4)], torch.Generator().manual_seed(0)

    def __call__(self, batch):
        self.statistics["mean"].data[1] += 0.1
        self.counts += 1
        self.calls += 1
        self.teacher[0].bias.data += 1
        return batch - self.statistics["mean"][1] + torch.rand(4, generator=self.noise)


class WithHelper(Net):
    """State inside an object, which nothing saves."""

    def __init__(self, *args):
        super().__init__(*args)
        self.helper = Normalizer()

    def loss(self, batch):
        return super().loss(self.helper(batch) if self.training else batch)


class WithSavedHelper(WithHelper):
    def on_save_checkpoint(self, checkpoint):
        helper = self.helper
        others = helper.teacher[0].state_dict(), helper.noise.get_state()
        checkpoint["helper"] = helper.statistics, helper.counts, helper.calls, *others

    def on_load_checkpoint(self, checkpoint):
        helper = self.helper
        helper.statistics, helper.counts, helper.calls, teacher, noise = checkpoint["helper"]
        helper.teacher[0].load_state_dict(teacher)
        helper.noise.set_state(noise)


class WithRunningBuffer(Net):
    """A buffer that the data changes, and that affects the gradients."""

    def __init__(self, *args):
        super().__init__(*args)
        self.register_buffer("center", torch.zeros(4))
        self.register_buffer("mask", torch.ones(4, dtype=torch.bool), persistent=False)

    def loss(self, batch):
        if self.training:
            self.center.data.lerp_(batch.mean(0), 0.5)
        return super().loss(batch) * (1 + (self.center * self.mask).square().sum())


class WithCollectives(Net):
    def training_step(self, batch, index):
        total, reduced = batch.sum(), batch.sum()
        torch.distributed.all_reduce(total)
        self.trainer.strategy.reduce(reduced, reduce_op="sum")
        trainer = self.trainer
        layout = trainer.num_devices, trainer.num_nodes, torch.distributed.get_rank()
        self.record(("sums", self.global_step), (total.item(), reduced.item(), layout))
        gathered = self.all_gather(super().training_step(batch, index), sync_grads=True)
        return gathered.mean()


class CountHooks(pl.Callback):
    """Each hook must have its effect exactly once."""

    def __init__(self):
        self.calls = collections.Counter()

    def state_dict(self):
        return {"calls": self.calls}

    def load_state_dict(self, state):
        self.calls = state["calls"]

    def on_train_end(self, trainer, module):
        module.record("hooks", dict(self.calls))


for _hook in ("train_epoch_start", "train_epoch_end", "train_batch_end", "validation_end"):
    setattr(CountHooks, f"on_{_hook}", lambda self, *_, name=_hook: self.calls.update([name]))


# --- cases ------------------------------------------------------------------------------


@dataclasses.dataclass
class Case:
    """A run. If it cannot resume exactly, ``warning`` is a part of the message that says why."""

    loader: Callable[[Net], Any] = lambda _: shuffled()
    module: type[Net] = Net
    callbacks: Callable[[], list[Any]] = list
    schedule: Callable[[Any, Any], Any] | None = None
    trainer: dict[str, Any] = dataclasses.field(default_factory=dict)
    validation: dict[str, Any] = dataclasses.field(default_factory=dict)
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    warning: str = ""
    exact: bool = True


def one_cycle(optimizer, trainer):
    steps = trainer.estimated_stepping_batches
    return {"scheduler": lr_scheduler.OneCycleLR(optimizer, 0.1, steps), "interval": "step"}


def sequential(optimizer, _):
    warm = lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / 3)
    decay = lr_scheduler.MultiStepLR(optimizer, [2, 4], 0.5)
    return {
        "scheduler": lr_scheduler.SequentialLR(optimizer, [warm, decay], [3]),
        "interval": "step",
    }


def plateau(monitor, **options):
    def schedule(optimizer, _):
        scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5)
        return {"scheduler": scheduler, "monitor": monitor, **options}

    return schedule


def step_lr(optimizer, _):
    return lr_scheduler.StepLR(optimizer, 1, 0.5)


def early_stopping(monitor):
    return lambda: [callbacks.EarlyStopping(monitor, min_delta=100, patience=2)]


ONE, THREE = {"max_epochs": 1}, {"max_epochs": 3}
OWN_SAMPLER = {"use_distributed_sampler": False}
WORKERS = {"num_workers": 2}
PERSISTENT = {"num_workers": 1, "persistent_workers": True}
IN_WORKERS = "random numbers in loader workers"

CASES = {
    "plain": Case(),
    "max_steps": Case(trainer={"max_epochs": -1, "max_steps": 7}, schedule=step_lr),
    "limit_train_batches": Case(trainer={"limit_train_batches": 3}),
    "augmentation": Case(lambda _: shuffled(Rows(noise))),
    "dataset generator": Case(lambda _: shuffled(RowsWithGenerator())),
    "random split": Case(lambda module: shuffled(module.rows), WithSplit),
    "workers": Case(lambda _: shuffled(num_workers=1), warning=IN_WORKERS),
    "workers, weighted": Case(lambda _: sampled(weighted(), **WORKERS), warning=IN_WORKERS),
    "workers, augmentation": Case(
        lambda _: shuffled(Rows(noise), **WORKERS), warning=IN_WORKERS, exact=False
    ),
    "workers, replay": Case(
        lambda _: shuffled(Rows(noise), **WORKERS), options={"replay_batches": True}
    ),
    "persistent workers": Case(
        lambda _: sampled(weighted(), **PERSISTENT),
        validation=PERSISTENT,
        warning="persistent_workers",
    ),
    "weighted sampler": Case(lambda _: sampled(weighted())),
    "sampler generator": Case(
        lambda _: sampled(weighted(generator=torch.Generator().manual_seed(1)))
    ),
    "loader generator": Case(
        lambda _: shuffled(generator=torch.Generator().manual_seed(1)), trainer=OWN_SAMPLER
    ),
    "own distributed sampler": Case(
        lambda _: sampled(data.DistributedSampler(Rows(), hvd.size(), hvd.rank()))
    ),
    "batch sampler": Case(
        lambda _: data.DataLoader(Rows(), batch_sampler=Buckets()), trainer=OWN_SAMPLER
    ),
    "sampler with state_dict": Case(lambda _: sampled(SavedCountingSampler())),
    "sampler with a counter": Case(
        lambda _: sampled(CountingSampler()), warning="CountingSampler.passes", exact=False
    ),
    "stream": Case(lambda _: data.DataLoader(Stream(), 2)),
    "stream in a worker": Case(lambda _: data.DataLoader(Stream(), 2, num_workers=1)),
    "stream sharing a generator": Case(
        lambda _: data.DataLoader(Stream(lambda n: int(torch.randint(n, ()))), 2),
        warning="global random number generator",
        exact=False,
    ),
    "stateful, endless": Case(lambda _: ContinuingLoader(None), trainer={"limit_train_batches": 3}),
    "stateful, no length": Case(lambda _: ContinuingLoader()),
    "stateful, restarting": Case(lambda _: RestartingLoader()),
    "stateful, limited": Case(lambda _: RestartingLoader(), trainer={"limit_train_batches": 3}),
    "stateful, lazy": Case(lambda _: LazyLoader()),
    "stateful, lazy, no length": Case(lambda _: LazyLoader(sized=False)),
    "two loaders": Case(lambda _: [shuffled(), sampled(weighted())]),
    "a short loader that cycles": Case(
        lambda _: [shuffled(), sampled(data.WeightedRandomSampler(torch.ones(8), samples() // 2))],
        warning="global random number generator",
        exact=False,
    ),
    "stateful and plain loaders": Case(lambda _: [shuffled(), RestartingLoader()]),
    "reloaded loaders": Case(
        lambda module: shuffled(
            data.Subset(Rows(), random.sample(range(30 + module.current_epoch), samples()))
        ),
        trainer={"reload_dataloaders_every_n_epochs": 2, "max_epochs": 4},
    ),
    "metrics": Case(module=WithMetrics),
    "unsaved attribute": Case(module=WithOutputs, warning="WithOutputs.outputs", exact=False),
    "checkpoint objects": Case(module=WithObjects),
    "unsupported object": Case(module=WithLock, warning="leave out handle (object)"),
    "epoch hooks": Case(module=WithEpochHooks, callbacks=lambda: [CountHooks()], trainer=THREE),
    "validation within epochs": Case(
        callbacks=lambda: [CountHooks()], trainer={"val_check_interval": 2}
    ),
    "validation every other epoch": Case(
        schedule=plateau("val", strict=False),
        trainer={"check_val_every_n_epoch": 2, "max_epochs": 4},
    ),
    "OneCycleLR": Case(schedule=one_cycle),
    "SequentialLR": Case(schedule=sequential),
    "plateau of an epoch metric": Case(schedule=plateau("loss_epoch"), trainer=THREE),
    "early stopping": Case(callbacks=early_stopping("loss_epoch"), trainer={"max_epochs": 9}),
    "early stopping within an epoch": Case(
        callbacks=early_stopping("val"), trainer={"max_epochs": 9, "val_check_interval": 2}
    ),
    "fine-tuning": Case(
        callbacks=lambda: [callbacks.BackboneFinetuning(1, train_bn=False)],
        schedule=lambda o, _: lr_scheduler.ExponentialLR(o, 0.9),
        trainer=THREE,
    ),
    "accumulation": Case(schedule=one_cycle, trainer={"accumulate_grad_batches": 3, **THREE}),
    "accumulation schedule": Case(
        callbacks=lambda: [callbacks.GradientAccumulationScheduler({1: 2})], trainer=THREE
    ),
    "SWA": Case(
        callbacks=lambda: [callbacks.StochasticWeightAveraging(0.01, 2, 2)],
        schedule=step_lr,
        trainer=THREE,
    ),
    "manual optimization": Case(module=Manual),
    "discarded gradients": Case(module=ClearedInPlace),
    "carried gradients": Case(module=Alternating, warning="carried the gradient", exact=False),
    "tensor attributes": Case(module=WithTensors),
    "large tensor": Case(module=WithLargeTensor, warning="WithLargeTensor.bank", exact=False),
    "helper object": Case(
        module=WithHelper, trainer=ONE, warning="and 2 more, which checkpoints", exact=False
    ),
    "saved helper object": Case(module=WithSavedHelper, trainer=ONE),
    "running buffer": Case(module=WithRunningBuffer),
    "mixed precision": Case(trainer={"precision": "bf16-mixed", "gradient_clip_val": 0.1}),
    "progress bar": Case(trainer={"enable_progress_bar": True}),
}
if hasattr(callbacks, "EMAWeightAveraging"):
    CASES["EMA"] = Case(
        callbacks=lambda: [callbacks.EMAWeightAveraging(decay=0.5, use_buffers=False)]
    )


def fit(case, trace, strategy, extra=(), ckpt_path=None, devices="auto"):
    """Do what one start of a script does, and record the results in ``trace``."""
    pl.seed_everything(1, verbose=False)
    module = case.module(case, trace)
    trainer = pl.Trainer(
        strategy=strategy,
        devices=hvd.size() if strategy == "ddp" else devices,
        callbacks=[*case.callbacks(), *extra],
        **{**QUIET, "max_epochs": 2, **case.trainer},
    )
    trainer.fit(module, ckpt_path=ckpt_path)
    trace["weights"] = [p.tolist() for p in module.parameters()]
    trace["end"] = trainer.global_step, trainer.current_epoch
    # Batch normalization statistics matter only on rank 0, which saves and validates with them.
    trace["buffers"] = hvd.broadcast_object([buffer.tolist() for buffer in module.buffers()])
    return trainer
