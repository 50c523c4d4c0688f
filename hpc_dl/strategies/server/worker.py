"""The worker of parameter server strategies, which pushes gradients and pulls weights."""

import functools
import logging
import signal
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import xxhash

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array, FaultTolerant
from hpc_dl.compress.random import generator
from hpc_dl.core.size_limits import check_servers
from hpc_dl.strategies.base import Setting, StepResult, StrategyRunner
from hpc_dl.strategies.server.client import Client, ServersLostError, ShardRequest, WorkerShard
from hpc_dl.strategies.server.process import ProcessService
from hpc_dl.strategies.server.protocol import (
    GradientHeader,
    MessageKind,
    Rules,
    ShardSnapshot,
    unpack,
)
from hpc_dl.strategies.server.service import ElasticService, Service, ThreadService
from hpc_dl.sync import Traffic
from hpc_dl.world.group import as_elastic

log = logging.getLogger("hpc_dl.strategies")

#: The rendezvous value of a worker that has lost all servers.
_NO_SERVERS = -1


class Worker(StrategyRunner):
    """A parameter server worker. If servers are threads, its process may also run one."""

    def __init__(self, setting: Setting, name: str, rules: Rules):
        """Start from weights that are equal on all ranks. Collective: every rank must call it."""
        self._model = setting.model
        self._rules = rules
        self._comm = setting.group.comm
        self._service = start_service(setting, name, rules)
        self._rank = self._service.group.comm.rank
        self._weights = setting.model.weights()
        plans = self._service.plans
        self._shards = {s: WorkerShard(p, self._weights, self._rank) for s, p in plans.items()}
        indices = {segment.name: i for i, segment in enumerate(setting.model.unit.segments)}
        self._parameters = {
            shard: np.array([indices[piece.name] for piece in plan.pieces], np.int64)
            for shard, plan in plans.items()
        }
        """The index of each piece's parameter."""
        self._client = Client(self._service.group)
        self._steps = 0
        self._steps_before = 0
        """The step count at the end of the previous training period."""
        self._gradient: Array | None = None
        """The gradient sum for the next push. It may be resent, so it is never changed in place."""
        self._touched = np.zeros(len(indices), bool)
        """For each parameter, whether that sum includes a gradient for it."""
        self._samples = 0.0
        self._saved_shards: dict[int, Any] = {}
        """States of shards from a checkpoint, until servers have them."""
        self._loaded_state: dict[str, Any] | None = None
        """The state that was loaded, until the next step."""
        self._weights_lock = threading.Lock()
        """Guards the weights against snapshots during an update."""
        self._servers_lost = False

    def _snapshot(self, shard: int) -> ShardSnapshot:
        """Return the initial state of a shard that no server holds."""
        with self._weights_lock:
            own, saved = self._shards[shard], self._saved_shards.get(shard)
            version = own.version if saved is None else int(saved["version"])
            return ShardSnapshot(own.period, version, own.extract(self._weights).copy(), saved)

    def _start_servers(self) -> None:
        """Ensure that the servers are running, and can start from a loaded state."""
        if self._loaded_state is not None:
            self._weights, self._loaded_state = self._model.weights(), None
        self._service.start(self._snapshot)

    # --- a step ---------------------------------------------------------------------

    def step(self, samples: float) -> StepResult:
        """Send the gradient and receive weights, each at its interval."""
        self._start_servers()
        rules, before = self._rules, self.traffic()
        gradient = self._model.gradient()
        if not samples:  # A mean over no samples may be NaN.
            gradient[:] = 0
        self._gradient = gradient if self._gradient is None else self._gradient + gradient
        del gradient  # so that its memory is free once it has been sent
        self._touched = self._touched | self._model.touched()
        self._samples += samples
        rates = self._model.rates()  # Before the step is counted, on which they depend.
        if rules.pull_every > 1 or self._servers_lost:
            self._model.apply()
        else:
            self._model.skip()
        self._steps += 1
        version, accepted = self._version(), not self._servers_lost
        if accepted:
            try:
                accepted = self._communicate(rates)
            except ServersLostError:
                accepted = False
                self._continue_without_servers()
        staleness = max(0, self._version() - version - 1)
        return self.receipt(before, self._version(), staleness, accepted)

    def _communicate(self, rates: Array) -> bool:
        """Push and pull at their intervals; return whether the servers accepted the gradient."""
        accepted = True
        if self._steps % self._rules.push_every == 0 and self._gradient is not None:
            accepted = self._may_push() and self._push(self._gradient, rates)
            self._clear_gradient()
        if self._steps % self._rules.pull_every == 0 or not accepted:
            self._pull()
        return accepted

    def _clear_gradient(self) -> None:
        self._gradient = None
        self._samples = 0.0
        self._touched = np.zeros_like(self._touched)

    def _version(self) -> int:
        return min(shard.version for shard in self._shards.values())

    def _may_push(self) -> bool:
        draw = generator(self._rules.seed, "lock", self._rank, self._steps).random()
        return bool(draw < self._rules.push_probability)

    def _push(self, gradient: Array, rates: Array) -> bool:
        """Send the gradient to the owners that accept it; return whether all do."""
        accepting = dict(self._shards)
        if self._rules.max_staleness is not None:
            kind = MessageKind.CHECK_STALENESS
            requests = {s: ShardRequest(kind, shard.version) for s, shard in accepting.items()}
            for number, reply in self._client.call(requests):
                if reply.kind == MessageKind.REJECTED:
                    del accepting[number]
        for number, shard in accepting.items():
            part, period_steps = shard.extract(gradient), self._steps - self._steps_before
            touched = self._touched[self._parameters[number]]
            header = GradientHeader(
                shard.period, shard.next_number, self._steps, period_steps, touched, rates
            )
            push = ShardRequest(
                MessageKind.PUSH,
                shard.version,
                self._samples,
                body=shard.feedback.encode(part),
                dense=part.nbytes,
                prefix=header.encode(),
            )
            self._client.send(number, push)
            shard.next_number += 1
        return len(accepting) == len(self._shards)

    def _pull(self) -> None:
        """Fetch the servers' weights, waiting until they are recent enough."""
        kind = MessageKind.PULL
        max_lead = self._rules.max_lead
        self._receive(
            {
                number: ShardRequest(kind, shard.oldest_version(max_lead), shard.base_id)
                for number, shard in self._shards.items()
            }
        )
        self._model.assign(self._weights)

    def _receive(self, requests: Mapping[int, ShardRequest]) -> None:
        """Send requests, and update the weights from the replies."""
        for number, reply in self._client.call(requests):
            with self._weights_lock:
                self._weights = self._shards[number].update(reply, self._weights)
                self._saved_shards.pop(number, None)
                if requests[number].kind == MessageKind.LEAVE:
                    self._shards[number].end_period()

    # --- the end of a training period -------------------------------------------------

    def finish(self) -> None:
        """Wait until all workers have left the period, and load the servers' final weights."""
        self._start_servers()
        steps: dict[int, int] = {}
        if not self._servers_lost:
            try:
                if self._gradient is not None:  # since the last push
                    self._push(self._gradient, self._model.rates())
                kind = MessageKind.LEAVE
                self._receive(
                    {
                        s: ShardRequest(kind, period=shard.period)
                        for s, shard in self._shards.items()
                    }
                )
                if isinstance(self._comm, FaultTolerant):
                    count = {min(self._shards): ShardRequest(MessageKind.COUNT_STEPS)}
                    ((_, reply),) = self._client.call(count)
                    steps = unpack(reply.body)
            except ServersLostError:
                self._continue_without_servers()
        self._clear_gradient()
        self._steps_before = self._steps
        self._client.requests.flush()
        self._service.stop()
        if isinstance(self._comm, FaultTolerant):
            self._regroup(self._comm, steps)
        self._model.assign(self._weights)

    def _regroup(self, comm: FaultTolerant, steps: Mapping[int, int]) -> None:
        """Continue with the surviving workers, averaging their weights if no server is left.

        Args:
            steps: Each worker's steps in the period just ended, as known to the servers.
        """
        digest = xxhash.xxh3_64_intdigest(repr(sorted(steps.items())).encode()) >> 1
        missing, digests = comm.rendezvous(_NO_SERVERS if self._servers_lost else digest)
        if _NO_SERVERS in digests:
            own = self._model.weights() if self._servers_lost else self._weights
            self._weights = comm.allreduce(own, Op.AVERAGE)
            if not self._servers_lost:
                self._continue_without_servers()
        if len(set(digests)) > 1:  # One worker asked a server that has no state for that period.
            steps = {}
        self.lost = {rank: steps.get(member, 0) for rank, member in missing.items()}

    def _continue_without_servers(self) -> None:
        """Ask a Checkpointer to save the workers' weights, and train locally until it has.

        Raises:
            ServersLostError: No Checkpointer handles SIGUSR1.
        """
        self._servers_lost = True
        handler = signal.getsignal(signal.SIGUSR1)
        if not callable(handler) or hasattr(handler, "received"):  # This one only records signals.
            raise ServersLostError(
                "all servers are lost, and with them the optimizer state. Restart from a "
                "checkpoint; a Checkpointer would have saved the workers' weights"
            )
        _request_save()

    # --- traffic and state ------------------------------------------------------------

    def take_over(self, previous: StrategyRunner | None) -> None:
        """Transfer the optimizer state from an elastic job's previous servers to its new ones.

        Under ``hvd.elastic.run``, they start from the last commit's weights, without that state.
        """
        comm, own = self._comm, previous if isinstance(previous, Worker) else None
        had_part = comm.allgather_into_array(np.array([own is not None], np.int8))[:, 0]
        elastic = as_elastic(comm)
        if elastic is None or not had_part.any():
            return
        if own is not None and elastic.retries_collectives:
            part = int(had_part[: comm.rank].sum()), int(had_part.sum())
            self._saved_shards = own.successors_shards(*part)
        comm.barrier()  # The others have read from this worker's server, too.
        if own is not None and isinstance(own._service, ElasticService):
            own._service.close()

    def successors_shards(self, part: int, parts: int) -> dict[int, Any]:
        """Return this worker's subset of the shards, as initial states for the new servers."""
        assert isinstance(self._service, ElasticService)
        self._wait_for_last_step()
        states = self._service.read_part(self._client, part, parts)
        return {
            shard: {"version": 0, "optimizer": state["optimizer"], "mirrors": {}}
            for shard, state in states.items()
        }

    def _wait_for_last_step(self) -> None:
        """In synchronous mode, wait until the servers have applied all workers' last step."""
        if self._rules.synchronous:
            kind = MessageKind.PULL
            pulls = {s: ShardRequest(kind, shard.next_number) for s, shard in self._shards.items()}
            self._receive(pulls)

    def traffic(self) -> Traffic:
        """Return steps, bytes sent and seconds waited so far, without those of the server."""
        requests = self._client.requests
        replies = self._client.replies
        return Traffic(self._steps, requests.bytes_sent, replies.wait_seconds, requests.bytes_dense)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, and its subset of the servers' shards."""
        if self._loaded_state is not None:
            return self._loaded_state
        if not isinstance(self._service, ThreadService):  # They answer requests for the state.
            self._start_servers()
        shards: dict[int, Any] = {}
        try:
            flushes = {s: ShardRequest(MessageKind.FLUSH) for s in self._client.unacknowledged}
            for _ in self._client.call(flushes):
                pass
        except ServersLostError:
            self._servers_lost = True
        if isinstance(self._service, ElasticService):
            # No collective here, because a newly admitted rank also calls this alone.
            self._wait_for_last_step()
            shards = self._service.checkpoint_state(self._client)
        # After this collective the servers have all gradients of all workers, if there are servers.
        elif not self._comm.allgather_into_array(np.array([self._servers_lost], np.int8)).any():
            with suppress(ServersLostError):
                shards = self._service.checkpoint_state(self._client)
        return {
            "steps": self._steps,
            "gradient": None if self._gradient is None else self._gradient.copy(),
            "samples": self._samples,
            "links": {str(number): shard.state() for number, shard in self._shards.items()},
            "shards": {str(number): state for number, state in shards.items()},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load this rank's ``state_dict``, before a training period starts."""
        self._service.reset()
        self._loaded_state, self._servers_lost = state, False
        self._client = Client(self._service.group)
        self._steps = self._steps_before = int(state["steps"])
        self._samples = float(state["samples"])
        self._gradient = state["gradient"]
        self._touched = np.full_like(self._touched, self._gradient is not None)
        self._saved_shards = {int(number): saved for number, saved in state["shards"].items()}
        for number, shard in self._shards.items():
            shard.load(state["links"][str(number)])


def start_service(setting: Setting, name: str, rules: Rules) -> Service:
    """Use the job's server processes if it has any, and otherwise threads of the ranks."""
    comm, elastic = setting.group.comm, as_elastic(setting.group.comm)
    # An elastic job that grows beyond the limit only slows down.
    if elastic is None or not (elastic.steps or elastic.is_new):
        check_servers(comm.size, quiet=comm.rank > 0)
    if elastic is not None:
        return ElasticService(setting, rules)
    if isinstance(comm, FaultTolerant):
        return ProcessService(setting, comm, name, rules)
    return ThreadService(setting, name, rules)


@functools.cache
def _request_save() -> None:
    """Ask a Checkpointer to save and exit. Cached, since a second request would exit at once."""
    log.error("all servers are lost: saving the workers' weights so that the job can be resumed")
    signal.raise_signal(signal.SIGUSR1)
