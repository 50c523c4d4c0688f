"""Let a rank that has run out of batches go on updating its part of the variables.

The others announce each step. A rank that has called ``join`` then takes the same one, with
gradients of zero, and makes all of its calls as they do.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import keras

from hpc_dl.comm.protocol import Array
from hpc_dl.core.step_clock import clock
from hpc_dl.keras import backend
from hpc_dl.sync.parameters import unwrap_variable
from hpc_dl.world import CallSignature, Group
from hpc_dl.world.group import JoinedStep

#: Takes a step with gradients for variables.
TakeStep = Callable[[Sequence[Any], Sequence[Any]], None]


class _Announcement(NamedTuple):
    """What a rank that has joined needs to know of a step."""

    numbers: list[int]
    """Of the variables, among those that the optimizer trains."""
    are_sparse: list[bool | None]
    """For each gradient; None where there is none to reduce."""
    options: dict[str, float]
    """The numbers among the attributes of the optimizer."""
    rate: float | None = None
    """The learning rate, unless a schedule computes it."""
    counts: Mapping[str, int] = MappingProxyType({})
    """Of the calls and steps of the group: that rank has not counted those of other optimizers."""


class JoinedRank:
    """The steps of one optimizer, for ranks that have joined."""

    def __init__(
        self,
        optimizer: Any,
        group: Group,
        label: str,
        is_local: Callable[[Any], bool],
        take: TakeStep,
    ):
        """Prepare; a rank can follow the others after its first step.

        Args:
            optimizer: the one that has the slots, inside of a ``LossScaleOptimizer``.
            is_local: returns whether each rank trains a variable by itself.
            take: takes a step without announcing it.
        """
        self._optimizer, self._group, self._is_local, self._take = optimizer, group, is_local, take
        self._label, self._step = label, JoinedStep(self._hear)
        self._name, self._admission = "", 0
        """Of the announcements; it is given in the first step, and again when ranks are added."""

    def announce(self, gradients: Sequence[Any], variables: Sequence[Any]) -> None:
        """Tell ranks that have joined of a step; the optimizer is built for these variables."""
        if self._group.comm.negotiates:  # Horovod keeps them to itself.
            return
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
        rates = [rate.value] if isinstance(rate, keras.Variable) else []
        if backend.NAME == "torch":
            self._tell(step, *rates)
            return
        # Not before a gradient: a graph may yet find that its data have ended.
        first = [g for g in gradients if g is not None][-1:]
        backend.call_on_host(partial(self._tell, step), rates, after=first)

    def _tell(self, step: _Announcement, *rates: Any) -> list[Array]:
        group, admission = self._group, self._group.generation
        if not self._name or admission != self._admission:
            self._name, self._admission = group.name(f"{self._label}.step", None), admission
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
