"""Round robin: the common model goes from rank to rank in a fixed order.

Langford, Smola, Zinkevich, "Slow learners are fast", NeurIPS 2009, section 2.
"""

from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import numpy as np

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.strategies.average import WeightedAverage
from hpc_dl.strategies.base import Setting, StepResult, Strategy, StrategyRunner, Travels
from hpc_dl.strategies.codecs import ArrayCodec, DeltaCodec
from hpc_dl.strategies.messages import MessageChannel, elastic_communicator, message_communicator
from hpc_dl.sync import Traffic

#: Kinds of messages: the common model, and that no rank trains any more.
_MODEL, _END = 1, 2


@dataclass(frozen=True)
class RoundRobin(Strategy):
    """Each rank in turn adds what it has learned to the common model, and goes on from there.

    A rank's turn comes after as many steps as there are ranks; meanwhile it trains alone. Its
    change is divided by the number of ranks, as in an average.
    """

    name: ClassVar[str] = "round_robin"
    summary: ClassVar[str] = "the common model visits the ranks in a fixed order"
    travels: ClassVar[Travels] = Travels.WEIGHTS
    messages: ClassVar[bool] = True

    @property
    def elastic(self) -> bool:
        """Return True: each rank has the common model then."""
        return True

    def begin(self, setting: Setting) -> StrategyRunner:
        if setting.group.is_elastic:
            return ElasticRoundRobin(setting)
        return _RoundRobin(setting)


class _Turn(NamedTuple):
    """A rank's turn with the common model."""

    common: Array
    finished: int
    """How many ranks in a row had taken their last step."""
    all_finished: bool = False
    """Whether no rank trains any more; ``finished`` then counts the ranks that know it."""


class _RoundRobin(StrategyRunner):
    """One rank in the circle; the model begins at rank 0."""

    def __init__(self, setting: Setting):
        self._model = setting.model
        comm = message_communicator(setting.group, "round_robin")
        self._comm, self._rank, self._size = comm, comm.rank, comm.size
        self._previous, self._next = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
        self._channel = MessageChannel(comm)
        self._unit, self._policy = setting.model.unit, setting.policy
        self._steps, self._turns = 0, 0
        self._begin(self._model.weights())

    def _begin(self, weights: Array) -> None:
        """Begin a training period with weights that all ranks have."""
        self._period_steps = 0
        self._base = weights.copy()
        """The common model after this rank's last turn."""
        self._residual = np.zeros_like(weights)
        """What compression has left out of the common model."""
        self._sent = DeltaCodec(self._codec(self._rank), weights)
        self._received = DeltaCodec(self._codec(self._previous), weights)
        self._waiting_turn = _Turn(self._base, 0) if self._rank == 0 else None
        """A turn whose model is here already."""

    def _codec(self, sender: int) -> ArrayCodec:
        return ArrayCodec(self._unit, self._model.dtype, self._policy, sender)

    def step(self, samples: float) -> StepResult:
        """Train alone, and update the common model if it is this rank's turn."""
        self._model.apply()
        before = self.traffic()
        if self._is_next():
            self._take(self._next_turn(), finished=False)
        self._steps += 1
        self._period_steps += 1
        alone = (self._period_steps - 1 - self._rank) % self._size
        return self.receipt(before, self._turns, alone)

    def _is_next(self) -> bool:
        return self._period_steps % self._size == self._rank

    def _next_turn(self) -> _Turn:
        """Wait for the common model, unless it is here."""
        turn, self._waiting_turn = self._waiting_turn, None
        if turn is None:
            message = self._channel.receive(self._previous)
            all_finished = message.kind == _END
            common = self._base if all_finished else self._received.decode(message.body)
            turn = _Turn(common, message.number, all_finished)
        return turn

    def _take(self, turn: _Turn, finished: bool) -> Array:
        """Update the common model, send it on, and continue from it."""
        weights = self._model.weights()
        learned = (weights - self._base) / weights.dtype.type(self._size)
        common: Array = turn.common + learned + self._residual
        in_a_row = (turn.finished + 1) * finished
        self._turns += 1
        self._residual = np.zeros_like(common)
        if in_a_row < self._size:
            body = self._sent.encode(common)
            self._channel.send(self._next, _MODEL, in_a_row, body=body, dense=common.nbytes)
            self._residual = common - self._sent.known
        self._base = common.copy()
        self._model.assign(common)
        return common

    def finish(self) -> None:
        """Send the common model on until all ranks in a row have taken their last step."""
        last = np.zeros_like(self._base)
        while not (turn := self._next_turn()).all_finished:
            common = self._take(turn, finished=True)
            if turn.finished + 1 >= self._size:
                last, turn = common, _Turn(common, 0, all_finished=True)
                break
        if turn.finished + 1 < self._size:
            self._channel.send(self._next, _END, turn.finished + 1)
        self._channel.flush()
        self._comm.allreduce(last, Op.SUM)  # Only one rank has it; the others add zeros.
        residuals = self._comm.allreduce(self._residual, Op.SUM)
        self._model.assign(last + residuals)
        self._begin(last + residuals)

    def traffic(self) -> Traffic:
        channel = self._channel
        return Traffic(self._steps, channel.bytes_sent, channel.wait_seconds, channel.bytes_dense)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank; all ranks call this after the same step."""
        if self._waiting_turn is None and self._is_next():
            self._waiting_turn = self._next_turn()
        return {
            "steps": self._steps,
            "turns": self._turns,
            "period": self._period_steps,
            "base": self._base.copy(),
            "left": self._residual.copy(),
            "sent": self._sent.state(),
            "received": self._received.state(),
            "held": None if self._waiting_turn is None else self._waiting_turn.common.copy(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._steps, self._turns = int(state["steps"]), int(state["turns"])
        self._period_steps = int(state["period"])
        self._base, self._residual = np.array(state["base"]), np.array(state["left"])
        self._sent.load(state["sent"])
        self._received.load(state["received"])
        common = state["held"]
        self._waiting_turn = None if common is None else _Turn(np.array(common), 0)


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
