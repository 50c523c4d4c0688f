"""Keep a rank updating its shards of a Keras optimizer after it has called ``join()``.

The active ranks announce each step. A joined rank then takes the same step with zero gradients, and
so makes the same collective calls.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays.convert import is_keras_variable
from hpc_dl.core.step_clock import clock
from hpc_dl.keras import backend
from hpc_dl.sync.parameters import unwrap_variable
from hpc_dl.world import CallSignature, Group
from hpc_dl.world.group import JoinedStep

#: Takes an optimizer step, given gradients and their variables.
TakeStep = Callable[[Sequence[Any], Sequence[Any]], None]


class _Announcement(NamedTuple):
    """Everything that a joined rank needs to repeat a step."""

    numbers: list[int]
    """The indices of the variables among the optimizer's trainable variables."""
    are_sparse: list[bool | None]
    """Whether each gradient is sparse; None if there is none to reduce."""
    options: dict[str, float]
    """The numeric attributes of the optimizer."""
    rate: float | None = None
    """The learning rate, unless a schedule computes it."""
    counts: Mapping[str, int] = MappingProxyType({})
    """The group's call and step counters; a joined rank has missed those of other optimizers."""


class JoinedRank:
    """Announces the steps of one sharded optimizer, and repeats them after ``join()``."""

    def __init__(
        self,
        optimizer: Any,
        group: Group,
        label: str,
        is_local: Callable[[Any], bool],
        take: TakeStep,
    ):
        """Set up the announcements. A rank can follow the others only after its own first step.

        Args:
            optimizer: The optimizer that has the slots, not a ``LossScaleOptimizer`` around it.
            is_local: Returns whether each rank trains a variable independently.
            take: Takes a step without announcing it.
        """
        self._optimizer = optimizer
        self._group = group
        self._is_local = is_local
        self._take = take
        self._label, self._step = label, JoinedStep(self._hear)
        self._name = ""
        """The name of the announcements, chosen in the first step and after each admission."""
        self._generation = 0

    def announce(self, gradients: Sequence[Any], variables: Sequence[Any]) -> None:
        """Announce a step to joined ranks. The optimizer must be built for these variables."""
        optimizer = self._optimizer
        number_of = {
            id(unwrap_variable(v)): n for n, v in enumerate(optimizer._trainable_variables)
        }
        step = _Announcement(
            [number_of[id(unwrap_variable(v))] for v in variables],
            [
                None if g is None or self._is_local(v) else backend.is_sparse(g)
                for g, v in zip(gradients, variables, strict=True)
            ],
            {k: v for k, v in vars(optimizer).items() if type(v) in (int, float) and k[0] != "_"},
        )
        rate = optimizer._learning_rate
        rates = [rate.value] if is_keras_variable(rate) else []
        if backend.NAME == "torch":
            self._tell(step, *rates)
            return
        # Wait for a gradient: until then, the graph may still find that its dataset is exhausted.
        first = [g for g in gradients if g is not None][-1:]
        backend.call_on_host(partial(self._tell, step), rates, after=first)

    def _tell(self, step: _Announcement, *rates: Any) -> list[Array]:
        group = self._group
        generation = self._group.generation
        if not self._name or generation != self._generation:
            self._name, self._generation = group.name(f"{self._label}.step", None), generation
            group.register(self._name, self._step)
        counts = group.counts

        def tell() -> None:
            if group.first_present is not None:  # Reading the rate waits for the device.
                rate = rates[0].item() if rates else None
                group.tell_joined(step._replace(rate=rate, counts=counts))

        with clock.reducing():
            group.run(CallSignature("update", self._name), tell)
        return []

    def _hear(self, joined: JoinedStep) -> None:
        joined.then = partial(self._follow, self._group.tell_joined())

    def _follow(self, step: _Announcement) -> None:
        optimizer = self._optimizer
        self._group.adopt_counts(step.counts)
        vars(optimizer).update(step.options)
        if step.rate is not None:
            optimizer.learning_rate = step.rate
        variables = [optimizer._trainable_variables[number] for number in step.numbers]
        zeros = [
            None if is_sparse is None else backend.zero_gradient(v, is_sparse)
            for v, is_sparse in zip(variables, step.are_sparse, strict=True)
        ]
        with backend.without_gradients():
            self._take(zeros, variables)
