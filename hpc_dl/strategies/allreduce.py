"""Gradient all-reduce as a strategy: weighted by sample counts, or delayed by one step."""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar

import numpy as np

from hpc_dl.comm import Work
from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy
from hpc_dl.errors import OptionError
from hpc_dl.strategies import flat
from hpc_dl.strategies.average import AverageResult, WeightedAverage
from hpc_dl.strategies.base import Model, Setting, StepResult, Strategy, StrategyRunner, Travels
from hpc_dl.strategies.flat import Flat, takes_tensors
from hpc_dl.sync import Traffic
from hpc_dl.sync.chunks import ChunkedStep, Chunks, backward_chunks
from hpc_dl.sync.ordered_calls import OrderedCalls, run_now
from hpc_dl.sync.speculation import SendPredictor
from hpc_dl.world import CallSignature
from hpc_dl.world.collectives import GradientCollectives


@dataclass(frozen=True)
class AllReduce(Strategy):
    """Step with the average gradient of all ranks.

    With ``delayed=1``, each step applies the previous step's average while the new gradients are
    reduced (Zinkevich et al., "Slow learners are fast", NeurIPS 2009). With either option, ranks
    are weighted by their samples and may take different numbers of steps. Without options, the
    adapters reduce the gradients themselves and no runner is created.

    Adaptive optimizers are refused with ``delayed=1``, unless ``unchecked`` is set.
    """

    delayed: int = 0
    weighted: bool = False
    # Checkpoints store the repr, and adding this option must not restart the strategy.
    unchecked: bool = field(default=False, repr=False, compare=False)

    name: ClassVar[str] = "allreduce"
    summary: ClassVar[str] = "step with the average gradient (delayed=1: that of the previous step)"
    travels: ClassVar[Travels] = Travels.GRADIENT

    def __post_init__(self) -> None:
        if self.delayed not in (0, 1):
            raise OptionError(f"delayed={self.delayed}; valid: 0 or 1 step")

    @takes_tensors
    def begin(self, setting: Setting) -> StrategyRunner:
        return AllReduceRunner(setting, self.delayed)


class AllReduceRunner(StrategyRunner):
    """Applies the same average gradient on every rank, so the weights never diverge."""

    def __init__(self, setting: Setting, delayed: int):
        self._model = setting.model
        self._delayed = delayed
        self._comm = setting.group.comm
        self._device = flat.device_of(self._model)
        chunks = chunks_of(self._model, setting.policy)
        # After a rank failure, the ranks would disagree on how much of a round they have sent.
        # Without a communication thread, backward would wait for the slowest rank.
        is_threaded = isinstance(self._comm, BaseCommunicator) and self._comm.threaded
        overlaps = len(chunks) > 1 and is_threaded and not (delayed or setting.group.is_elastic)
        self.overlapped = OverlappedAverage(setting, chunks) if overlaps else None
        """Receives gradients during backward, if they can be overlapped."""
        self._average = self.overlapped or WeightedAverage(setting)
        self._steps = 0
        self._version = 0
        self._is_reducing = False
        self._reduced: AverageResult | None = None
        """An average that no step has used yet."""
        self._collectives = GradientCollectives()

    def step(self, samples: float) -> StepResult:
        """Reduce this gradient, and apply its average or, if delayed, the previous one."""
        self._steps += 1
        before = self.traffic()
        self._reduce(self._model.gradient, samples, leaving=False)
        return self.receipt(before, self._version, self._delayed)

    def finish(self) -> None:
        """Take part in the remaining steps of the ranks that still train."""
        self.follow(math.inf)

    @property
    def version(self) -> int:
        """The number of averages that have been applied, which is the same on all ranks."""
        return self._version

    def follow(self, last_version: float) -> None:
        """Apply the other ranks' gradients until all have finished, or up to ``last_version``."""
        version = self._version
        zeros = flat.zeros(self._model.unit.size, self._model.dtype, self._device)
        while self._version < last_version and not self._reduce(lambda: zeros, 0.0, leaving=True):
            pass
        # The learning rate schedule does not advance on a rank that has finished, so use the
        # weights of the rank that finished last.
        last = int(np.argmax(self._comm.allgather_into_array(np.array([version]))))
        self._model.assign(self._comm.broadcast(self._model.weights(), last))

    def _reduce(self, gradient: Callable[[], Flat], weight: float, leaving: bool) -> bool:
        """Reduce a gradient and apply an average; return whether all ranks have finished."""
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
        if self._average.weights_differ():
            self._collectives.refuse_unequal_weights()
        self._collectives.reset()
        if average is None:
            return False
        if average.has_weight:
            self._model.apply(average.values, touched=average.touched)
            self._version += 1
        if average.all_left:
            self._result()  # This last round carried no gradient.
            self._reduced = None
        return average.all_left

    def _result(self) -> AverageResult | None:
        if self._is_reducing:
            self._reduced, self._is_reducing = self._average.result(bool(self._delayed)), False
        return self._reduced

    def wait(self) -> None:
        """Complete the delayed all-reduce of the last step, if there is one. Collective."""
        self._result()

    def drop_residuals(self) -> None:
        """Discard the gradients that compression has not sent yet."""
        self._average.drop_residuals()

    def traffic(self) -> Traffic:
        return self._average.traffic()._replace(steps=self._steps)

    def state_dict(self) -> dict[str, Any]:
        """Return the counters, the residuals, and the average that the next step will apply."""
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
            touched = np.full(len(self._model.unit.segments), state["touched"], bool)
            values = flat.copy_to(values, self._model.dtype, self._device)
            self._reduced = AverageResult(values, True, False, touched)
        self._average.load(state["compression"])


def chunks_of(model: Model, policy: Policy) -> Chunks:
    """Split a model's gradients into the chunks that are sent during backward."""
    itemsize = np.dtype(model.dtype).itemsize
    return backward_chunks([segment.size * itemsize for segment in model.unit.segments], policy)


class OverlappedAverage(WeightedAverage):
    """A weighted average that starts during backward; see ``hpc_dl.sync.speculation``.

    Ranks that start a round during backward issue the same collectives as those that start it in
    the step. A rank sends early only after a step whose gradients were final on all ranks, and in
    which no other collective ran between backward and the step: if ranks have different gradients,
    such a collective would come in a different order.
    """

    def __init__(self, setting: Setting, chunks: Chunks):
        super().__init__(setting, [number for chunk in chunks for number in chunk])
        self.chunks: Chunks | None = chunks
        """The chunks to offer during backward; None once this rank's were not final."""
        self.is_final = False
        """Whether backward has offered all chunks of the next step, and they are unchanged."""
        self._calls: int | None = None
        """The group's number of collectives when the first chunk of this step was offered."""
        self._round: _EarlyRound | None = None
        self._predictor = SendPredictor()

    def begin(self, weight: float) -> ChunkedStep | None:
        """Return the round that takes this backward pass's chunks, or None to wait for the step.

        The arrays must not change until the step.
        """
        if self._calls is None and self.chunks is not None:
            self._calls = self._group.calls
            if self._predictor.should_send():
                self._round = _EarlyRound(self, self.chunks, weight)
        return self._round

    def submit(self, call: Callable[[], object]) -> Work:
        """Start one call of an early round, in order with the other collectives."""
        # Device collectives are issued by the calling thread; they do not block it.
        return self.comm.submit(call) if self._device is None else run_now(call)

    def end(
        self, gradient: Callable[[], Flat], weight: float, leaving: bool, touched: Array
    ) -> AverageResult:
        """Confirm or repeat an early round, and return the average of the step.

        Args:
            gradient: Returns the flat gradient; it is called only if that must be sent now.
        """
        early, calls, is_final, began = self._round, self._calls, self.is_final, time.perf_counter()
        self._round, self._calls, self.is_final = None, None, False
        if early is None:
            is_final = is_final and calls == self._group.calls
            self.start(gradient(), weight, leaving, touched, (False, is_final or leaving))
        else:
            is_final = early.complete() and is_final and weight == early.weight
            self._wait_seconds += time.perf_counter() - began
            self._began = began
        if calls is not None and not is_final:
            self.chunks = None
        are_early, are_final = self._flags.T.astype(bool)
        if are_early.any():
            own = [early is None or is_final, is_final or leaving]
            call = CallSignature("average", f"{self._reducers.label}.end")
            start = time.perf_counter()
            are_valid, are_final = self._exchange(call, own, touched).T.astype(bool)
            self._wait_seconds += time.perf_counter() - start
            if not are_valid.all():
                self._buckets.reducer.finish()
                self.start(gradient(), weight, leaving, touched, (False, False))
        result = self.result()
        self._predictor.record(bool(are_final.all()) and not result.all_left)
        return result


class _EarlyRound(ChunkedStep):
    """Performs ``WeightedAverage.start`` chunk by chunk, during backward.

    On the host this runs on the communication thread, so backward waits for no other rank. On an
    accelerator the ranks meet once, at the first chunk, while the device keeps computing.
    """

    def __init__(self, average: OverlappedAverage, chunks: Chunks, weight: float):
        super().__init__((), chunks)
        self.weight = weight
        self._average = average
        self._calls = OrderedCalls()
        self._calls.submit(
            average.submit, partial(average.exchange_weights, weight, False, None, (True, False))
        )

    def _add(self, numbers: Sequence[int], gradients: Sequence[Any]) -> None:
        self._calls.submit(self._average.submit, partial(self._average.send, numbers, gradients))

    def complete(self) -> bool:
        """Send zeros for missing chunks and wait; return whether one pass supplied all chunks."""
        is_whole = self.added == len(self.chunks) and not self.is_mixed
        while self.added < len(self.chunks):
            self.add(self.added, [None] * len(self.chunks[self.added]))
        self._calls.wait()
        return is_whole
