"""Gossip: each rank averages its weights with those of a few others; there is no central model."""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar, cast

import numpy as np

from hpc_dl.comm import Op, PointToPoint
from hpc_dl.comm.protocol import Array, Messages
from hpc_dl.compress.random import generator
from hpc_dl.strategies import checks
from hpc_dl.strategies.average import mean_of_ranks
from hpc_dl.strategies.base import Setting, StepResult, Strategy, StrategyRunner, Travels
from hpc_dl.strategies.codecs import ArrayCodec, DeltaCodec
from hpc_dl.strategies.messages import (
    ElasticMessages,
    Message,
    MessageChannel,
    elastic_communicator,
    message_communicator,
)
from hpc_dl.strategies.topology import Permutation, Topology, neighbours, sources, targets, topology
from hpc_dl.sync import Traffic

#: Kinds of messages: weights, the reply of ``AdPsgd``, the last step of a rank, learning rates.
WEIGHTS, REPLY, LEAVING, RATES = 1, 2, 3, 4


@dataclass(frozen=True)
class Gossip(Strategy):
    """Average with a few other ranks after each step.

    ``dpsgd`` waits for its neighbours in each step; ``sgp`` sends along directed edges;
    ``adpsgd`` averages with one rank at a time and waits for none. All of them keep the mean of
    the ranks' weights. On the complete graph ``dpsgd`` with SGD is an all-reduce.
    """

    kind: str = "dpsgd"
    topology: str = "exponential"
    seed: int = 0

    name: ClassVar[str] = "gossip"
    summary: ClassVar[str] = "average with neighbours: kind=dpsgd, sgp or adpsgd, on a topology"
    travels: ClassVar[Travels] = Travels.WEIGHTS
    messages: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checks.one_of(tuple(KINDS), kind=self.kind)
        checks.at_least(0, seed=self.seed)
        topology(self.topology)

    @property
    def repeatable(self) -> bool:
        """Whether two runs end alike: only where ranks wait for each other."""
        return self.kind != "adpsgd"

    @property
    def elastic(self) -> bool:
        """Return True: ranks go on with the neighbours that are left."""
        return True

    def begin(self, setting: Setting) -> StrategyRunner:
        runner = KINDS[self.kind][setting.group.is_elastic]
        return runner(setting, topology(self.topology), self.seed)


class GossipRunner(StrategyRunner):
    """One rank among its neighbours."""

    synchronous = True
    """Whether it waits for them in each step."""

    def __init__(self, setting: Setting, topology: Topology, seed: int):
        """Begin with weights that all ranks have; all of them call this alike."""
        self.model, self._topology, self.seed = setting.model, topology, seed
        self.comm = self.connect(setting)
        self.rank, self.size = self.comm.rank, self.comm.size
        # A long message waits for the receiver's consent. Where neighbours send to each other at
        # the same time, that may wait on the link behind the other message: twice the time.
        eager_bytes = getattr(self.comm, "eager_bytes", 0) if self.synchronous else 0
        self.channel = MessageChannel(self.comm, piece_bytes=eager_bytes)
        self.last_steps: dict[int, int] = {}
        """The number of steps of each rank that has taken its last one."""
        self.steps = 0
        self._unit, self._policy = setting.model.unit, setting.policy
        self._codec(self.rank)  # Refuses a compression that does not fit, here and now.
        self.begin(self.model.weights())

    def connect(self, setting: Setting) -> Messages:
        """Return what the ranks send messages with."""
        return message_communicator(setting.group, "gossip")

    def begin(self, weights: Array) -> None:
        """Begin a training period with weights that all ranks have."""
        self.weights, self._start = weights.copy(), weights
        self._sent: dict[int, DeltaCodec] = {}
        self._received: dict[int, DeltaCodec] = {}

    @abstractmethod
    def mix(self, permutations: list[Permutation]) -> None:
        """Average ``weights`` with the neighbours of this step."""

    def handle(self, message: Message) -> None:
        """Handle a message that comes after this rank has taken its last step."""
        self.channel.put_back(message)
        self.mix_until(message.number + 1)

    def mix_until(self, steps: int) -> None:
        """Average in the steps of the others, up to this number."""
        while self.steps < steps:
            self.mix(self._topology(self.size, self.steps, self.seed))
            self.steps += 1

    def final_sum(self) -> tuple[Array, float]:
        """Return this rank's part of the average at the end: a sum, and the weight in it."""
        return self.weights, 1.0

    def is_silent(self, peer: int) -> bool:
        """Tell whether a rank takes no part any more: in elastic jobs, see ``gossip_elastic``."""
        return False

    def rates(self) -> Array | None:
        """Return the learning rates of the next step; None: those of this rank."""
        return None

    def average(self, weights: Array) -> Array:
        """Take one step of gossip with these weights, and return the new ones."""
        self.weights = weights
        self.mix_until(self.steps + 1)
        return self.weights

    def step(self, samples: float) -> StepResult:
        """Take the optimizer's step, then average."""
        self.model.apply(rates=self.rates())
        before = self.traffic()
        self.model.assign(self.average(self.model.weights()))
        return self.receipt(before, self.steps)

    def finish(self) -> None:
        """Go on averaging until no rank trains any more, then take the average of all."""
        self.last_steps[self.rank] = self.steps
        for peer in range(self.size):
            if peer != self.rank:
                self.channel.send(peer, LEAVING, self.steps)
        while len(self.last_steps) < self.size:
            message = self.channel.receive()
            if message.kind == LEAVING:
                self.last_steps[message.source] = message.number
            else:
                self.handle(message)
        self.mix_until(max(self.last_steps.values()))
        self.channel.flush()
        comm, (weights, _) = cast(PointToPoint, self.comm), self.final_sum()
        self.begin_again(comm.allreduce(weights.copy(), Op.AVERAGE))

    def begin_again(self, average: Array) -> None:
        """Begin the next training period, with the average of all ranks."""
        self.model.assign(average)
        self.last_steps.clear()
        self.begin(average)

    # --- messages between neighbours ------------------------------------------------

    def send_weights(self, peer: int, kind: int = WEIGHTS, value: float = 0.0) -> Array:
        """Send the weights, and return them as ``peer`` receives them after compression."""
        codec = self._delta_codec(self._sent, peer, self.rank)
        body = codec.encode(self.weights)
        self.channel.send(peer, kind, self.steps, value, body, self.weights.nbytes)
        return codec.known

    def decode_weights(self, message: Message) -> Array:
        """Return the sender's weights."""
        codec = self._delta_codec(self._received, message.source, message.source)
        return codec.decode(message.body)

    def receive_from(self, peer: int) -> Message | None:
        """Wait for the next weights of a neighbour; None: it has become silent."""
        while (message := self.channel.receive(peer)).kind == LEAVING:
            self.last_steps[peer] = message.number
        return message

    def finish_sending(self) -> None:
        """Hand all pieces to the network: MPI sends none while this rank computes."""
        if self.channel.piece_bytes:
            self.channel.flush()

    def _delta_codec(self, codecs: dict[int, DeltaCodec], peer: int, sender: int) -> DeltaCodec:
        if peer not in codecs:
            codecs[peer] = DeltaCodec(self._codec(sender), self._start)
        return codecs[peer]

    def _codec(self, sender: int) -> ArrayCodec:
        return ArrayCodec(self._unit, self.model.dtype, self._policy, sender)

    # --- traffic and state ----------------------------------------------------------

    def traffic(self) -> Traffic:
        channel = self.channel
        return Traffic(self.steps, channel.bytes_sent, channel.wait_seconds, channel.bytes_dense)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, and the weights that it and its neighbours have sent."""
        return {
            "steps": self.steps,
            "start": self._start.copy(),
            "told": {str(peer): codec.state() for peer, codec in self._sent.items()},
            "heard": {str(peer): codec.state() for peer, codec in self._received.items()},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.begin(np.array(state["start"]))
        self.steps = int(state["steps"])
        for peer, known in state["told"].items():
            self._delta_codec(self._sent, int(peer), self.rank).load(known)
        for peer, known in state["heard"].items():
            self._delta_codec(self._received, int(peer), int(peer)).load(known)


class DPsgd(GossipRunner):
    """Decentralised parallel SGD: each rank averages with its neighbours in each step.

    Two neighbours move towards each other by the same amount, so the mean stays. Lian et al., "Can
    decentralized algorithms outperform centralized algorithms?", NeurIPS 2017.
    """

    def mix(self, permutations: list[Permutation]) -> None:
        """Average with the neighbours of this step, and wait for them."""
        peers = neighbours(permutations, self.rank)
        sent = {peer: self.send_weights(peer) for peer in peers if not self.is_silent(peer)}
        share = self.weights.dtype.type(1 / (1 + len(peers)))  # as that of each neighbour
        change = np.zeros_like(self.weights)
        for peer, known in sent.items():
            if (message := self.receive_from(peer)) is not None:
                change += share * (self.decode_weights(message) - known)
        self.weights += change
        self.finish_sending()


class Sgp(GossipRunner):
    """Stochastic gradient push: weights and a scalar are sent in equal parts along directed edges.

    The ratio of the two is the model: it corrects for ranks that receive more than they send. What
    one rank sends another one adds, so the sums over the ranks stay. In each step all ranks send to
    equally many others. Assran et al., "Stochastic gradient push for distributed deep learning",
    ICML 2019.
    """

    def begin(self, weights: Array) -> None:
        """Begin a training period with weights that all ranks have."""
        super().begin(weights)
        self._sum, self._scalar = weights.copy(), 1.0
        self._model = weights.copy()
        """Their ratio."""

    def mix(self, permutations: list[Permutation]) -> None:
        """Send parts to the targets of this step, and add those of its sources."""
        self._sum += self.weights - self._model
        self.weights = self._sum.copy()
        receivers = targets(permutations, self.rank)
        parts = self._sum.dtype.type(1 + len(receivers))
        scalar = self._scalar / (1 + len(receivers))
        for peer in receivers:
            if self.is_silent(peer):
                continue  # This rank keeps that part.
            self._sum -= self.send_weights(peer, value=scalar) / parts
            self._scalar -= scalar
        for peer in sources(permutations, self.rank):
            if (message := self.receive_from(peer)) is not None:
                self._sum += self.decode_weights(message) / parts
                self._scalar += message.value
        self._model = self._sum / self._sum.dtype.type(self._scalar)
        self.weights = self._model.copy()
        self.finish_sending()

    def final_sum(self) -> tuple[Array, float]:
        """Return the weights before they are divided, and the scalar."""
        return self._sum, self._scalar

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank."""
        own = {"sum": self._sum.copy(), "model": self._model.copy(), "scalar": self._scalar}
        return {**super().state_dict(), **own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._sum, self._model = np.array(state["sum"]), np.array(state["model"])
        self._scalar = float(state["scalar"])


class AdPsgd(GossipRunner):
    """Asynchronous decentralised SGD: average with one rank at a time, and wait for none.

    A rank sends its weights to a neighbour, which replies at its next step, and trains on
    meanwhile. Both then move by half the difference of the two messages, in opposite directions,
    however their weights have changed in between: so the mean stays. Lian et al., "Asynchronous
    decentralized parallel stochastic gradient descent", ICML 2018.

    Learning rates are those of the rank with the most steps, as far as is known: the schedule of a
    slow one would stay behind.
    """

    synchronous = False

    def begin(self, weights: Array) -> None:
        """Begin a training period with weights that all ranks have."""
        super().begin(weights)
        self.requests: dict[int, Array] = {}
        """The weights sent to a neighbour that has not replied; there is one at most."""
        self._furthest = -1, np.zeros(0)
        """The most steps of any rank, and the rates of that rank."""

    def rates(self) -> Array | None:
        """Return the rates of the rank with the most steps; None: it is this one."""
        if self.steps >= self._furthest[0]:
            self._furthest = self.steps, self.model.rates()
            return None
        return self._furthest[1]

    def send_weights(self, peer: int, kind: int = WEIGHTS, value: float = 0.0) -> Array:
        """Send the rates, then the weights."""
        steps, rates = self._furthest
        self.channel.send(peer, RATES, steps, body=rates.view(np.uint8))
        return super().send_weights(peer, kind, value)

    def mix(self, permutations: list[Permutation]) -> None:
        """Handle the messages that are there, and send a request unless one has no reply yet."""
        while (message := self.channel.poll()) is not None:
            if message.kind == LEAVING:
                self.last_steps[message.source] = message.number
            else:
                self.handle(message)
        peers = [p for p in neighbours(permutations, self.rank) if not self.is_silent(p)]
        if peers and not self.requests:
            draw = generator(self.seed, "adpsgd", self.rank, self.steps)
            peer = peers[int(draw.integers(len(peers)))]
            self.requests[peer] = self.send_weights(peer)

    def handle(self, message: Message) -> None:
        """Average with the sender; reply to a request, so that the sender does the same."""
        if message.kind == RATES:
            if message.number > self._furthest[0]:
                self._furthest = message.number, message.body.view(np.float64)
            return
        received = self.decode_weights(message)
        if message.kind == REPLY:
            sent = self.requests.pop(message.source)
        else:
            sent = self.send_weights(message.source, REPLY)
        self.weights += (received - sent) / 2

    def mix_until(self, steps: int) -> None:
        """Average as long as this rank trains; later only wait for the reply to its request."""
        if self.rank not in self.last_steps:
            super().mix_until(steps)
            return
        while self.requests:
            self.handle(self.channel.receive())
        self.steps = steps

    def state_dict(self) -> dict[str, Any]:
        """Return the steps; messages between ranks are not part of the state."""
        return {"steps": self.steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.steps = int(state["steps"])


class _ElasticGossip(GossipRunner):
    """What the algorithms have in common; it precedes theirs in the order of base classes."""

    comm: ElasticMessages

    def connect(self, setting: Setting) -> ElasticMessages:
        self._group, self._label = setting.group, setting.label
        return ElasticMessages(setting)

    def is_silent(self, peer: int) -> bool:
        return peer in self.last_steps or self.comm.is_lost(peer)

    def receive_from(self, peer: int) -> Message | None:
        if peer in self.last_steps:
            return None

        def poll() -> Message | bool | None:
            is_lost = self.comm.is_lost(peer)  # before the look for its last messages
            return self.channel.poll(peer) or is_lost or None

        found = self.channel.wait(poll, f"a message of rank {peer}")
        if isinstance(found, Message) and found.kind != LEAVING:
            return found
        self.last_steps[peer] = self.steps
        return None

    def handle(self, message: Message) -> None:
        """Do nothing: the sender leaves out this exchange, too."""

    def finish(self) -> None:
        """Wait until the others have taken their last steps, and take the average of all."""
        self.last_steps[self.rank] = self.steps
        peers = [peer for peer in range(self.size) if peer != self.rank]
        for peer in peers:
            self.channel.send(peer, LEAVING, self.steps)
        self.serve(peers)
        average = mean_of_ranks(self._group, self._label, *self.final_sum())
        assert average is not None
        self.channel.skip_messages()
        steps = elastic_communicator(self._group).allgather_into_array(np.array([self.steps]))
        self.steps = int(steps.max())  # It chooses the neighbours.
        self.begin_again(average)

    def serve(self, peers: list[int]) -> None:
        """Answer the others until they have taken their last steps: here none needs an answer."""

    def common_part(self) -> Array:
        return self.model.weights()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank; an empty one after a loss, as ranks have new numbers."""
        return super().state_dict() if self.comm.has_all else {}


class ElasticDPsgd(_ElasticGossip, DPsgd):
    """Two neighbours move towards each other, or neither does."""


class ElasticSgp(_ElasticGossip, Sgp):
    """What is sent to a lost rank is missing in the sum and in the scalar, so their ratio stays.

    Ranks send along each edge in both directions. Otherwise a rank that has lost its source would
    give away all it has, until its sum and its scalar are 0.
    """

    def mix(self, permutations: list[Permutation]) -> None:
        super().mix([*permutations, *map(np.argsort, permutations)])


class ElasticAdPsgd(_ElasticGossip, AdPsgd):
    """A request that a lost rank has not answered is withdrawn."""

    def is_silent(self, peer: int) -> bool:
        return self.comm.is_lost(peer)  # Others answer requests until all have left.

    def mix(self, permutations: list[Permutation]) -> None:
        self._withdraw_requests()
        super().mix(permutations)

    def handle(self, message: Message) -> None:
        if message.kind != REPLY or message.source in self.requests:
            AdPsgd.handle(self, message)

    def _withdraw_requests(self) -> None:
        for peer in [peer for peer in self.requests if self.comm.is_lost(peer)]:
            del self.requests[peer]

    def serve(self, peers: list[int]) -> None:
        def poll() -> Message | bool | None:
            self._withdraw_requests()
            trains = any(p not in self.last_steps and not self.comm.is_lost(p) for p in peers)
            return self.channel.poll() or not (trains or self.requests) or None

        while isinstance(message := self.channel.wait(poll, "the last steps of others"), Message):
            if message.kind == LEAVING:
                self.last_steps[message.source] = message.number
            else:
                self.handle(message)


Begin = Callable[[Setting, Topology, int], StrategyRunner]
#: Kind -> the runner, and that in an elastic job.
KINDS: dict[str, tuple[Begin, Begin]] = {
    "dpsgd": (DPsgd, ElasticDPsgd),
    "sgp": (Sgp, ElasticSgp),
    "adpsgd": (AdPsgd, ElasticAdPsgd),
}
