"""One shard of the model on a parameter server, as either the owner's copy or a replica.

The owner sends each update that it applies to the replicas. The state of a shard depends only on
its updates and their order, so a replica that has applied the same ones can become the owner.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy, Segment, Unit
from hpc_dl.strategies.base import OptimizerFactory, Piece, ServerOptimizer
from hpc_dl.strategies.codecs import ArrayCodec, DeltaCodec
from hpc_dl.strategies.messages import EMPTY, Bytes, Message
from hpc_dl.strategies.server.protocol import GradientHeader, MessageKind, Rules, pack, unpack


class ShardPlan(NamedTuple):
    """The static description of a shard, which all servers and workers share."""

    pieces: Sequence[Piece]
    dtype: np.dtype[Any]
    policy: Policy
    """The compression policy for gradients and weights."""
    optimizer: OptimizerFactory
    rules: Rules

    def codec(self, worker: int) -> ArrayCodec:
        """Return the codec of messages between the owner and a worker."""
        segments = []
        offset = 0
        for piece in self.pieces:
            segments.append(Segment(piece.name, piece.shape, offset))
            offset += piece.stop - piece.start
        return ArrayCodec(Unit(tuple(segments), offset), self.dtype, self.policy, worker)


class Reply(NamedTuple):
    """A message to a worker."""

    worker: int
    kind: MessageKind
    number: int = 0
    value: float = 0.0
    body: Bytes = EMPTY


class ServerShard:
    """A shard's parameters and optimizer and, on its owner, the workers' pending requests."""

    def __init__(self, plan: ShardPlan, weights: Array, workers: Sequence[int]):
        self._plan = plan
        self.store = ParameterStore(plan.optimizer(plan.pieces, weights), workers, plan.rules)
        self.updates = 0
        """Number of updates applied so far."""
        self.replicas: dict[int, int] = {}
        """On the owner: for each server with a replica, the updates that it has acknowledged."""
        self.dropping: set[int] = set()
        """Servers that were asked to drop a stale copy, which must never be promoted."""
        self.owned = False
        """Whether this server has owned the shard since before the current membership view."""
        self._codecs: dict[int, ArrayCodec] = {}
        self._deltas: dict[int, DeltaCodec] = {}
        """Each worker's current weights, if weights are sent compressed."""
        self._base_ids: dict[int, float] = {}
        """The ID of the message that delivered those weights to each worker."""
        self._requests: list[Message] = []
        self._held_replies: deque[tuple[int, Reply]] = deque()
        """Held replies, each with the update count that the replicas must reach first."""

    # --- on the owner and on replicas -------------------------------------------------------

    def is_new(self, kind: MessageKind, worker: int, message: Message | None = None) -> bool:
        """Return whether an update has not been applied yet; workers resend unanswered ones."""
        if kind == MessageKind.PUSH and message is not None:
            header, _ = GradientHeader.decode(message.body)
            same_period = header.period == self.store.period
            return same_period and self.store.is_new(worker, header.number)
        return worker in (self.store.active if kind == MessageKind.LEAVE else self.store.workers)

    def apply(self, kind: MessageKind, worker: int, message: Message | None = None) -> None:
        """Apply a new update: PUSH, LEAVE or EVICT."""
        if kind == MessageKind.PUSH and message is not None:
            header, payload = GradientHeader.decode(message.body)
            push = GradientPush(
                header.number,
                version=message.number,
                samples=message.value,
                steps=header.steps,
                period_steps=header.period_steps,
                rates=header.rates,
                gradient=self._codec(worker).decode(payload),
                touched=header.touched,
            )
            self.store.push(worker, push)
        elif kind == MessageKind.LEAVE:
            self.store.leave(worker)
        else:
            self.store.evict(worker)
        self.updates += 1

    def _codec(self, worker: int) -> ArrayCodec:
        if worker not in self._codecs:
            self._codecs[worker] = self._plan.codec(worker)
        return self._codecs[worker]

    def copy(self) -> Bytes:
        """Serialize the shard for a replica."""
        return pack({"changes": self.updates, "store": self.store.state_dict()})

    @classmethod
    def from_copy(cls, plan: ShardPlan, data: Bytes) -> "ServerShard":
        """Create a replica from the result of ``copy``."""
        state = unpack(data)
        shard = cls(plan, state["store"]["optimizer"]["weights"], ())
        shard.store.load_state_dict(state["store"])
        shard.updates = state["changes"]
        return shard

    # --- on the owner -----------------------------------------------------------------------

    def become_owner(self) -> None:
        """Start replying to workers, whose current weights only the previous owner knew."""
        self.owned = True
        self._deltas.clear()
        self._base_ids.clear()
        self.clear_requests()

    def become_replica(self) -> None:
        """Stop replying to workers."""
        self.owned, self.replicas = False, {}
        self.dropping.clear()

    def clear_requests(self) -> None:
        """Drop all requests, which workers repeat in a new membership view."""
        self._requests.clear()
        self._held_replies.clear()

    def add_request(self, message: Message) -> None:
        """Queue a request, whose reply ``replies`` yields when it is ready."""
        self._requests.append(message)

    def restore(self, period: int, version: int, saved: dict[str, Any] | None) -> None:
        """Resume from a checkpoint's state or, without one, from a worker's weights."""
        self.owned = True
        self.store.restore(period, version, saved and saved["optimizer"])
        for worker, (base_id, state) in (saved["mirrors"] if saved else {}).items():
            delta = DeltaCodec(self._plan.codec(worker), self.store.weights())
            delta.load(state)
            self._deltas[worker], self._base_ids[worker] = delta, base_id

    def replies(self, base_ids: Iterator[float]) -> Iterator[Reply]:
        """Yield the replies that are ready.

        A reply may show updates that would be lost with this server: it is held until all replicas
        have them.

        Args:
            base_ids: Unique IDs for messages that carry weights.
        """
        ready = [message for message in self._requests if self._is_ready(message)]
        self._requests = [message for message in self._requests if not self._is_ready(message)]
        new = [self._reply(message, base_ids) for message in ready]
        acknowledged = -1 if self.dropping else min(self.replicas.values(), default=self.updates)
        if acknowledged == self.updates and not self._held_replies:
            yield from new
            return
        for reply in new:  # Their bodies may be the optimizer's own memory.
            self._held_replies.append((self.updates, reply._replace(body=reply.body.copy())))
        while self._held_replies and self._held_replies[0][0] <= acknowledged:
            yield self._held_replies.popleft()[1]

    def _is_ready(self, message: Message) -> bool:
        if message.kind == MessageKind.LEAVE:
            return message.extra[2] < self.store.period
        return message.kind != MessageKind.PULL or message.number <= self.store.version

    def _reply(self, message: Message, base_ids: Iterator[float]) -> Reply:
        worker = message.source
        version = self.store.version
        if message.kind == MessageKind.FLUSH:
            return Reply(worker, MessageKind.FLUSHED, version)
        if message.kind == MessageKind.COUNT_STEPS:
            steps = pack(self.store.last_period_steps)
            return Reply(worker, MessageKind.STATE, version, body=steps)
        if message.kind == MessageKind.READ_STATE:
            return Reply(worker, MessageKind.STATE, version, body=pack(self.checkpoint_state()))
        base_id, known = next(base_ids), self._base_ids.get(worker)
        self._base_ids[worker] = base_id
        weights = self.store.weights()
        if message.kind == MessageKind.PULL and known is not None and known == message.value:
            delta = self._deltas[worker].encode(weights)
            return Reply(worker, MessageKind.WEIGHT_DELTA, version, base_id, delta)
        if not self._codec(worker).exact:
            self._deltas[worker] = DeltaCodec(self._plan.codec(worker), weights)
        else:
            del self._base_ids[worker]  # Uncompressed weights are always sent in full.
        return Reply(worker, MessageKind.WEIGHTS, version, base_id, weights.view(np.uint8))

    def checkpoint_state(self) -> dict[str, Any]:
        """Return the state to be saved in a checkpoint."""
        state = self.store.state_dict()
        deltas = {w: [self._base_ids[w], delta.state()] for w, delta in self._deltas.items()}
        return {"version": state["version"], "optimizer": state["optimizer"], "mirrors": deltas}


class GradientPush(NamedTuple):
    """A worker's gradient of one shard."""

    number: int
    """The worker's gradient sequence number, which equals the step in synchronous mode."""
    version: int
    """The version of the weights from which the gradient was computed."""
    samples: float
    steps: int
    """The worker's total steps. The most advanced worker's hyperparameters apply to all."""
    period_steps: int
    """The worker's steps in this period."""
    rates: Array
    gradient: Array
    touched: Array | None = None
    """For each piece, whether it has a gradient; None if all do."""


class ParameterStore:
    """A shard's weights and optimizer, and the gradients waiting for other workers.

    In asynchronous mode, each gradient is a step. In synchronous mode, a step uses one gradient
    from every active worker; with bounded staleness, workers may run ahead of it.
    """

    def __init__(self, optimizer: ServerOptimizer, workers: Iterable[int], rules: Rules):
        self.version = 0
        """The number of optimizer steps taken."""
        self.period = 0
        """The number of training periods that all workers have completed."""
        self.workers = set(workers)
        self.active = set(self.workers)
        """Workers that may send more gradients in this period."""
        self.period_steps: dict[int, int] = {}
        """Steps of each worker in this period, up to its last gradient."""
        self.last_period_steps: dict[int, int] = {}
        self._optimizer = optimizer
        self._synchronous = rules.synchronous
        self._staleness_penalty = rules.staleness_penalty
        self._next: dict[int, int] = {}
        """The sequence number of each worker's next gradient. A lower one is a duplicate."""
        self._pending: dict[int, dict[int, GradientPush]] = {}
        """Step -> worker -> gradient."""
        self._most_steps, self._rates = -1, np.zeros(0)

    def is_new(self, worker: int, number: int) -> bool:
        """Return whether this gradient has not been received before."""
        return worker in self.workers and number >= self._next.get(worker, 0)

    def push(self, worker: int, push: GradientPush) -> None:
        """Add a gradient, and take all steps that it makes possible."""
        self._next[worker] = push.number + 1
        self.period_steps[worker] = push.period_steps
        if push.steps >= self._most_steps:  # A straggler must not rewind the shared schedule.
            self._most_steps = push.steps
            self._rates = push.rates
        if not self._synchronous:
            self._step([push])
        elif push.number >= self.version:
            self._pending.setdefault(push.number, {})[worker] = push
            self._take_ready_steps()

    def leave(self, worker: int) -> None:
        """Stop waiting for a worker in this period, which ends when the last one leaves."""
        self.active.discard(worker)
        self._take_ready_steps()
        if not self.active:
            self.period += 1
            self.active = set(self.workers)
            self.last_period_steps, self.period_steps = self.period_steps, {}
            self._next.clear()

    def evict(self, worker: int) -> None:
        """Remove a permanently lost worker."""
        self.workers.discard(worker)
        if worker in self.active:
            self.leave(worker)

    def weights(self) -> Array:
        """Return the flat weights of all pieces, which are valid until the next step."""
        return self._optimizer.weights()

    def waits_for(self, worker: int) -> bool:
        """Return whether no step can be taken until this worker pushes or leaves."""
        is_due = self._next.get(worker, 0) <= self.version
        return self._synchronous and worker in self.active and is_due

    def _take_ready_steps(self) -> None:
        """Take every step for which all gradients have arrived.

        A gradient may be lost with a server. Then the worker's next one is for a later step, and
        this step is taken without the worker.
        """
        while self.active or self._pending:
            ready = self._pending.get(self.version, {})
            missing = self.active - ready.keys()
            if any(self._next.get(worker, 0) <= self.version for worker in missing):
                return
            self._pending.pop(self.version, None)
            if ready:
                self._step([ready[worker] for worker in sorted(ready)])
            else:
                self.version += 1

    def _step(self, pushes: list[GradientPush]) -> None:
        """Step with the sample-weighted mean gradient, at a rate that decreases with staleness.

        The learning rate is meant for the global batch. An asynchronous gradient gets at most one
        worker's fraction of it. The rate of a stale gradient is inversely proportional to the
        number of steps that it missed. Zhang et al., "Staleness-aware async-SGD for distributed
        deep learning", IJCAI 2016.
        """
        pushes = [push for push in pushes if push.samples]
        if not pushes:
            self.version += 1
            return
        total = sum(push.samples for push in pushes)
        staleness = sum(push.samples * (self.version - push.version) for push in pushes) / total
        gradient = pushes[0].gradient
        if len(pushes) > 1:
            dtype = gradient.dtype.type
            gradient = gradient * dtype(pushes[0].samples / total)
            for push in pushes[1:]:
                gradient += push.gradient * dtype(push.samples / total)
        steps_per_round = 1 if self._synchronous else max(1, len(self.workers))
        known = [push.touched for push in pushes if push.touched is not None]
        touched = np.any(known, axis=0) if len(known) == len(pushes) else None
        scale = 1 / max(steps_per_round, self._staleness_penalty * staleness)
        self._optimizer.step(gradient, self._rates, scale, touched)
        self.version += 1

    def state_dict(self) -> dict[str, Any]:
        """Return the full state, for a replica."""
        return {
            "version": self.version,
            "period": self.period,
            "workers": sorted(self.workers),
            "present": sorted(self.active),
            "taken": [self.period_steps, self.last_period_steps],
            "next": self._next,
            "waiting": {
                step: {worker: list(push) for worker, push in pushes.items()}
                for step, pushes in self._pending.items()
            },
            "rates": [self._most_steps, self._rates],
            "optimizer": self._optimizer.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of ``state_dict``."""
        self.version, self.period = int(state["version"]), int(state["period"])
        self.workers, self.active = set(state["workers"]), set(state["present"])
        self.period_steps, self.last_period_steps = state["taken"]
        self._next = state["next"]
        self._pending = {
            step: {worker: GradientPush(*push) for worker, push in pushes.items()}
            for step, pushes in state["waiting"].items()
        }
        self._most_steps, self._rates = state["rates"]
        self._optimizer.load_state_dict(state["optimizer"])

    def restore(self, period: int, version: int, optimizer: dict[str, Any] | None = None) -> None:
        """Continue from a checkpoint or from a worker's weights, which have this version."""
        self.period, self.version = period, version
        if optimizer is not None:
            self._optimizer.load_state_dict(optimizer)
