"""Local SGD and its variants: post-local SGD, FedAvg and EASGD.

They share the runner ``Periodic``, and differ in when the ranks average (``due``) and in how they
apply the average (``merge``). Their arithmetic works on both NumPy arrays and device tensors.
"""

import math
import time
from dataclasses import dataclass
from typing import Any, ClassVar

from hpc_dl.compress.random import generator
from hpc_dl.strategies import checks
from hpc_dl.strategies.allreduce import AllReduceRunner
from hpc_dl.strategies.base import Setting, StepResult, Strategy, StrategyRunner, Travels
from hpc_dl.strategies.flat import Flat, takes_tensors
from hpc_dl.strategies.periodic import Periodic
from hpc_dl.sync import Traffic
from hpc_dl.sync.traffic import sum_traffic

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
    """Post-local SGD: average gradients until ``start``, and weights every ``every`` steps later.

    With ``reverse``, the local steps come first. The weights are then averaged after every step.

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

    @takes_tensors
    def begin(self, setting: Setting) -> StrategyRunner:
        if self.reverse or not self.start:
            return _LocalSgd(setting, self)
        return _PostLocal(setting, self)


class _LocalSgd(Periodic):
    def __init__(self, setting: Setting, options: LocalSgd):
        super().__init__(setting, options.every)
        self._options = options

    def due(self, steps: int) -> bool:
        return steps >= self._options.period(self.earlier_steps + self.steps)


class _PostLocal(_LocalSgd):
    """Averages gradients until ``start``, so that the ranks' optimizer states stay equal, too."""

    def __init__(self, setting: Setting, options: PostLocal):
        super().__init__(setting, options)
        self._setting = setting
        self._start = options.start
        self._first: AllReduceRunner | None = AllReduceRunner(setting, delayed=0)
        """The runner of the synchronous phase, until that ends."""
        self._first_traffic = Traffic(0, 0, 0.0)

    def continue_after(self, steps: int) -> None:
        super().continue_after(steps)
        if steps >= self._start:
            self._first = None

    def step(self, samples: float) -> StepResult:
        if self._first is None:
            return super().step(samples)
        result = self._first.step(samples)
        self.steps += 1
        self.rounds = result.version
        if self.earlier_steps + result.version >= self._start:
            self._follow(self._first)
        return result

    def finish(self) -> None:
        if self._first is not None:
            self._follow(self._first)
        if self._first is None:
            super().finish()

    def _follow(self, first: AllReduceRunner) -> None:
        """Stay in the synchronous phase until it ends, or until all ranks have finished."""
        first.follow(self._start - self.earlier_steps)
        self.rounds = first.version
        self.adopt_weights()
        if self.earlier_steps + first.version >= self._start:
            self._first, self._first_traffic = None, first.traffic()
            self.earlier_steps = self._start - self.steps  # also if this rank has taken fewer

    def global_state(self) -> dict[str, Flat]:
        return super().global_state() if self._first is None else {}

    def drop_residuals(self) -> None:
        super().drop_residuals()
        if self._first is not None:
            self._first.drop_residuals()

    def traffic(self) -> Traffic:
        first = self._first_traffic if self._first is None else self._first.traffic()
        return sum_traffic([first, super().traffic()])._replace(steps=self.steps)

    def state_dict(self) -> dict[str, Any]:
        first = None if self._first is None else self._first.state_dict()
        return {**super().state_dict(), "synchronous": first}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if (first := state["synchronous"]) is None:
            self._first = None
        else:
            self._first = self._first or AllReduceRunner(self._setting, delayed=0)
            self._first.load_state_dict(first)
        super().load_state_dict(state)


def averages_gradients(runner: StrategyRunner) -> bool:
    """Return whether a runner all-reduces the gradient of its next step."""
    first = runner._first if isinstance(runner, _PostLocal) else runner
    return isinstance(first, AllReduceRunner)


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
        super().__init__(setting, options.every)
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
        super().__init__(setting, options.every)
        self._options = options

    def due(self, steps: int) -> bool:
        return steps >= self._options.every

    def merge(self, learned: Flat, weights: Flat) -> Flat:
        """Pull this rank toward the center, and the center toward the average."""
        alpha = float(self._options.alpha)
        weights -= alpha * (weights - self.common)
        self.common += min(1.0, alpha * self.size) * learned
        return weights
