"""A custom strategy: average the weights often at first, and less often later.

python examples/strategies/own_strategy.py
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from hpc_dl.strategies import Setting, Strategy, Travels
from hpc_dl.strategies.periodic import Periodic
from hpc_dl.testing.strategies import train


@dataclass(frozen=True)
class Restless(Strategy):
    """Averages after 2, 4, 8, ... steps: often while the weights change fast, and rarely later."""

    longest: int = 16

    name: ClassVar[str] = "restless"
    summary: ClassVar[str] = "average the weights less and less often"
    travels: ClassVar[Travels] = Travels.DELTA

    def begin(self, setting: Setting) -> "RestlessRunner":
        """Start the strategy on one rank."""
        return RestlessRunner(setting, self.longest)


class RestlessRunner(Periodic):
    """The state of the strategy on one rank."""

    def __init__(self, setting: Setting, longest: int):
        super().__init__(setting)
        self._longest = longest

    def due(self, steps: int) -> bool:
        """Return whether to average, given the number of local steps."""
        return steps >= min(2 ** (self.rounds + 1), self._longest)

    def merge(self, learned: np.ndarray, weights: np.ndarray) -> np.ndarray:
        """Adopt the average."""
        self.common += learned
        return self.common


# Three ranks, as threads of this process, learn a linear layer.
models = train(Restless(), size=3, steps=lambda rank: 100)
print(f"distance from the weights to be learned: {models[0].distance():.5f}")
