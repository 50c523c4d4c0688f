"""Inject NaNs and spikes into real training, and count the rollbacks of healthy runs.

Each injected run must end with the weights of a run that leaves out the corrupted batch. All runs
share one launch of two ranks.

Faults are injected under ``DistributedOptimizer``, DDP, ZeRO, compression and FSDP2. The healthy
runs include a GAN, a GRPO-style policy gradient, float16 with loss scaling, and a loss term that is
switched on in mid-run.
"""

import argparse
import copy
import math
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import click
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.cluster.launcher_env import find_launcher
from hpc_dl.data import ShardedSampler, digits
from hpc_dl.observe.divergence import read_rollbacks

NANS = ("NaN input", "infinite input", "NaN gradient", "NaN weight")
SPIKES = ("corrupt input", "loss x 1000")
WRAPPERS = ("DistributedOptimizer", "DDP", "shard=gradients", "fp8", "FSDP")


class Setup(NamedTuple):
    """A training run."""

    task: str = "digits"
    batch_size: int = 16
    rate: float = 3e-3
    optimizer: str = "AdamW"
    label_noise: float = 0.0
    fp16: bool = False
    steps: int = 120
    wrapper: str = WRAPPERS[0]
    objective: str = "cross entropy"
    penalty_from: int | None = None
    """The step at which a large penalty on the weights is added to the loss."""


class Fault(NamedTuple):
    """What happens to one rank's batch, which is counted from 1."""

    kind: str
    batch: int
    rank: int


HEALTHY = (
    Setup(batch_size=4, steps=1500),
    Setup(batch_size=8, rate=0.02, steps=1000),
    Setup(batch_size=32, rate=1e-3, steps=1000, objective="GAN"),
    Setup(batch_size=2, steps=1000, objective="policy gradient"),
    Setup(batch_size=64, steps=1000, penalty_from=400),
    Setup(batch_size=8, label_noise=0.1, steps=1000),
    Setup(batch_size=32, rate=0.1, optimizer="SGD", label_noise=0.01, steps=1000),
    Setup(batch_size=16, fp16=True, steps=500),
    Setup("text", 4, steps=500),
    Setup("text", 8, rate=0.3, optimizer="SGD", steps=500),
)


def load(task: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return handwritten digits, or windows of Python source code with their next character."""
    if task == "digits":
        train = digits().train
        images, labels = train.batch(torch.arange(len(train)).numpy(), 0)
        return torch.from_numpy(images).flatten(1), torch.from_numpy(labels)
    text = torch.tensor(list(Path(argparse.__file__).read_bytes())) % 128
    windows = text.unfold(0, 9, 1)
    return windows[:, :8], windows[:, 8]


class Training:
    """A classifier with its optimizer, schedule and data."""

    tracked: tuple[str, ...] = ("model", "optimizer", "schedule", "scaler", "sampler")

    def __init__(self, setup: Setup, seed: int):
        torch.manual_seed(seed)
        self.setup, (self.x, labels) = setup, load(setup.task)
        classes = int(labels.max()) + 1
        noisy = torch.rand(len(labels)) < setup.label_noise
        self.y = torch.where(noisy, torch.randint_like(labels, classes), labels)
        first = [nn.Embedding(128, 8), nn.Flatten()] if setup.task == "text" else []
        self.last = nn.Linear(64, classes)
        model = nn.Sequential(*first, nn.Linear(64, 64), nn.ReLU(), nn.Dropout(0.1), self.last)
        if setup.wrapper == "FSDP":
            fully_shard(model, mesh=init_device_mesh("cpu", (hvd.size(),)))
        self.model = nn.parallel.DistributedDataParallel(model) if setup.wrapper == "DDP" else model
        momentum = {"momentum": 0.9} if setup.optimizer == "SGD" else {}
        optimizer = getattr(torch.optim, setup.optimizer)(
            model.parameters(), setup.rate, **momentum
        )
        if setup.wrapper not in ("DDP", "FSDP"):
            options = {"shard=gradients": {"shard": "gradients"}, "fp8": {"compression": "fp8"}}
            named = model.named_parameters()
            optimizer = hvd.DistributedOptimizer(optimizer, named, **options.get(setup.wrapper, {}))
        self.optimizer = optimizer
        self.schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, setup.steps)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=20, enabled=setup.fp16)
        self.sampler = ShardedSampler(
            len(labels), hvd.rank(), hvd.size(), setup.batch_size, seed=seed, remainder="drop"
        )
        self.corrupted: list[int] = []
        self.overflows = 0
        torch.manual_seed(seed + 1 + hvd.rank())

    def loss(self, logits: torch.Tensor, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """Return the loss of a batch."""
        loss = nn.functional.cross_entropy(logits, y)
        if self.schedule.last_epoch + 1 >= (self.setup.penalty_from or math.inf):
            loss = loss + self.last.weight.square().sum()
        return loss

    def learn(self, indices: list[int], fault: str | None) -> torch.Tensor:
        """Take a step, and return its loss."""
        x = self.x[indices]
        if fault in ("NaN input", "infinite input"):
            x[0, 20] = math.nan if fault == "NaN input" else math.inf
        elif fault == "corrupt input":
            x = 1000 * torch.randn_like(x)
        self.optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16, enabled=self.setup.fp16):
            logits = self.model(x)
        if fault == "NaN gradient":
            logits.register_hook(lambda gradient: gradient * math.nan)
        loss = self.loss(logits.float(), x, self.y[indices])
        loss = 1000 * loss if fault == "loss x 1000" else loss
        scale = self.scaler.get_scale()
        self.scaler.scale(loss).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        if self.scaler.get_scale() < scale:
            self.overflows += 1
        else:
            self.schedule.step()
        if fault == "NaN weight":
            self.weights()[0][0, 0] = math.nan
        return loss

    def train(self, checkpoint: Checkpointer | None, step: int, fault: Fault | None) -> None:
        """Train to the end. Without a checkpointer, leave out the batch of the fault."""
        sampler = self.sampler
        while step < self.setup.steps:
            for indices in sampler.count(sampler.batches):
                kind = None
                if fault and sampler.epoch * sampler.steps + sampler.step == fault.batch:
                    if checkpoint is None:
                        continue
                    self.corrupted = indices
                    kind = fault.kind if hvd.rank() == fault.rank else None
                loss, step = self.learn(indices, kind), step + 1
                if checkpoint is not None:
                    checkpoint.step(step, loss=loss)
                if step == self.setup.steps:
                    break

    def run(self, folder: Path, fault: Fault | None, every: int) -> None:
        """Train with rollbacks."""
        with Checkpointer(folder, every_steps=every, on_divergence="rollback") as checkpoint:
            checkpoint.track(**{name: getattr(self, name) for name in self.tracked})
            checkpoint.run(lambda step: self.train(checkpoint, step, fault))

    def weights(self) -> list[Any]:
        """Return this rank's part of the parameters."""
        return [getattr(p.detach(), "_local_tensor", p.detach()) for p in self.model.parameters()]


class PolicyGradient(Training):
    """GRPO, with a reward for guessing the digit. The advantages cancel, so the loss is near 0."""

    def __init__(self, setup: Setup, seed: int):
        super().__init__(setup, seed)
        self.reference = copy.deepcopy(self.model.eval()).requires_grad_(False)

    def loss(self, logits: torch.Tensor, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """Return the surrogate loss of four guesses for each image, with a KL penalty."""
        guesses = torch.distributions.Categorical(logits=logits).sample((4,)).T
        rewards = (guesses == y[:, None]).float()
        advantages = (rewards - rewards.mean(1, True)) / (rewards.std(1, keepdim=True) + 1e-4)
        own = logits.log_softmax(1).gather(1, guesses)
        shift = self.reference(x).log_softmax(1).gather(1, guesses) - own
        return (1e-3 * (shift.exp() - shift - 1) - (own - own.detach()).exp() * advantages).mean()


class Gan(Training):
    """A generator of digits, for which the classifier's first logit is the discriminator."""

    tracked = (*Training.tracked, "generator", "generator_optimizer")

    def __init__(self, setup: Setup, seed: int):
        super().__init__(setup, seed)
        self.generator = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 64))
        hvd.broadcast_parameters(self.generator.state_dict(), 0)
        adam = torch.optim.Adam(self.generator.parameters(), setup.rate, (0.5, 0.999))
        self.generator_optimizer = hvd.DistributedOptimizer(adam, self.generator.named_parameters())

    def learn(self, indices: list[int], fault: str | None) -> torch.Tensor:
        """Take a step with each network, and return the sum of their losses."""
        fake = self.generator(torch.randn(len(indices), 16))
        softplus = nn.functional.softplus
        self.optimizer.zero_grad()
        real, forged = self.model(torch.cat([self.x[indices], fake.detach()]))[:, 0].chunk(2)
        first = (softplus(-real) + softplus(forged)).mean()
        first.backward()
        self.optimizer.step()
        self.generator_optimizer.zero_grad()
        second = softplus(-self.model(fake)[:, 0]).mean()
        second.backward(inputs=list(self.generator.parameters()))
        self.generator_optimizer.step()
        return first + second


OBJECTIVES = {"cross entropy": Training, "policy gradient": PolicyGradient, "GAN": Gan}


def say(text: str) -> None:
    if hvd.rank() == 0:
        print(text, flush=True)


def inject(folder: Path, number: int, dice: random.Random) -> tuple[bool, bool, int]:
    """Return whether the weights and the record are right, and the steps until the detection."""
    kind = (*NANS, *SPIKES, *SPIKES)[number % 8]
    setup = Setup(wrapper=WRAPPERS[number % len(WRAPPERS)])
    # Spikes are not judged in a run's first 10 steps.
    batch = dice.randint(11 if kind in SPIKES else 1, setup.steps)
    fault, seed = Fault(kind, batch, dice.randrange(hvd.size())), dice.randrange(2**31)
    training = Training(setup, seed)
    training.run(folder, fault, every=25)
    clean = Training(setup, seed)
    clean.train(None, 0, fault)
    is_equal = all(hvd.allgather_object(all(map(torch.equal, training.weights(), clean.weights()))))
    samples, records = hvd.broadcast_object(training.corrupted, fault.rank), read_rollbacks(folder)
    is_named = [(r.step, r.rank, r.rank_samples) for r in records] == [(batch, fault.rank, samples)]
    say(
        f"{kind:15} step {batch:3} rank {fault.rank} {setup.wrapper:21} "
        f"weights {'identical' if is_equal else 'DIFFER'}, "
        f"record {'right' if is_named else records}"
    )
    return is_equal, is_named, sum(r.detected_step - r.step for r in records)


@click.command(help=__doc__)
@click.option("--seed", default=37004, show_default=True, help="Seed for the runs and the faults.")
@click.option("--faults", default=20, show_default=True, help="Number of injected runs.")
@click.option("--healthy", default=10, show_default=True, help="Number of healthy runs.")
def main(seed: int, faults: int, healthy: int) -> None:
    if find_launcher() is None:
        launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "2"]
        launch += [str(Path(__file__).resolve()), *sys.argv[1:]]
        with tempfile.TemporaryDirectory() as runs:
            raise SystemExit(subprocess.run(launch, cwd=runs, check=False).returncode)
    hvd.init()
    torch.set_num_threads(1)
    dice, start = random.Random(seed), time.monotonic()
    with tempfile.TemporaryDirectory() as own:
        root = Path(hvd.broadcast_object(own))
        store = dist.FileStore(str(root / "store"), hvd.size())
        dist.init_process_group("gloo", store=store, rank=hvd.rank(), world_size=hvd.size())
        results = [inject(root / f"fault{number}", number, dice) for number in range(faults)]
        false_alarms = 0
        for number in range(healthy):
            setup, folder = HEALTHY[number % len(HEALTHY)], root / f"healthy{number}"
            training = OBJECTIVES[setup.objective](setup, dice.randrange(2**31))
            training.run(folder, None, every=200)
            records = read_rollbacks(folder)
            false_alarms += len(records)
            say(f"{setup}: {training.overflows} overflows, rollbacks: {list(map(str, records))}")
        dist.destroy_process_group()
        hvd.barrier()
    equal, named, late = zip(*results, strict=True) if results else ((), (), (0,))
    say(f"identical weights in {sum(equal)} of {faults} runs")
    say(f"right step, rank and samples in {sum(named)} of {faults} runs")
    say(f"steps until the detection: median {median(late):g}, most {max(late)}")
    say(f"{false_alarms} rollbacks in {healthy} healthy runs ({time.monotonic() - start:.0f} s)")
    if not all(equal) or not all(named) or false_alarms:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
