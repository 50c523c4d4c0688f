"""The lifecycle of an optimizer's parameter servers, and servers that run as threads of workers.

Servers that run as separate processes are in ``process``.
"""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from hpc_dl.comm.protocol import MembershipView, Messages
from hpc_dl.comm.tcp.communicator import MemberMessages
from hpc_dl.comm.tcp.member import Member
from hpc_dl.compress import Policy, Unit
from hpc_dl.errors import OptionError
from hpc_dl.strategies.base import OptimizerFactory, Setting
from hpc_dl.strategies.messages import WaitingMessages, elastic_communicator, message_communicator
from hpc_dl.strategies.server.client import Client, ShardRequest, SnapshotSender
from hpc_dl.strategies.server.placement import (
    ServerGroup,
    ThreadServers,
    assign_pieces,
    split_parameters,
)
from hpc_dl.strategies.server.protocol import MessageKind, Rules, ShardSnapshot, unpack
from hpc_dl.strategies.server.server import Server
from hpc_dl.strategies.server.shard import ShardPlan

Plans = Mapping[int, ShardPlan]


class Service(ABC):
    """The interface through which workers start and stop the servers of one optimizer."""

    group: ServerGroup
    plans: Plans

    @abstractmethod
    def start(self, snapshot: Callable[[int], ShardSnapshot]) -> None:
        """Ensure that the servers are running for a training period.

        Args:
            snapshot: Returns the initial state of a shard that no server holds.
        """

    @abstractmethod
    def stop(self) -> None:
        """End a training period after all workers have left it."""

    @abstractmethod
    def reset(self) -> None:
        """Make the servers restart from snapshots. Collective: every worker must call it."""

    @abstractmethod
    def checkpoint_state(self, client: Client) -> dict[int, Any]:
        """Return the shards that this worker saves in a checkpoint."""


class ThreadService(Service):
    """Servers that run as threads on the first ranks, one per shard."""

    def __init__(self, setting: Setting, name: str, rules: Rules):
        """Collective: every worker must call it.

        Raises:
            OptionError: Replicas were requested, which need server processes.
        """
        if rules.replicas:
            raise OptionError(
                f"strategy {name!r} with replicas={rules.replicas}: replicas protect servers that "
                "can fail independently of the workers, but these servers are threads of the "
                "workers. Start the job with server processes: hpc-dl launch --servers "
                f"{rules.replicas + 1}, or omit replicas"
            )
        comm, model = message_communicator(setting.group, name, threads=True), setting.model
        self.plans = plan_shards(
            *(model.unit, model.whole, model.dtype, setting.policy, model.server),
            rules,
            rules.servers,
        )
        self.group = ThreadServers(comm, self.plans)
        self._rank, has_server = comm.rank, comm.rank in self.plans
        self._server = Server(self.group, self.plans, rules.max_staleness) if has_server else None
        self._thread: threading.Thread | None = None
        self._period = 0
        self._is_reset = True

    def start(self, snapshot: Callable[[int], ShardSnapshot]) -> None:
        """Start this rank's server, if it has one that is not running."""
        if self._server is None or self._thread is not None:
            return
        if self._is_reset:  # In a checkpoint, this server's shard is in this rank's state.
            self._server.begin({self._rank: snapshot(self._rank)})
            self._period, self._is_reset = 0, False
        is_finished = partial(self._server.has_ended, self._period)
        self._thread = threading.Thread(
            target=self._server.serve, args=(is_finished,), name="hpc_dl.server", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Wait until the server has handled the last message of all workers."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None
            self._period += 1

    def reset(self) -> None:
        """Make the server drop its state."""
        if self._thread is not None:
            raise OptionError(
                "the state of a parameter server is loaded before the first step, or after finish()"
            )
        self._is_reset = True

    def checkpoint_state(self, client: Client) -> dict[int, Any]:
        """Return the shard of this rank's server."""
        if self._server is None or self._is_reset:
            return {}
        if self._thread is None:
            return self._server.checkpoint_state()
        return read_shards(client, [self._rank])


#: The number of shards, regardless of how many ranks are admitted. Each one costs a message, and 12
#: divides evenly among 2, 3, 4 or 6 ranks.
ELASTIC_SHARDS = 12


class ElasticService(Service):
    """The servers of an elastic job, where every worker runs one on a thread.

    Each shard has a replica on another worker, so losing a worker loses no acknowledged step.
    """

    def __init__(self, setting: Setting, rules: Rules):
        """Collective: every worker must call it."""
        model = setting.model
        self.plans = plan_shards(
            *(model.unit, model.whole, model.dtype, setting.policy, model.server),
            rules,
            ELASTIC_SHARDS,
        )
        self._comm, self._rules = elastic_communicator(setting.group), rules
        self._members = self._comm.agreed_members
        self._label, self._resets = f"{setting.label}.{self._comm.admission}", 0
        self._closed: threading.Event | None = None
        """Set to stop the threads; None if they have not been started."""
        self.reset()

    def reset(self) -> None:
        """Stop the server, and use a new label for the next one."""
        self.close()
        self._resets += 1
        label = f"{self._label}#{self._resets}"
        self.group = self._make_group(WaitingMessages(self._comm, label))
        self._server_group = self._make_group(MemberMessages(self._comm.member, label))

    def _make_group(self, messages: MemberMessages) -> ServerGroup:
        return _WorkersAsServers(messages, self._comm.member, self._members, self._rules.replicas)

    def start(self, snapshot: Callable[[int], ShardSnapshot]) -> None:
        """Start this worker's server, and answer snapshot requests."""
        if self._closed is not None:
            return
        self._closed = closed = threading.Event()
        member = self._comm.member
        group = self._server_group
        self._snapshots = SnapshotSender(group, snapshot)
        server = Server(group, self.plans, self._rules.max_staleness)

        def has_ended() -> bool:
            return closed.is_set() or member.number not in member.view.workers

        threading.Thread(
            target=server.serve, args=(has_ended,), name="hpc_dl.server", daemon=True
        ).start()

    def stop(self) -> None:
        """Wait for the other workers, which may still need this worker's server."""
        self._comm.barrier()

    def close(self) -> None:
        """Stop the server, once the other workers no longer need it."""
        if self._closed is not None:
            self._closed.set()
            self._snapshots.close()
            self._closed = None
            self._comm.member.connections.remove_mailbox(f"{self._label}#{self._resets}")

    def checkpoint_state(self, client: Client) -> dict[int, Any]:
        """Return the shards that this worker saves; they are assigned to workers round-robin."""
        return self.read_part(client, self._comm.rank, self._comm.size)

    def read_part(self, client: Client, part: int, parts: int) -> dict[int, Any]:
        """Return the states of every ``parts``-th shard, starting at index ``part``."""
        return read_shards(client, sorted(self.plans)[part::parts])


class _WorkersAsServers(ServerGroup):
    """The surviving workers among those that started the servers together."""

    elastic = True

    def __init__(self, comm: Messages, member: Member, members: Sequence[int], replicas: int):
        super().__init__(comm)
        self._member = member
        self._members = members
        self.replicas = max(1, replicas)
        self._view = MembershipView(-1, ())

    def view(self) -> MembershipView:
        now, view = self._member.view, self._view  # Several threads call this.
        if now.number != view.number:
            present = tuple(number for number in self._members if number in now.workers)
            view = self._view = MembershipView(now.number, present, present, lost=now.lost)
        return view

    def owners(self, shard: int, view: MembershipView) -> list[int]:
        """Assign owners round-robin. The next worker holds the replica and takes over."""
        first = shard % len(self._members)
        order = (*self._members[first:], *self._members[:first])
        return [number for number in order if number in view.servers][: 1 + self.replicas]


def plan_shards(
    unit: Unit,
    whole: bool,
    dtype: Any,
    policy: Policy,
    optimizer: OptimizerFactory,
    rules: Rules,
    shards: int,
) -> Plans:
    """Assign the parameters to shards, omitting empty shards."""
    assigned = assign_pieces(split_parameters(unit, whole), range(shards))
    return {
        shard: ShardPlan(pieces, np.dtype(dtype), policy, optimizer, rules)
        for shard, pieces in assigned.items()
        if any(piece.stop > piece.start for piece in pieces)
    }


def read_shards(client: Client, shards: Iterable[int]) -> dict[int, Any]:
    """Fetch the states of the given shards from their owners."""
    requests = {shard: ShardRequest(MessageKind.READ_STATE) for shard in shards}
    return {shard: unpack(reply.body) for shard, reply in client.call(requests)}
