"""Strategies with local steps and periodic averaging: local SGD, DiLoCo, FedAvg and EASGD.

They share ``Periodic``, and differ in when ranks average (``due``) and in how they apply the
average (``merge``). Their arithmetic works on NumPy arrays and on device tensors alike.
"""

import math
import time
from abc import abstractmethod
from dataclasses import dataclass
from typing import Any, ClassVar

from hpc_dl.compress.random import generator
from hpc_dl.strategies import checks, flat
from hpc_dl.strategies.average import AverageResult, WeightedAverage
from hpc_dl.strategies.base import Setting, StepResult, Strategy, StrategyRunner, Travels
from hpc_dl.strategies.flat import Flat, takes_tensors
from hpc_dl.sync import Traffic


class Periodic(StrategyRunner):
    """Base class of runners that periodically average weight updates, weighted by samples."""

    def __init__(self, setting: Setting):
        """Start from the current weights, which are identical on all ranks."""
        self.model, self._comm = setting.model, setting.group.comm
        self.common: Flat = self.model.weights()
        """The weights that all ranks had after the last round, or a centre that replaces them."""
        self.steps = 0
        """Steps that this rank has taken."""
        self.rounds = 0
        """Averages so far, the same number on all ranks."""
        self.local_steps = 0
        """Steps since the last round."""
        self._samples = 0.0
        self._average = WeightedAverage(setting)

    @property
    def size(self) -> int:
        """The number of ranks, which changes in an elastic job."""
        return self._comm.size

    @property
    def meetings(self) -> int:
        """The former name of ``rounds``."""
        return self.rounds

    @abstractmethod
    def due(self, steps: int) -> bool:
        """Return whether a round is due after ``steps`` local steps."""

    def merge(self, learned: Flat, weights: Flat) -> Flat:
        """Update ``common`` and return this rank's new weights; by default, the average.

        Args:
            learned: The average of ``weights - common`` over all ranks.
            weights: This rank's weights.
        """
        self.common += learned
        return self.common

    def train(self) -> bool:
        """Take a local optimizer step, and return whether it counts in the average."""
        self.model.apply()
        return True

    def step(self, samples: float) -> StepResult:
        """Take a local step, followed by a round if one is due."""
        accepted = self.train()
        self.steps += 1
        self.local_steps += 1
        self._samples += samples if accepted else 0
        before = self.traffic()
        if self.due(self.local_steps):
            self._run_round(leaving=False)
        return self.receipt(before, self.rounds, self.local_steps, accepted)

    def finish(self) -> None:
        """Take part in the rounds of the ranks that still train, until none does."""
        while not self._run_round(leaving=True).all_left:
            pass
        self.model.assign(self.common)

    def _run_round(self, leaving: bool) -> AverageResult:
        weights = self.model.weights()
        self._average.start(weights - self.common, self._samples, leaving)
        average = self._average.result()
        self.rounds += 1
        if average.has_weight:
            self.model.assign(self.merge(average.values, weights))
        self._samples, self.local_steps = 0.0, 0
        return average

    def traffic(self) -> Traffic:
        return self._average.traffic()._replace(steps=self.steps)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank between two rounds."""
        return {
            "common": flat.copy(self.common),
            "steps": self.steps,
            "meetings": self.rounds,
            "samples": self._samples,
            "alone": self.local_steps,
            "compression": self._average.state(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.common = self._from_saved(state["common"])
        self.steps, self.rounds = int(state["steps"]), int(state["meetings"])
        self._samples, self.local_steps = float(state["samples"]), int(state["alone"])
        self._average.load(state["compression"])

    def _from_saved(self, saved: Flat) -> Flat:
        return flat.copy_to(saved, self.model.dtype, flat.device_of(self.model))


# --- local SGD --------------------------------------------------------------------------


@dataclass(frozen=True)
class LocalSgd(Strategy):
    """Average the weights after every so many steps.

    With ``every=1`` and SGD, with or without momentum, this is an all-reduce of gradients. McDonald
    et al., "Distributed training strategies for the structured perceptron", 2010; Stich, "Local SGD
    converges fast and communicates little", ICLR 2019.
    """

    every: int = 8

    name: ClassVar[str] = "local_sgd"
    summary: ClassVar[str] = "train alone, average the weights every so many steps"
    travels: ClassVar[Travels] = Travels.DELTA

    def __post_init__(self) -> None:
        checks.at_least(1, every=self.every)

    def period(self, step: int) -> int:
        """Return the steps between two averages, around so many steps from the begin."""
        return self.every

    @takes_tensors
    def begin(self, setting: Setting) -> StrategyRunner:
        return _LocalSgd(setting, self)


@dataclass(frozen=True)
class PostLocal(LocalSgd):
    """Average after each step until ``start``, then every so many; ``reverse``: the other way.

    Lin et al., "Don't use large mini-batches, use local SGD", ICLR 2020.
    """

    start: int = 1000
    reverse: bool = False

    name: ClassVar[str] = "post_local"
    summary: ClassVar[str] = "average after each step at first, later every so many (or reverse)"

    def __post_init__(self) -> None:
        super().__post_init__()
        checks.at_least(0, start=self.start)

    def period(self, step: int) -> int:
        """Return 1 in the synchronous phase."""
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
    """Take a Nesterov step along the average change of the weights in ``every`` steps.

    With ``lr=1,momentum=0`` this is local SGD. Douillard et al., "DiLoCo: distributed
    low-communication training of language models", 2023.
    """

    every: int = 8
    lr: float = 0.7
    momentum: float = 0.9

    name: ClassVar[str] = "diloco"
    summary: ClassVar[str] = "train alone, then an outer Nesterov step along the average change"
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
        """Take the outer step, the same on all ranks."""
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
    """Average, weighted by samples, the models of a ``fraction`` of the ranks after each round.

    The steps of the other ranks in that round are dropped. A round has ``every`` steps; a rank
    that has not taken them after ``deadline`` seconds (0: none) averages what it has. McMahan et
    al., "Communication-efficient learning of deep networks from decentralized data", AISTATS 2017.
    """

    every: int = 8
    fraction: float = 1.0
    deadline: float = 0.0
    seed: int = 0

    name: ClassVar[str] = "fedavg"
    summary: ClassVar[str] = "rounds in which some ranks train, averaged by samples"
    travels: ClassVar[Travels] = Travels.DELTA

    def __post_init__(self) -> None:
        checks.at_least(1, every=self.every)
        checks.at_least(0, seed=self.seed)
        checks.fraction(fraction=self.fraction)
        checks.at_least(0, deadline=self.deadline)

    @property
    def repeatable(self) -> bool:
        """Whether two runs end alike: not where the clock ends a round."""
        return not self.deadline

    def clients(self, number: int, size: int) -> frozenset[int]:
        """Return the ranks that train in a round (from 0); a pure function, for all ranks."""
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
        """Take a step if this rank was drawn for the round."""
        if self.local_steps == 0:
            self._round_start = time.monotonic()
        if self._comm.rank in self._options.clients(self.rounds, self.size):
            return super().train()
        self.model.skip()
        return False

    def due(self, steps: int) -> bool:
        """Tell whether the round is over for this rank."""
        late = 0 < self._options.deadline <= time.monotonic() - self._round_start
        return late or steps >= self._options.every


# --- elastic averaging ------------------------------------------------------------------


@dataclass(frozen=True)
class Easgd(Strategy):
    """Every so many steps, draw each rank to a common centre by ``alpha``, and the centre to them.

    The centre moves by ``alpha`` times the number of ranks towards their average, not beyond it;
    it is the model at the end. Zhang, Choromanska, LeCun, "Deep learning with elastic averaging
    SGD", NeurIPS 2015.
    """

    every: int = 4
    alpha: float = 0.2

    name: ClassVar[str] = "easgd"
    summary: ClassVar[str] = (
        "train alone, pulled towards a common centre, and the centre towards the ranks"
    )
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
        """Pull this rank towards the centre, and the centre towards the average."""
        alpha = float(self._options.alpha)
        weights -= alpha * (weights - self.common)
        self.common += min(1.0, alpha * self.size) * learned
        return weights
