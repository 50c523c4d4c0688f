"""The model, data and optimizers that the ranks and the reference share. Only torch is used."""

from dataclasses import dataclass
from functools import partial

import torch
from torch import nn

#: The layers that a script may freeze. The head always learns, so that every loss has a gradient.
FREEZABLE = ("first", "second", "branch")


@dataclass(frozen=True)
class Options:
    """An optimizer, and how ``DistributedOptimizer`` wraps it."""

    optimizer: str = "momentum"
    #: Whether the biases are a parameter group with another learning rate.
    two_groups: bool = False
    scheduler: bool = False
    #: Whether the ranks have batches of different sizes, and call ``count_samples``.
    uneven: bool = False
    passes: int = 1
    shard: str | None = None
    buckets: int | None = None
    compression: str | None = None
    strategy: str | None = None
    #: The steps in a round of the strategy.
    every: int = 1


@dataclass(frozen=True)
class Batch:
    """The data of one backward pass."""

    number: int
    #: The number of steps so far, which decides the batch sizes if they are uneven.
    step: int
    #: The ranks that use the model's branch: "all", "none", "rank 0", or all in a "separate" call
    #: of ``backward()``.
    branch: str = "all"
    #: A rank that does not call ``backward()``.
    skipped_by: int | None = None

    def rows(self, rank: int, options: Options) -> int:
        return 1 + (rank + self.step) % 3 if options.uneven else 2

    def inputs(self, rank: int, options: Options) -> torch.Tensor:
        generator = torch.Generator().manual_seed(100 * self.number + rank)
        return torch.randn(self.rows(rank, options), 4, dtype=torch.float64, generator=generator)


class Model(nn.Module):
    """A small network with a branch that some batches do not use."""

    def __init__(self, seed: int):
        super().__init__()
        self.first, self.second = nn.Linear(4, 16), nn.Linear(16, 16)
        self.head, self.branch = nn.Linear(16, 1), nn.Linear(4, 1)
        self.double()
        # Ranks that are threads share the global generator.
        generator = torch.Generator().manual_seed(seed)
        for p in self.parameters():
            nn.init.normal_(p, std=0.3, generator=generator)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        predicted = self.head(self.second(self.first(x).tanh()).tanh())
        return (predicted - x[:, :1].sin()).square().mean()

    def backward(self, batch: Batch, rank: int, options: Options, scale: float = 1.0) -> None:
        """Compute a rank's gradients for a batch."""
        if rank == batch.skipped_by:
            return
        x = batch.inputs(rank, options)
        losses = [self(x)]
        if batch.branch in ("all", "separate") or (batch.branch == "rank 0" and rank == 0):
            losses.append((self.branch(x) - x[:, 1:2]).square().mean())
        for loss in losses if batch.branch == "separate" else [sum(losses)]:
            if loss.requires_grad:
                (loss * scale / options.passes).backward()

    def freeze(self, layers: frozenset[str]) -> None:
        """Freeze these layers, and unfreeze the others."""
        for layer in FREEZABLE:
            self.get_submodule(layer).requires_grad_(layer not in layers)


class NormalizedMomentum(torch.optim.Optimizer):
    """Needs whole tensors, as Muon and LARS do, so ZeRO cannot divide them by rows."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    momentum = self.state[p].setdefault("momentum", torch.zeros_like(p))
                    momentum.mul_(0.8).add_(p.grad)
                    p.sub_(group["lr"] * momentum / (momentum.norm() + 0.1))


# With its default epsilon, Adam would magnify the rounding errors of gradients near zero.
OPTIMIZERS = {
    "momentum": partial(torch.optim.SGD, lr=0.02, momentum=0.9, weight_decay=0.01),
    "sgd": partial(torch.optim.SGD, lr=0.05),
    "adam": partial(torch.optim.Adam, lr=0.01, eps=0.01),
    "adamw": partial(torch.optim.AdamW, lr=0.01, eps=0.01, weight_decay=0.1),
    "normalized": partial(NormalizedMomentum, lr=0.05),
}


def make_optimizer(model: Model, options: Options) -> torch.optim.Optimizer:
    parameters = list(model.parameters())
    groups = [{"params": parameters}]
    if options.two_groups:
        groups = [{"params": parameters[0::2]}, {"params": parameters[1::2], "lr": 0.03}]
    return OPTIMIZERS[options.optimizer](groups)


def make_scheduler(
    optimizer: torch.optim.Optimizer, options: Options
) -> torch.optim.lr_scheduler.LRScheduler | None:
    return torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.8) if options.scheduler else None


#: The options of DiLoCo's outer optimizer, and the step after which post-local SGD is local.
OUTER_LR, OUTER_MOMENTUM, POST_LOCAL_START = 0.7, 0.5, 3
#: Clipping to this norm changes nearly every gradient.
MAX_NORM = 0.2
