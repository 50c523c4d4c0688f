"""Add up the gradients of several backward passes, so that a Keras optimizer steps less often."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import keras
import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm import Op
from hpc_dl.errors import OptionError
from hpc_dl.keras.backend import NAME, dense, outside_graph, to_numpy
from hpc_dl.sync.options import is_overwritten_by_gradient

ApplyStep = Callable[[list[Any]], None]


class BackwardPasses(NamedTuple):
    """How many backward passes make one step, and whether their gradients are averaged."""

    number: int
    average: bool


class AccumulationState(NamedTuple):
    """What the passes of an incomplete step have added up; empty between steps."""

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
    """Sums of the gradients of one optimizer, in variables that Keras does not save."""

    def __init__(
        self, variables: Sequence[Any], passes: int, average: bool, like: Sequence[Any] = ()
    ):
        """Create the sums.

        Args:
            variables: the variables of the gradients, in their order.
            passes: the number of backward passes of a step.
            average: divide them by ``passes``.
            like: variables with the shapes of the gradients, if these have only some rows.
        """
        self._passes, self._average = passes, average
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
        """Check that these are the variables whose gradients are added up.

        Raises:
            OptionError: others, or in another order.
        """
        known = [id(v) for v in self._variables]
        if known != [id(v) for v in variables]:
            raise OptionError(
                f"apply() was first called with {_list_variables(self._variables)} and now with "
                f"{_list_variables(variables)}; with backward_passes_per_step give the same "
                "variables in the same order each time"
            )

    def add(self, gradients: Sequence[Any], step: ApplyStep) -> None:
        """Add gradients, None where there is none; call ``step`` with the sums in the last pass."""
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
            keras.ops.cond(is_last, lambda: self._apply(step), lambda: None)
        elif self._count.value == self._passes:
            self._apply(step)

    def state(self) -> AccumulationState:
        """Return what the passes since the last step have added up."""
        passes = self._count.value if NAME == "torch" else int(to_numpy(self._count))
        if not passes:
            return AccumulationState()
        sums = tuple(np.array(to_numpy(s)) for s in self._sums)
        return AccumulationState(passes, tuple(sorted(self._seen)), sums)

    def load_state(self, state: AccumulationState) -> None:
        """Continue from what ``state`` returned."""
        with outside_graph():
            self._count.assign(state.passes)
            self._seen.update(state.seen)
            for i, s in enumerate(self._sums):
                s.assign(state.sums[i] if state.passes else keras.ops.zeros_like(s))

    def _apply(self, step: ApplyStep) -> None:
        """Call ``step`` with the sums, and clear them."""
        sums = [
            None
            if i not in self._seen
            else s.value / self._passes
            if self._average and not is_overwritten_by_gradient(v)
            else keras.ops.convert_to_tensor(s)
            for i, (s, v) in enumerate(zip(self._sums, self._variables, strict=True))
        ]
        step(sums)
        for s in self._sums:
            s.assign(keras.ops.zeros_like(s))
        self._count.assign(0)


class Accumulation:
    """The passes of one optimizer; the first one makes the sums."""

    def __init__(self, passes: BackwardPasses, op: Op):
        """Begin with no pass; ``op`` combines the gradients of the ranks."""
        self.passes, self._op = passes, op
        self._accumulator: Accumulator | None = None
        self._loaded = AccumulationState()
        """The state with which it begins."""

    def add(self, gradients: Sequence[Any], variables: Sequence[Any], step: ApplyStep) -> None:
        """Add gradients; see ``Accumulator``.

        Raises:
            OptionError: other variables than before.
        """
        if self._accumulator is None:
            self._accumulator = self._make(variables)
            self._start()
        self._accumulator.check(variables)
        self._accumulator.add(gradients, step)

    def state(self) -> AccumulationState:
        """Return what the passes since the last step have added up."""
        if self._accumulator is None:
            return self._loaded
        return self._from_accumulator(self._accumulator.state())

    def load(self, states: Sequence[AccumulationState], rank: int, size: int) -> None:
        """Continue from the states of all ranks; see ``accumulation_of_rank``."""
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
    """Return the state from which a rank continues, were the ranks as many as now or not.

    The total of all ranks stays the same.

    Args:
        states: of all ranks that saved, by rank; empty: a step begins.
        rank: this rank.
        size: the number of ranks now.
        op: how gradients are combined.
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
