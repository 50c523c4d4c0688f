"""Learning-rate schedules, as functions from the number of completed steps to a factor.

They are stateless, so a run that resumes with a different world size or number of epochs gets the
right rate for its position.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from fractions import Fraction

from hpc_dl.errors import OptionError

#: The fractions of the run at which the rate drops tenfold: epochs 30, 60 and 80 of 90.
FALLS = (Fraction(1, 3), Fraction(2, 3), Fraction(8, 9))

#: Maps the number of completed steps to the learning-rate factor of the next step.
Schedule = Callable[[int], float]


@dataclass(frozen=True)
class Cosine:
    """Cosine decay from 1, after an optional linear warm-up.

    Loshchilov and Hutter, "SGDR: stochastic gradient descent with warm restarts", 2017.

    Args:
        steps: The total number of steps.
        warmup: The number of warm-up steps.
        end: The final factor.

    >>> [round(Cosine(steps=90)(step), 3) for step in (0, 30, 45, 90)]
    [1.0, 0.75, 0.5, 0.0]
    >>> [round(Cosine(steps=94, warmup=4, end=0.1)(step), 3) for step in (0, 3, 4, 94)]
    [0.25, 1.0, 1.0, 0.1]
    """

    steps: int
    warmup: int = 0
    end: float = 0.0

    def __post_init__(self) -> None:
        if not 0 <= self.warmup < max(1, self.steps):
            raise OptionError(
                f"a warm-up of {self.warmup} steps of {self.steps} must end before training does; "
                "warm up for fewer epochs, or train for more"
            )

    def __call__(self, step: int) -> float:
        """Return the learning-rate factor of a step, which is numbered from 0."""
        if step < self.warmup:
            return (step + 1) / self.warmup
        done = (step - self.warmup) / (self.steps - self.warmup)
        return self.end + (1 - self.end) * (1 + math.cos(math.pi * done)) / 2


@dataclass(frozen=True)
class WarmupSteps:
    """A linear warm-up, followed by three tenfold drops of the learning rate.

    Goyal et al., "Accurate, large minibatch SGD: training ImageNet in 1 hour", 2017.

    Args:
        steps: The total number of steps.
        warmup: The number of warm-up steps.
        start: The initial factor, such as 1 / world size.

    >>> schedule = WarmupSteps(steps=90, warmup=4, start=0.5)
    >>> [schedule(step) for step in (0, 2, 4, 30, 60, 89)]
    [0.5, 0.75, 1.0, 0.1, 0.01, 0.001]
    """

    steps: int
    warmup: int
    start: float

    def __post_init__(self) -> None:
        if not 0 <= self.warmup <= self.steps * FALLS[0] or not 0 < self.start <= 1:
            raise OptionError(
                f"a warm-up of {self.warmup} steps of {self.steps} from a factor of "
                f"{self.start:g} is invalid: it must end within the first third of the run, and "
                "start in (0, 1]. Warm up for fewer epochs, or train for more"
            )

    def __call__(self, step: int) -> float:
        """Return the learning-rate factor of a step, which is numbered from 0."""
        if step < self.warmup:
            return self.start + (1 - self.start) * step / self.warmup
        fallen = sum(step >= part * self.steps for part in FALLS)
        return float(Fraction(1, 10**fallen))
