"""All-reduce of gradients that is weighted by samples, or overlaps with the next step."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.errors import OptionError
from hpc_dl.strategies import flat
from hpc_dl.strategies.average import AverageResult, WeightedAverage
from hpc_dl.strategies.base import Setting, StepResult, Strategy, StrategyRunner, Travels
from hpc_dl.strategies.flat import Flat, takes_tensors
from hpc_dl.strategies.overlapped import OverlappedAverage, chunks_of
from hpc_dl.sync import Traffic


@dataclass(frozen=True)
class AllReduce(Strategy):
    """Step with the average gradient of all ranks.

    With ``delayed=1`` each step takes the average of the step before, while the new gradients are
    reduced. Zinkevich et al., "Slow learners are fast", NeurIPS 2009. With either option ranks
    count by their samples, and may take different numbers of steps. Without any the adapters reduce
    gradients by themselves.
    """

    delayed: int = 0
    weighted: bool = False

    name: ClassVar[str] = "allreduce"
    summary: ClassVar[str] = "step with the average gradient (delayed=1: of the step before)"
    travels: ClassVar[Travels] = Travels.GRADIENT

    def __post_init__(self) -> None:
        if self.delayed not in (0, 1):
            raise OptionError(f"delayed={self.delayed}; valid: 0 or 1 step")

    @takes_tensors
    def begin(self, setting: Setting) -> StrategyRunner:
        return AllReduceRunner(setting, self.delayed)


class AllReduceRunner(StrategyRunner):
    """All ranks take the same steps, so they have the same weights all the time."""

    def __init__(self, setting: Setting, delayed: int):
        self._model, self._delayed, self._comm = setting.model, delayed, setting.group.comm
        self._device = flat.device_of(self._model)
        chunks = chunks_of(self._model, setting.policy)
        # After a loss the ranks would disagree on how much of a round they have sent. Without a
        # thread, backward would wait for the slowest rank.
        is_elastic = isinstance(self._comm, ElasticCommunicator)
        is_threaded = isinstance(self._comm, BaseCommunicator) and self._comm.threaded
        overlaps = len(chunks) > 1 and is_threaded and not (delayed or is_elastic)
        self.overlapped = OverlappedAverage(setting, chunks) if overlaps else None
        """Takes gradients during backward."""
        self._average = self.overlapped or WeightedAverage(setting)
        self._steps, self._version = 0, 0
        self._is_reducing = False
        self._reduced: AverageResult | None = None
        """An average that no step has used yet."""

    def step(self, samples: float) -> StepResult:
        """Reduce this gradient, and step with it or with the last one."""
        self._steps += 1
        before = self.traffic()
        self._reduce(self._model.gradient, samples, leaving=False)
        return self.receipt(before, self._version, self._delayed)

    def finish(self) -> None:
        """Take the last steps with the ranks that still train."""
        version = self._version
        zeros = flat.zeros(self._model.unit.size, self._model.dtype, self._device)
        while not self._reduce(lambda: zeros, 0.0, leaving=True):
            pass
        # The schedule of learning rates does not advance on a rank that has left: take the weights
        # of the rank that left last.
        last = int(np.argmax(self._comm.allgather_into_array(np.array([version]))))
        self._model.assign(self._comm.broadcast(self._model.weights(), last))

    def _reduce(self, gradient: Callable[[], Flat], weight: float, leaving: bool) -> bool:
        """Reduce a gradient and step with an average; return whether no rank trains any more."""
        average = self._result() if self._delayed else None
        touched = self._model.touched() & (not leaving)
        if self.overlapped is not None:
            average = self.overlapped.end(gradient, weight, leaving, touched)
        else:
            self._average.start(gradient(), weight, leaving, touched)
            self._is_reducing = True
            if not self._delayed:
                average = self._result()
        self._reduced = None
        if average is None:
            return False
        if average.has_weight:
            self._model.apply(average.values, touched=average.touched)
            self._version += 1
        if average.all_left:
            self._result()  # This last round was without a gradient.
            self._reduced = None
        return average.all_left

    def _result(self) -> AverageResult | None:
        if self._is_reducing:
            self._reduced, self._is_reducing = self._average.result(bool(self._delayed)), False
        return self._reduced

    def traffic(self) -> Traffic:
        return self._average.traffic()._replace(steps=self._steps)

    def state_dict(self) -> dict[str, Any]:
        """Return the average gradient for the next step."""
        average = self._result()
        return {
            "steps": self._steps,
            "version": self._version,
            "due": None if average is None else flat.copy(average.values),
            "touched": None if average is None else average.touched.copy(),
            "compression": self._average.state(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._result()
        self._steps, self._version = int(state["steps"]), int(state["version"])
        values = state["due"]
        if values is None:
            self._reduced = None
        else:
            touched = state.get("touched")  # Checkpoints of 0.1 have none.
            if touched is None:
                touched = np.ones(len(self._model.unit.segments), bool)
            values = flat.copy_to(values, self._model.dtype, self._device)
            self._reduced = AverageResult(values, True, False, np.array(touched))
        self._average.load(state["compression"])
