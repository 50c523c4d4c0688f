"""Round robin: the global model is passed from rank to rank in a fixed order.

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

#: Message kinds: the global model, and the notification that all ranks have finished.
_MODEL = 1
_END = 2


@dataclass(frozen=True)
class RoundRobin(Strategy):
    """Each rank in turn adds its update to the global model, and continues from the result.

    A rank's turn comes once every ``size`` steps, and it takes local steps in between. Its update
    is divided by the number of ranks, as in an average.
    """

    name: ClassVar[str] = "round_robin"
    summary: ClassVar[str] = "the global model visits the ranks in a fixed order"
    travels: ClassVar[Travels] = Travels.WEIGHTS
    messages: ClassVar[bool] = True

    @property
    def elastic(self) -> bool:
        """Whether elastic jobs are supported: always, as every rank then keeps the global model."""
        return True

    def begin(self, setting: Setting) -> StrategyRunner:
        if setting.group.is_elastic:
            return ElasticRoundRobin(setting)
        return _RoundRobin(setting)


class _Turn(NamedTuple):
    """A rank's turn with the global model."""

    common: Array
    finished: int
    """The number of consecutive ranks that had taken their last step."""
    all_finished: bool = False
    """Whether all ranks have finished; ``finished`` then counts the ranks that know it."""


class _RoundRobin(StrategyRunner):
    """One rank of the ring. The global model starts at rank 0."""

    def __init__(self, setting: Setting):
        self._model = setting.model
        comm = message_communicator(setting.group, "round_robin")
        self._comm = comm
        self._rank = comm.rank
        self._size = comm.size
        self._previous, self._next = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
        self._channel = MessageChannel(comm)
        self._unit = setting.model.unit
        self._policy = setting.policy
        self._steps = 0
        self._turns = 0
        self._begin(self._model.weights())

    def _begin(self, weights: Array) -> None:
        """Begin a training period with weights that all ranks have."""
        self._period_steps = 0
        self._base = weights.copy()
        """The global model after this rank's last turn."""
        self._residual = np.zeros_like(weights)
        """The compression error of the global model that this rank last sent."""
        self._sent = DeltaCodec(self._codec(self._rank), weights)
        self._received = DeltaCodec(self._codec(self._previous), weights)
        self._waiting_turn = _Turn(self._base, 0) if self._rank == 0 else None
        """The next turn, if its model has already arrived."""

    def _codec(self, sender: int) -> ArrayCodec:
        return ArrayCodec(self._unit, self._model.dtype, self._policy, sender)

    def step(self, samples: float) -> StepResult:
        """Take a local step, and update the global model if it is this rank's turn."""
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
        """Wait for the global model, unless it has already arrived."""
        turn, self._waiting_turn = self._waiting_turn, None
        if turn is None:
            message = self._channel.receive(self._previous)
            all_finished = message.kind == _END
            common = self._base if all_finished else self._received.decode(message.body)
            turn = _Turn(common, message.number, all_finished)
        return turn

    def _take(self, turn: _Turn, finished: bool) -> Array:
        """Update the global model, pass it on, and continue from it."""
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
        """Keep passing the global model on until all ranks have taken their last step."""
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
        """Return this rank's state. Every rank must call it after the same step."""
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
    """Round robin for elastic jobs, in which the rank that holds the global model may fail.

    Every rank keeps the global model and receives each update to it, which costs as many bytes as
    an all-reduce. As in the ring, only the rank whose turn it is continues from that model.
    """

    def __init__(self, setting: Setting):
        self._model, self._comm = setting.model, elastic_communicator(setting.group)
        self._average = WeightedAverage(setting)
        self._common = self._model.weights()
        self._base = self._common.copy()
        """The global model after this rank's last turn."""
        self._steps = self._turns = self._alone = 0

    def step(self, samples: float) -> StepResult:
        """Take a local step, and add the update of the rank in turn to the global model."""
        self._model.apply()
        self._steps += 1
        self._alone += 1
        before, alone = self.traffic(), self._alone
        self._take_turn(leaving=False)
        return self.receipt(before, self._turns, alone - 1)

    def _take_turn(self, leaving: bool) -> bool:
        """Let the next rank update the global model; return whether all ranks have finished."""
        members = self._comm.agreed_members
        is_own = members[self._turns % len(members)] == self._comm.member.number
        average = self._average(self._learned(), float(is_own), leaving)
        self._turns += 1
        if average.has_weight:  # Otherwise that rank has failed.
            self._common += average.values / average.values.dtype.type(len(members))
        if is_own:
            self._adopt_global_model()
        return average.all_left

    def _learned(self) -> Array:
        return self._model.weights() - self._base

    def _adopt_global_model(self) -> None:
        """Continue from the global model."""
        self._base = self._common.copy()
        self._model.assign(self._common)
        self._alone = 0

    def finish(self) -> None:
        """Take turns until all ranks have finished, and then add their remaining updates."""
        while not self._take_turn(leaving=True):
            pass
        self._common += self._average(self._learned(), 1.0, leaving=True).values
        self._adopt_global_model()

    def common_part(self) -> Array:
        return self._common + self._learned()

    def traffic(self) -> Traffic:
        return self._average.traffic()._replace(steps=self._steps)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state. Every rank must call it after the same step."""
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
