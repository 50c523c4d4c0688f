"""Gradient accumulation for Keras optimizers (``backward_passes_per_step``)."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import keras
import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm import Op
from hpc_dl.errors import OptionError
from hpc_dl.keras.backend import NAME, dense, outside_graph, to_numpy
from hpc_dl.sync.options import is_overwritten_by_gradient

ApplyStep = Callable[[list[Any]], object]


class BackwardPasses(NamedTuple):
    """The number of backward passes per step, and whether their gradients are averaged."""

    number: int
    average: bool


class AccumulationState(NamedTuple):
    """The gradients accumulated in an incomplete step; empty between steps."""

    passes: int = 0
    seen: tuple[int, ...] = ()
    sums: tuple[NDArray[Any], ...] = ()


class _HostCounter:
    """An integer with the assignment methods of a Keras variable."""

    value = 0

    def assign(self, value: int) -> None:
        self.value = value

    def assign_add(self, value: int) -> None:
        self.value += value


class Accumulator:
    """The gradient sums of one optimizer, in variables that Keras does not save.

    Args:
        variables: The variables whose gradients are accumulated, in order.
        passes: The number of backward passes per step.
        average: Divide the sums by ``passes``.
        like: Variables with the shapes of the gradients, if the gradients are sharded.
    """

    def __init__(
        self, variables: Sequence[Any], passes: int, average: bool, like: Sequence[Any] = ()
    ):
        self._passes = passes
        self._average = average
        self._variables = list(variables)
        self._seen: set[int] = set()
        with outside_graph():
            # A graph needs a variable. On torch, reading one would wait for the device.
            self._count: Any = (
                _HostCounter()
                if NAME == "torch"
                else keras.Variable(0, dtype="int32", trainable=False, name="passes")
            )
            self._sums = [
                keras.Variable(
                    keras.ops.zeros(v.shape, v.dtype), dtype=v.dtype, trainable=False, name="sum"
                )
                for v in like or variables
            ]

    def check(self, variables: Sequence[Any]) -> None:
        """Check that these are the variables whose gradients are accumulated.

        Raises:
            OptionError: The variables or their order have changed.
        """
        known = [id(v) for v in self._variables]
        if known != [id(v) for v in variables]:
            raise OptionError(
                f"apply() was first called with {_list_variables(self._variables)} and now with "
                f"{_list_variables(variables)}; with backward_passes_per_step, pass the same "
                "variables in the same order each time"
            )

    def add(
        self, gradients: Sequence[Any], step: ApplyStep, otherwise: Callable[[], object]
    ) -> Any:
        """Add the gradients that are not None, and call ``step`` with the sums in the last pass.

        Args:
            otherwise: Called in the other passes.
        """
        for i, gradient in enumerate(gradients):
            if gradient is None:
                continue
            self._seen.add(i)
            value = keras.ops.cast(dense(gradient), self._sums[i].dtype)
            if is_overwritten_by_gradient(self._variables[i]):
                self._sums[i].assign(keras.ops.maximum(self._sums[i], value))
            else:
                self._sums[i].assign_add(value)
        self._count.assign_add(1)
        if NAME != "torch":
            is_last = keras.ops.equal(self._count, self._passes)

            def skip() -> None:
                otherwise()

            keras.ops.cond(is_last, lambda: self._apply(step), skip)
        elif self._count.value == self._passes:
            self._apply(step)

    def state(self) -> AccumulationState:
        """Return the gradients accumulated since the last step."""
        passes = self._count.value if NAME == "torch" else int(to_numpy(self._count))
        if not passes:
            return AccumulationState()
        sums = tuple(np.array(to_numpy(s)) for s in self._sums)
        return AccumulationState(passes, tuple(sorted(self._seen)), sums)

    def load_state(self, state: AccumulationState) -> None:
        """Load a state that ``state`` returned."""
        with outside_graph():
            self._count.assign(state.passes)
            self._seen.update(state.seen)
            for i, s in enumerate(self._sums):
                s.assign(state.sums[i] if state.passes else keras.ops.zeros_like(s))

    def _apply(self, step: ApplyStep) -> None:
        """Call ``step`` with the sums, and clear them."""
        sums: list[Any] = []
        for i, (s, v) in enumerate(zip(self._sums, self._variables, strict=True)):
            if i not in self._seen:
                sums.append(None)
            elif self._average and not is_overwritten_by_gradient(v):
                sums.append(s.value / self._passes)
            else:
                sums.append(keras.ops.convert_to_tensor(s))
        step(sums)
        for s in self._sums:
            s.assign(keras.ops.zeros_like(s))
        self._count.assign(0)


class Accumulation:
    """Creates an ``Accumulator`` in the first pass, and keeps a loaded state until then."""

    def __init__(self, passes: BackwardPasses, op: Op):
        self.passes = passes
        self._op = op
        self._accumulator: Accumulator | None = None
        self._loaded = AccumulationState()
        """The state with which the accumulator will start."""

    def add(
        self,
        gradients: Sequence[Any],
        variables: Sequence[Any],
        step: ApplyStep,
        otherwise: Callable[[], object] = lambda: None,
    ) -> Any:
        """Add the gradients of one pass; see ``Accumulator.add``.

        Raises:
            OptionError: The variables have changed since the first pass.
        """
        if self._accumulator is None:
            self._accumulator = self._make(variables)
            self._start()
        self._accumulator.check(variables)
        return self._accumulator.add(gradients, step, otherwise)

    def state(self) -> AccumulationState:
        """Return the gradients accumulated since the last step."""
        if self._accumulator is None:
            return self._loaded
        return self._from_accumulator(self._accumulator.state())

    def load(self, states: Sequence[AccumulationState], rank: int, size: int) -> None:
        """Load this rank's share of the saved states; see ``accumulation_of_rank``."""
        self._loaded = accumulation_of_rank(states, rank, size, self._op)
        self._start()

    def _start(self) -> None:
        if self._accumulator is not None:
            loaded, self._loaded = self._loaded, AccumulationState()
            with outside_graph():
                self._accumulator.load_state(self._to_accumulator(loaded))

    def _make(self, variables: Sequence[Any]) -> Accumulator:
        return Accumulator(variables, *self.passes)

    def _to_accumulator(self, state: AccumulationState) -> AccumulationState:
        return state

    def _from_accumulator(self, state: AccumulationState) -> AccumulationState:
        return state


def accumulation_of_rank(
    states: Sequence[AccumulationState], rank: int, size: int, op: Op
) -> AccumulationState:
    """Return the state from which a rank resumes; the world size may have changed.

    The reduced gradient of all ranks stays the same.

    Args:
        states: The saved state of each rank. If empty, a new step starts.
        rank: This rank.
        size: The current world size.
        op: The reduction op of the gradients.
    """
    if len(states) == size:
        return states[rank]
    if not states:
        return AccumulationState()
    share = len(states) / size if op is Op.SUM else 1.0
    by_variable = zip(*(state.sums for state in states), strict=True)
    sums = tuple((np.mean(sums, axis=0) * share).astype(sums[0].dtype) for sums in by_variable)
    return states[0]._replace(sums=sums)


def _list_variables(variables: Sequence[Any]) -> str:
    shown = ", ".join(str(getattr(v, "path", v.name)) for v in variables[:3])
    return f"{len(variables)} variables ({shown}{', ...' if len(variables) > 3 else ''})"
