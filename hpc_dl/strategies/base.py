"""The interface of synchronization strategies.

A strategy is a frozen dataclass whose fields are the options of its spec string. Its ``begin``
method creates a ``StrategyRunner`` on each rank, which decides in every optimizer step what is sent
and where the optimizer runs. The runner sees the network as flat NumPy arrays, through a ``Model``,
so the same code serves PyTorch and Keras.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from types import MappingProxyType
from typing import Any, ClassVar, NamedTuple, Protocol

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy, Unit
from hpc_dl.sync import Traffic
from hpc_dl.world import Group


class Travels(StrEnum):
    """The quantity that a strategy sends over the network."""

    GRADIENT = "gradient"
    DELTA = "delta"
    WEIGHTS = "weights"


class Place(StrEnum):
    """The processes on which the user's optimizer runs."""

    WORKER = "worker"
    SERVER = "server"
    BOTH = "both"


class Setting(NamedTuple):
    """The context that ``Strategy.begin`` receives: model, ranks and compression."""

    model: "Model"
    group: Group
    policy: Policy
    """The compression to apply to messages."""
    label: str
    """A name that is unique to the optimizer and identical on all ranks."""


@dataclass(frozen=True)
class Strategy(ABC):
    """Base class for the options of a strategy. Subclasses are frozen dataclasses.

    A runner that derives from ``hpc_dl.strategies.periodic.Periodic`` keeps the global model in the
    flat array ``common``, and handles compression, uneven steps and ``finish()``. It defines two
    methods. ``due(steps)`` returns whether a round follows that many local steps.
    ``merge(learned, weights)`` applies the average update ``learned`` to ``common``, and returns
    this rank's new weights.

    A strategy restarts with a new runner when the world size changes, when layers are frozen or
    unfrozen, and when the script loads the optimizer state of another round. State that you add in
    ``state_dict`` and ``load_state_dict`` is restored on an exact resume, but a restart resets it.
    To keep an outer momentum across restarts, update it in place, and add it to the result of
    ``global_state`` under the key ``"velocity"``.
    """

    name: ClassVar[str]
    summary: ClassVar[str]
    """A one-line description."""
    travels: ClassVar[Travels]
    optimizer: ClassVar[Place] = Place.WORKER
    messages: ClassVar[bool] = False
    """Whether the strategy needs point-to-point messages."""

    @property
    def repeatable(self) -> bool:
        """Whether the strategy is deterministic because ranks synchronize at fixed steps.

        If so, two runs give the same result, a resumed run matches an uninterrupted one, and all
        ranks can save a checkpoint between any two steps.
        """
        return True

    @property
    def elastic(self) -> bool:
        """Whether the strategy supports elastic jobs, in which ranks fail and are added."""
        return not self.messages and self.optimizer is Place.WORKER

    def check(self, size: int) -> None:  # noqa: B027
        """Validate the options against the world size.

        Raises:
            OptionError: The options are not supported with ``size`` ranks.
        """

    @abstractmethod
    def begin(self, setting: Setting) -> "StrategyRunner":
        """Create this rank's runner. The weights are identical on all ranks at this point.

        Collective: every rank must call it.
        """


class StepResult(NamedTuple):
    """The outcome of one optimizer step under a strategy."""

    accepted: bool
    """Whether this rank's gradient or weight update contributes to the global model."""
    version: int
    """The number of global updates that this rank has seen, or its steps without a global model."""
    staleness: int
    """The number of global updates that the gradient has missed."""
    bytes_sent: int
    wait_seconds: float


class StrategyRunner(ABC):
    """Base class for the per-rank state and logic of a strategy."""

    lost: Mapping[int, int] = MappingProxyType({})
    """The ranks lost in the last training period, mapped to the steps that each had taken."""

    @abstractmethod
    def step(self, samples: float) -> StepResult:
        """Take one step with the model's current gradient.

        Args:
            samples: The number of samples behind the gradient, used as its weight in averages.
        """

    @abstractmethod
    def finish(self) -> None:
        """End a training period. Every rank must call it, after any number of steps.

        A rank that finishes early keeps communicating until all have finished. Afterwards all ranks
        have the same weights, and training may continue.
        """

    @abstractmethod
    def traffic(self) -> Traffic:
        """Return the steps taken, the bytes sent and the seconds spent waiting so far."""

    def common_part(self) -> Array | None:
        """Return this rank's weights if the global model is the average of all ranks' weights.

        When an elastic job admits new ranks, all restart from that average. If this returns None,
        they restart from the weights of rank 0.
        """
        return None

    def take_over(self, previous: "StrategyRunner | None") -> None:  # noqa: B027
        """Carry state over after an elastic job has admitted new ranks.

        Collective: every rank must call it.

        Args:
            previous: This rank's former runner, or None if it had none.
        """

    def receipt(
        self, before: Traffic, version: int, staleness: int = 0, accepted: bool = True
    ) -> StepResult:
        """Build the result of a step; ``before`` is ``traffic()`` from the start of the step."""
        after = self.traffic()
        sent = after.bytes_sent - before.bytes_sent
        waited = after.wait_seconds - before.wait_seconds
        return StepResult(accepted, version, staleness, sent, waited)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state as arrays and numbers, without the model and the optimizer."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:  # noqa: B027
        """Load a state that ``state_dict`` returned on this rank."""


class Model(Protocol):
    """A rank's network and optimizer, exposed to strategies as flat arrays."""

    unit: Unit
    """The position of each parameter in the flat arrays."""
    dtype: np.dtype[Any]
    """The NumPy dtype of the flat arrays."""
    whole: bool
    """Whether the optimizer needs unsplit parameters, as LAMB and clipping by norm do."""

    def gradient(self) -> Array:
        """Return a copy of the current gradient."""

    def touched(self) -> Array:
        """Return a boolean mask of the parameters that have a gradient in this step."""

    def weights(self) -> Array:
        """Return a copy of the weights."""

    def assign(self, weights: Array) -> None:
        """Replace the weights."""

    def apply(
        self,
        gradient: Array | None = None,
        rates: Array | None = None,
        touched: Array | None = None,
    ) -> None:
        """Take a step with the user's optimizer.

        Args:
            gradient: The gradient to apply. By default, this rank's own.
            rates: The result of ``rates()`` on another rank. By default, this rank's own.
            touched: Which parameters ``gradient`` applies to; by default, all. This matters because
                momentum and weight decay also move a parameter whose gradient is zero.
        """

    def skip(self) -> None:
        """Advance the optimizer's schedules for a step that is taken elsewhere."""

    def rates(self) -> Array:
        """Return the optimizer's numeric hyperparameters, such as learning rates, as float64."""

    def server(self, pieces: Sequence["Piece"], weights: Array) -> "ServerOptimizer":
        """Create an optimizer like the user's for ``pieces``, initialized with ``weights``."""

    def recipe(self) -> dict[str, Any]:
        """Return a JSON description from which another process can create that optimizer.

        The entry ``adapter`` names a module whose function ``optimizers`` turns the description
        into an ``OptimizerFactory``; ``environment`` has the environment variables that it needs.

        Raises:
            OptionError: The optimizer's class cannot be imported outside this script.
        """


class Piece(NamedTuple):
    """A slice of a parameter that one parameter server holds as a flat array."""

    name: str
    """The name of the parameter that the piece belongs to."""
    start: int
    """The index of the first element in the flat array of all parameters."""
    stop: int
    shape: tuple[int, ...]
    """The shape of the parameter, or of the rows that the piece contains."""


class ServerOptimizer(Protocol):
    """The user's optimizer, running on the pieces that one parameter server holds."""

    def step(
        self, gradient: Array, rates: Array, scale: float, touched: Array | None = None
    ) -> None:
        """Take an optimizer step.

        Args:
            gradient: The concatenated gradients of all pieces.
            rates: The result of ``Model.rates`` on the worker.
            scale: A factor for the learning rate in this step.
            touched: Which pieces have a gradient on any worker; by default, all.
        """

    def weights(self) -> Array:
        """Return the concatenated pieces. The array is valid until the next step."""

    def state_dict(self) -> dict[str, Any]:
        """Return the weights and the optimizer state as arrays and numbers."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a state that ``state_dict`` returned."""


#: Creates an optimizer like the user's for some pieces, given their initial weights.
OptimizerFactory = Callable[[Sequence[Piece], Array], ServerOptimizer]


def has_gradient(gradient: Array, places: Sequence[slice], touched: Array | None) -> Sequence[bool]:
    """Return for each piece whether it has a gradient; see ``ServerOptimizer.step``.

    A piece that no worker has touched may still have one, from a compression residual.

    >>> import numpy as np
    >>> has_gradient(np.array([0.0, 0.1]), [slice(0, 1), slice(1, 2)], np.array([False, False]))
    [False, True]
    """
    if touched is None:
        return [True] * len(places)
    pairs = zip(places, touched, strict=True)
    return [bool(has or gradient[place].any()) for place, has in pairs]
