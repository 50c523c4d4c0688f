"""Round robin in elastic jobs, where the rank that has the common model may be lost."""

from typing import Any

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.strategies.average import WeightedAverage
from hpc_dl.strategies.base import Setting, StepResult, StrategyRunner
from hpc_dl.strategies.elastic import elastic_communicator
from hpc_dl.sync import Traffic


class ElasticRoundRobin(StrategyRunner):
    """Each rank has the common model, and gets each change of it: as many bytes as an all-reduce.

    Only the rank whose turn it is goes on from it, as where the model goes from rank to rank.
    """

    def __init__(self, setting: Setting):
        self._model, self._comm = setting.model, elastic_communicator(setting.group)
        self._average = WeightedAverage(setting)
        self._common = self._model.weights()
        self._base = self._common.copy()
        """The common model after this rank's last turn."""
        self._steps = self._turns = self._alone = 0

    def step(self, samples: float) -> StepResult:
        """Train alone, and update the common model with what the rank in turn has learned."""
        self._model.apply()
        self._steps += 1
        self._alone += 1
        before, alone = self.traffic(), self._alone
        self._take_turn(leaving=False)
        return self.receipt(before, self._turns, alone - 1)

    def _take_turn(self, leaving: bool) -> bool:
        """Let the next rank update the common model; return whether no rank trains any more."""
        members = self._comm.agreed_members
        is_own = members[self._turns % len(members)] == self._comm.member.number
        average = self._average(self._learned(), float(is_own), leaving)
        self._turns += 1
        if average.has_weight:  # else that rank was lost
            self._common += average.values / average.values.dtype.type(len(members))
        if is_own:
            self._go_on()
        return average.all_left

    def _learned(self) -> Array:
        return self._model.weights() - self._base

    def _go_on(self) -> None:
        """Continue from the common model."""
        self._base = self._common.copy()
        self._model.assign(self._common)
        self._alone = 0

    def finish(self) -> None:
        """Take turns until no rank trains any more, and add what all have learned since theirs."""
        while not self._take_turn(leaving=True):
            pass
        self._common += self._average(self._learned(), 1.0, leaving=True).values
        self._go_on()

    def common_part(self) -> Array:
        return self._common + self._learned()

    def traffic(self) -> Traffic:
        return self._average.traffic()._replace(steps=self._steps)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank; all ranks call this after the same step."""
        return {
            "steps": self._steps,
            "turns": self._turns,
            "alone": self._alone,
            "common": self._common.copy(),
            "base": self._base.copy(),
            "compression": self._average.state(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._steps, self._turns = int(state["steps"]), int(state["turns"])
        self._alone = int(state["alone"])
        self._common = np.array(state["common"], self._common.dtype)
        self._base = np.array(state["base"], self._base.dtype)
        self._average.load(state["compression"])
