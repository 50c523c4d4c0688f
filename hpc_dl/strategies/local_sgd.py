"""Local SGD and its variants: post-local SGD, DiLoCo, FedAvg and EASGD.

They share the runner ``Periodic``, and differ in when the ranks average (``due``) and in how they
apply the average (``merge``). Their arithmetic works on both NumPy arrays and device tensors.
"""

import math
import time
from dataclasses import dataclass
from typing import Any, ClassVar

from hpc_dl.compress.random import generator
from hpc_dl.strategies import checks, flat
from hpc_dl.strategies.base import Setting, Strategy, StrategyRunner, Travels
from hpc_dl.strategies.flat import Flat, takes_tensors
from hpc_dl.strategies.periodic import Periodic

# --- local SGD --------------------------------------------------------------------------


@dataclass(frozen=True)
class LocalSgd(Strategy):
    """Local SGD: average the weights every ``every`` steps.

    With ``every=1`` and SGD, with or without momentum, this is an all-reduce of gradients. McDonald
    et al., "Distributed training strategies for the structured perceptron", 2010; Stich, "Local SGD
    converges fast and communicates little", ICLR 2019.
    """

    every: int = 8

    name: ClassVar[str] = "local_sgd"
    summary: ClassVar[str] = "take local steps, and average the weights periodically"
    travels: ClassVar[Travels] = Travels.DELTA

    def __post_init__(self) -> None:
        checks.at_least(1, every=self.every)

    def period(self, step: int) -> int:
        """Return the number of local steps per round at the given step of training."""
        return self.every

    @takes_tensors
    def begin(self, setting: Setting) -> StrategyRunner:
        return _LocalSgd(setting, self)


@dataclass(frozen=True)
class PostLocal(LocalSgd):
    """Post-local SGD: average after every step until ``start``, and every ``every`` steps later.

    ``reverse`` swaps the two phases.

    Lin et al., "Don't use large mini-batches, use local SGD", ICLR 2020.
    """

    start: int = 1000
    reverse: bool = False

    name: ClassVar[str] = "post_local"
    summary: ClassVar[str] = "average after each step at first, and periodically later (or reverse)"

    def __post_init__(self) -> None:
        super().__post_init__()
        checks.at_least(0, start=self.start)

    def period(self, step: int) -> int:
        """Return the local steps per round: 1 in the synchronous phase, else ``every``."""
        return 1 if (step <= self.start) != self.reverse else self.every


class _LocalSgd(Periodic):
    def __init__(self, setting: Setting, options: LocalSgd):
        super().__init__(setting)
        self._options = options

    def due(self, steps: int) -> bool:
        return steps >= self._options.period(self.steps)


# --- DiLoCo -----------------------------------------------------------------------------


@dataclass(frozen=True)
class DiLoCo(Strategy):
    """DiLoCo: every ``every`` steps, take an outer Nesterov step along the average weight update.

    With ``lr=1,momentum=0`` this is local SGD. Douillard et al., "DiLoCo: distributed
    low-communication training of language models", 2023.
    """

    every: int = 8
    lr: float = 0.7
    momentum: float = 0.9

    name: ClassVar[str] = "diloco"
    summary: ClassVar[str] = "local steps, then an outer Nesterov step along the average update"
    travels: ClassVar[Travels] = Travels.DELTA

    def __post_init__(self) -> None:
        checks.at_least(1, every=self.every)
        checks.positive(lr=self.lr)
        checks.momentum(momentum=self.momentum)

    @takes_tensors
    def begin(self, setting: Setting) -> StrategyRunner:
        return _DiLoCo(setting, self)


class _DiLoCo(Periodic):
    def __init__(self, setting: Setting, options: DiLoCo):
        super().__init__(setting)
        self._options = options
        self._velocity = flat.zeros(len(self.common), self.model.dtype, flat.device_of(self.model))

    def due(self, steps: int) -> bool:
        return steps >= self._options.every

    def merge(self, learned: Flat, weights: Flat) -> Flat:
        """Take the outer step, which is the same on all ranks."""
        lr, momentum = float(self._options.lr), float(self._options.momentum)
        self._velocity *= momentum
        self._velocity += learned
        step = momentum * self._velocity  # the only temporary of the model's size
        step += learned
        step *= lr
        self.common += step
        return self.common

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, and the outer velocity."""
        return {**super().state_dict(), "velocity": flat.copy(self._velocity)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._velocity = self._from_saved(state["velocity"])


# --- federated averaging ----------------------------------------------------------------


@dataclass(frozen=True)
class FedAvg(Strategy):
    """Federated averaging: each round averages a ``fraction`` of the ranks, weighted by samples.

    The other ranks skip their steps in that round. A round has ``every`` steps; a rank that has not
    completed them after ``deadline`` seconds (0 for no deadline) contributes its progress so far.
    McMahan et al., "Communication-efficient learning of deep networks from decentralized data",
    AISTATS 2017.
    """

    every: int = 8
    fraction: float = 1.0
    deadline: float = 0.0
    seed: int = 0

    name: ClassVar[str] = "fedavg"
    summary: ClassVar[str] = "rounds in which sampled ranks train, averaged by sample counts"
    travels: ClassVar[Travels] = Travels.DELTA

    def __post_init__(self) -> None:
        checks.at_least(1, every=self.every)
        checks.at_least(0, seed=self.seed)
        checks.fraction(fraction=self.fraction)
        checks.at_least(0, deadline=self.deadline)

    @property
    def repeatable(self) -> bool:
        """Whether the strategy is deterministic, which it is unless a deadline ends the rounds."""
        return not self.deadline

    def clients(self, number: int, size: int) -> frozenset[int]:
        """Return the ranks that train in round ``number``, counted from 0. All ranks agree."""
        order = generator(self.seed, "fedavg", number).permutation(size)
        return frozenset(order[: math.ceil(self.fraction * size)].tolist())

    @takes_tensors
    def begin(self, setting: Setting) -> StrategyRunner:
        return _FedAvg(setting, self)


class _FedAvg(Periodic):
    def __init__(self, setting: Setting, options: FedAvg):
        super().__init__(setting)
        self._options = options
        self._round_start = time.monotonic()

    def train(self) -> bool:
        """Take a step if this rank was sampled for the round."""
        if self.local_steps == 0:
            self._round_start = time.monotonic()
        if self._comm.rank in self._options.clients(self.rounds, self.size):
            return super().train()
        self.model.skip()
        return False

    def due(self, steps: int) -> bool:
        """Return whether this rank has completed the round or missed its deadline."""
        late = 0 < self._options.deadline <= time.monotonic() - self._round_start
        return late or steps >= self._options.every


# --- elastic averaging ------------------------------------------------------------------


@dataclass(frozen=True)
class Easgd(Strategy):
    """Elastic averaging SGD: periodically pull the ranks and a center variable toward each other.

    Every ``every`` steps, each rank moves toward the center by ``alpha``. The center moves toward
    the ranks' average by ``alpha`` times the world size, but not beyond it, and is the final model.
    Zhang, Choromanska, LeCun, "Deep learning with elastic averaging SGD", NeurIPS 2015.
    """

    every: int = 4
    alpha: float = 0.2

    name: ClassVar[str] = "easgd"
    summary: ClassVar[str] = "local steps, with the ranks and a center pulled toward each other"
    travels: ClassVar[Travels] = Travels.DELTA

    def __post_init__(self) -> None:
        checks.at_least(1, every=self.every)
        checks.fraction(alpha=self.alpha)

    @takes_tensors
    def begin(self, setting: Setting) -> StrategyRunner:
        return _Easgd(setting, self)


class _Easgd(Periodic):
    def __init__(self, setting: Setting, options: Easgd):
        super().__init__(setting)
        self._options = options

    def due(self, steps: int) -> bool:
        return steps >= self._options.every

    def merge(self, learned: Flat, weights: Flat) -> Flat:
        """Pull this rank toward the center, and the center toward the average."""
        alpha = float(self._options.alpha)
        weights -= alpha * (weights - self.common)
        self.common += min(1.0, alpha * self.size) * learned
        return weights
