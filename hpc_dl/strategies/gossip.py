"""Gossip (decentralized SGD): each rank averages its weights with a few neighbors.

``GossipRunner`` is the base class of three algorithms: D-PSGD, SGP and AD-PSGD. A rank that has
taken its last step keeps averaging until all have, because its weights would otherwise become
stale and still count in the final average.

In an elastic job, a rank continues with its surviving neighbors. Each pairwise exchange preserves
the mean on its own, so the other ranks need not know whether an exchange with a failed rank was
complete. There, a rank that has taken its last step is skipped like a failed one.
"""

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

#: Message kinds: weights, an ``AdPsgd`` reply, a rank's last step, and learning rates.
WEIGHTS = 1
REPLY = 2
LEAVING = 3
RATES = 4


@dataclass(frozen=True)
class Gossip(Strategy):
    """Average with a few other ranks after each step.

    ``dpsgd`` waits for its neighbors in each step, ``sgp`` sends along directed edges, and
    ``adpsgd`` averages asynchronously with one rank at a time. All three preserve the mean of the
    ranks' weights. On the complete graph, ``dpsgd`` with SGD is equivalent to all-reduce.
    """

    kind: str = "dpsgd"
    topology: str = "exponential"
    seed: int = 0

    name: ClassVar[str] = "gossip"
    summary: ClassVar[str] = "average with neighbors: kind=dpsgd, sgp or adpsgd, on a topology"
    travels: ClassVar[Travels] = Travels.WEIGHTS
    messages: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checks.one_of(tuple(KINDS), kind=self.kind)
        checks.at_least(0, seed=self.seed)
        topology(self.topology)

    @property
    def repeatable(self) -> bool:
        """Whether the strategy is deterministic, which only the synchronous kinds are."""
        return self.kind != "adpsgd"

    @property
    def elastic(self) -> bool:
        """Whether elastic jobs are supported: always, as ranks skip failed neighbors."""
        return True

    def begin(self, setting: Setting) -> StrategyRunner:
        runner = KINDS[self.kind][setting.group.is_elastic]
        return runner(setting, topology(self.topology), self.seed)


class GossipRunner(StrategyRunner):
    """Base class of the per-rank logic of gossip algorithms."""

    synchronous = True
    """Whether a rank waits for its neighbors in each step."""

    def __init__(self, setting: Setting, topology: Topology, seed: int):
        """Start from weights that all ranks have. Collective: every rank must call it."""
        self.model = setting.model
        self._topology = topology
        self.seed = seed
        self.comm = self.connect(setting)
        self.rank, self.size = self.comm.rank, self.comm.size
        # A long message waits for the receiver's handshake. If neighbors send to each other at the
        # same time, the handshake may queue behind the other message, which doubles the time.
        eager_bytes = getattr(self.comm, "eager_bytes", 0) if self.synchronous else 0
        self.channel = MessageChannel(self.comm, piece_bytes=eager_bytes)
        self.last_steps: dict[int, int] = {}
        """The number of steps of each rank that has finished."""
        self.steps = 0
        self._unit = setting.model.unit
        self._policy = setting.policy
        self._codec(self.rank)  # Rejects an unsupported compression early.
        self.begin(self.model.weights())

    def connect(self, setting: Setting) -> Messages:
        """Return the transport for the messages between ranks."""
        return message_communicator(setting.group, "gossip")

    def begin(self, weights: Array) -> None:
        """Begin a training period with weights that all ranks have."""
        self.weights, self._start = weights.copy(), weights
        self._sent: dict[int, DeltaCodec] = {}
        self._received: dict[int, DeltaCodec] = {}

    @abstractmethod
    def mix(self, permutations: list[Permutation]) -> None:
        """Average ``weights`` with this step's neighbors."""

    def handle(self, message: Message) -> None:
        """Handle a message that arrives after this rank has taken its last step."""
        self.channel.put_back(message)
        self.mix_until(message.number + 1)

    def mix_until(self, steps: int) -> None:
        """Keep averaging until this rank has taken part in ``steps`` steps."""
        while self.steps < steps:
            self.mix(self._topology(self.size, self.steps, self.seed))
            self.steps += 1

    def final_sum(self) -> tuple[Array, float]:
        """Return this rank's contribution to the final average: a sum and its weight."""
        return self.weights, 1.0

    def is_silent(self, peer: int) -> bool:
        """Return whether a peer no longer takes part, which happens only in elastic jobs."""
        return False

    def rates(self) -> Array | None:
        """Return the learning rates for the next step, or None to use this rank's own."""
        return None

    def average(self, weights: Array) -> Array:
        """Take one gossip step with these weights, and return the new ones."""
        self.weights = weights
        self.mix_until(self.steps + 1)
        return self.weights

    def step(self, samples: float) -> StepResult:
        """Take a local optimizer step, and then average the weights with the neighbors."""
        self.model.apply(rates=self.rates())
        before = self.traffic()
        self.model.assign(self.average(self.model.weights()))
        return self.receipt(before, self.steps)

    def finish(self) -> None:
        """Keep averaging until all ranks have finished, and then take the global average."""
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
        """Begin the next training period from the global average."""
        self.model.assign(average)
        self.last_steps.clear()
        self.begin(average)

    # --- messages between neighbors -------------------------------------------------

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
        """Wait for a neighbor's next weights; return None if it no longer takes part."""
        while (message := self.channel.receive(peer)).kind == LEAVING:
            self.last_steps[peer] = message.number
        return message

    def finish_sending(self) -> None:
        """Flush the pieces of all messages, because MPI makes no progress while a rank computes."""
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
        """Return the step count, and the weights last exchanged with each neighbor."""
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
    """Decentralized parallel SGD (D-PSGD): each rank averages with its neighbors in every step.

    Two neighbors move toward each other by the same amount, which preserves the mean. Lian et al.,
    "Can decentralized algorithms outperform centralized algorithms?", NeurIPS 2017.
    """

    def mix(self, permutations: list[Permutation]) -> None:
        """Exchange weights with this step's neighbors, and average them."""
        peers = neighbours(permutations, self.rank)
        sent = {peer: self.send_weights(peer) for peer in peers if not self.is_silent(peer)}
        share = self.weights.dtype.type(1 / (1 + len(peers)))  # Each neighbor uses the same share.
        change = np.zeros_like(self.weights)
        for peer, known in sent.items():
            if (message := self.receive_from(peer)) is not None:
                change += share * (self.decode_weights(message) - known)
        self.weights += change
        self.finish_sending()


class Sgp(GossipRunner):
    """Stochastic gradient push (SGP): push-sum averaging along directed edges.

    Each rank sends equal shares of its weights and of a scalar. The model is their ratio, which
    corrects for ranks that receive more than they send. Every share that one rank subtracts,
    another adds, which preserves the sums. All ranks have the same out-degree in each step. Assran
    et al., "Stochastic gradient push for distributed deep learning", ICML 2019.
    """

    def begin(self, weights: Array) -> None:
        """Begin a training period with weights that all ranks have."""
        super().begin(weights)
        self._sum, self._scalar = weights.copy(), 1.0
        self._model = weights.copy()
        """The de-biased weights: the sum divided by the scalar."""

    def mix(self, permutations: list[Permutation]) -> None:
        """Send shares to this step's targets, and add the shares from its sources."""
        self._sum += self.weights - self._model
        self.weights = self._sum.copy()
        receivers = targets(permutations, self.rank)
        parts = self._sum.dtype.type(1 + len(receivers))
        scalar = self._scalar / (1 + len(receivers))
        for peer in receivers:
            if self.is_silent(peer):
                continue  # This rank keeps that share.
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
        """Return the push-sum numerator and its scalar."""
        return self._sum, self._scalar

    def state_dict(self) -> dict[str, Any]:
        """Return the gossip state, with the push-sum numerator, scalar and de-biased weights."""
        own = {"sum": self._sum.copy(), "model": self._model.copy(), "scalar": self._scalar}
        return {**super().state_dict(), **own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._sum, self._model = np.array(state["sum"]), np.array(state["model"])
        self._scalar = float(state["scalar"])


class AdPsgd(GossipRunner):
    """Asynchronous decentralized SGD (AD-PSGD): average with one rank at a time, without waiting.

    A rank sends its weights to a neighbor, which replies in its next step, and keeps training
    meanwhile. Both then move by half the difference of the two messages, in opposite directions.
    This preserves the mean, however their weights have changed in between. Lian et al.,
    "Asynchronous decentralized parallel stochastic gradient descent", ICML 2018.

    Ranks use the learning rates of the furthest rank that they know of, because a straggler's own
    schedule would lag behind.
    """

    synchronous = False

    def begin(self, weights: Array) -> None:
        """Begin a training period with weights that all ranks have."""
        super().begin(weights)
        self.requests: dict[int, Array] = {}
        """The weights sent to a neighbor that has not replied yet; at most one entry."""
        self._furthest = -1, np.zeros(0)
        """The highest known step count, and the learning rates of that rank."""

    def rates(self) -> Array | None:
        """Return the learning rates of the furthest rank, or None if that is this rank."""
        if self.steps >= self._furthest[0]:
            self._furthest = self.steps, self.model.rates()
            return None
        return self._furthest[1]

    def send_weights(self, peer: int, kind: int = WEIGHTS, value: float = 0.0) -> Array:
        """Send the furthest rank's learning rates, followed by this rank's weights."""
        steps, rates = self._furthest
        self.channel.send(peer, RATES, steps, body=rates.view(np.uint8))
        return super().send_weights(peer, kind, value)

    def mix(self, permutations: list[Permutation]) -> None:
        """Handle the messages that have arrived, and send a request unless one is outstanding."""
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
        """Average while this rank trains; afterwards, only wait for the outstanding reply."""
        if self.rank not in self.last_steps:
            super().mix_until(steps)
            return
        while self.requests:
            self.handle(self.channel.receive())
        self.steps = steps

    def state_dict(self) -> dict[str, Any]:
        """Return the step count; messages in flight are not saved."""
        return {"steps": self.steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.steps = int(state["steps"])


class _ElasticGossip(GossipRunner):
    """Mixin that lets a gossip algorithm survive rank failures; list it before the algorithm."""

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
            is_lost = self.comm.is_lost(peer)  # Check this before polling for its last messages.
            return self.channel.poll(peer) or is_lost or None

        found = self.channel.wait(poll, f"a message from rank {peer}")
        if isinstance(found, Message) and found.kind != LEAVING:
            return found
        self.last_steps[peer] = self.steps
        return None

    def handle(self, message: Message) -> None:
        """Ignore the message: its sender also skips this exchange."""

    def finish(self) -> None:
        """Wait until all ranks have finished, and then take the global average."""
        self.last_steps[self.rank] = self.steps
        peers = [peer for peer in range(self.size) if peer != self.rank]
        for peer in peers:
            self.channel.send(peer, LEAVING, self.steps)
        self.serve(peers)
        average = mean_of_ranks(self._group, self._label, *self.final_sum())
        assert average is not None
        self.channel.skip_messages()
        steps = elastic_communicator(self._group).allgather_into_array(np.array([self.steps]))
        self.steps = int(steps.max())  # The step count selects the neighbors.
        self.begin_again(average)

    def serve(self, peers: list[int]) -> None:
        """Answer peers until they have finished. Synchronous algorithms have nothing to answer."""

    def common_part(self) -> Array:
        return self.model.weights()

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, which is empty after a failure has renumbered the ranks."""
        return super().state_dict() if self.comm.has_all else {}


class ElasticDPsgd(_ElasticGossip, DPsgd):
    """D-PSGD for elastic jobs: either both neighbors move toward each other, or neither does."""


class ElasticSgp(_ElasticGossip, Sgp):
    """SGP for elastic jobs.

    A share sent to a failed rank is missing from both the sum and the scalar, so their ratio is
    preserved. Ranks send along each edge in both directions. Otherwise a rank whose source has
    failed would keep sending shares until its sum and scalar reached 0.
    """

    def mix(self, permutations: list[Permutation]) -> None:
        super().mix([*permutations, *map(np.argsort, permutations)])


class ElasticAdPsgd(_ElasticGossip, AdPsgd):
    """AD-PSGD for elastic jobs: requests to a failed rank are withdrawn."""

    def is_silent(self, peer: int) -> bool:
        return self.comm.is_lost(peer)  # Other ranks answer requests until all have finished.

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

        while isinstance(message := self.channel.wait(poll, "the other ranks to finish"), Message):
            if message.kind == LEAVING:
                self.last_steps[message.source] = message.number
            else:
                self.handle(message)


Begin = Callable[[Setting, Topology, int], StrategyRunner]
#: Maps each kind to its runners for fixed-size and for elastic jobs.
KINDS: dict[str, tuple[Begin, Begin]] = {
    "dpsgd": (DPsgd, ElasticDPsgd),
    "sgp": (Sgp, ElasticSgp),
    "adpsgd": (AdPsgd, ElasticAdPsgd),
}
