"""How workers have the servers of one optimizer run: the interface, and servers as threads."""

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
from hpc_dl.strategies.server.client import Client, Request, SnapshotSender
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
    """The servers of one optimizer, as its workers start and stop them."""

    group: ServerGroup
    plans: Plans

    @abstractmethod
    def start(self, snapshot: Callable[[int], ShardSnapshot]) -> None:
        """Make sure that servers run, for a training period.

        Args:
            snapshot: returns what servers begin a shard with if none of them has it.
        """

    @abstractmethod
    def stop(self) -> None:
        """End a training period, which all workers have left."""

    @abstractmethod
    def reset(self) -> None:
        """Let servers drop their state, and begin with snapshots; all workers call this alike."""

    @abstractmethod
    def checkpoint_state(self, client: Client) -> dict[int, Any]:
        """Return the shards that this worker saves in a checkpoint."""


class ThreadService(Service):
    """Servers that are threads on the first ranks, one for each shard."""

    def __init__(self, setting: Setting, name: str, rules: Rules):
        """Begin; all workers call this alike.

        Raises:
            OptionError: replicas, which need servers that are processes.
        """
        if rules.replicas:
            raise OptionError(
                f"strategy {name!r} with replicas={rules.replicas}: copies are for servers that "
                "may be lost without the workers, and here they are threads of these. Start the "
                f"job with servers of its own: hpc-dl launch --servers {rules.replicas + 1}, or "
                "leave it out"
            )
        comm, model = message_communicator(setting.group, name, threads=True), setting.model
        self.plans = plan_shards(
            *(model.unit, model.whole, model.dtype, setting.policy, model.server),
            rules.synchronous,
            rules.servers,
        )
        self.group = ThreadServers(comm, self.plans)
        self._rank, has_server = comm.rank, comm.rank in self.plans
        self._server = Server(self.group, self.plans, rules.max_staleness) if has_server else None
        self._thread: threading.Thread | None = None
        self._period = 0
        self._is_reset = True

    def start(self, snapshot: Callable[[int], ShardSnapshot]) -> None:
        """Start this rank's server, if it has one and it does not run."""
        if self._server is None or self._thread is not None:
            return
        if self._is_reset:  # A checkpoint has this rank's shard among the states of this rank.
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
        """Let the server drop its state."""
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


#: Shards of a model, also after ranks have joined. Each is a message; 2, 3, 4 and 6 ranks have as
#: many each.
ELASTIC_SHARDS = 12


class ElasticService(Service):
    """The server of this worker, and how it reaches all."""

    def __init__(self, setting: Setting, rules: Rules):
        """Begin; all workers call this alike."""
        model = setting.model
        self.plans = plan_shards(
            *(model.unit, model.whole, model.dtype, setting.policy, model.server),
            rules.synchronous,
            ELASTIC_SHARDS,
        )
        self._comm, self._rules = elastic_communicator(setting.group), rules
        self._members = self._comm.agreed_members
        self._label, self._resets = f"{setting.label}.{self._comm.admission}", 0
        self._closed: threading.Event | None = None
        """Ends the threads; None: they have not begun."""
        self.reset()

    def reset(self) -> None:
        """End the server, and let the next one begin under a new label."""
        self.close()
        self._resets += 1
        label = f"{self._label}#{self._resets}"
        self.group = self._make_group(WaitingMessages(self._comm, label))
        self._server_group = self._make_group(MemberMessages(self._comm.member, label))

    def _make_group(self, messages: MemberMessages) -> ServerGroup:
        return _WorkersAsServers(messages, self._comm.member, self._members, self._rules.replicas)

    def start(self, snapshot: Callable[[int], ShardSnapshot]) -> None:
        """Start the server of this worker, and send snapshots to those that need them."""
        if self._closed is not None:
            return
        self._closed = closed = threading.Event()
        member, group = self._comm.member, self._server_group
        self._snapshots = SnapshotSender(group, snapshot)
        server = Server(group, self.plans, self._rules.max_staleness)

        def has_ended() -> bool:
            return closed.is_set() or member.number not in member.view.workers

        threading.Thread(
            target=server.serve, args=(has_ended,), name="hpc_dl.server", daemon=True
        ).start()

    def stop(self) -> None:
        """Wait for the other workers, which may still ask this one's server."""
        self._comm.barrier()

    def close(self) -> None:
        """End the server, which the others do not need any more."""
        if self._closed is not None:
            self._closed.set()
            self._snapshots.close()
            self._closed = None
            self._comm.member.connections.remove_mailbox(f"{self._label}#{self._resets}")

    def checkpoint_state(self, client: Client) -> dict[int, Any]:
        """Return this worker's part of the shards, which are dealt out to all workers."""
        return self.read_part(client, self._comm.rank, self._comm.size)

    def read_part(self, client: Client, part: int, parts: int) -> dict[int, Any]:
        """Return one of several parts of the shards."""
        return read_shards(client, sorted(self.plans)[part::parts])


class _WorkersAsServers(ServerGroup):
    """The workers that have begun together, as far as they are left."""

    elastic = True

    def __init__(self, comm: Messages, member: Member, members: Sequence[int], replicas: int):
        super().__init__(comm)
        self._member, self._members = member, members
        self.replicas = max(1, replicas)
        self._view = MembershipView(-1, ())

    def view(self) -> MembershipView:
        now = self._member.view
        if now.number != self._view.number:
            present = tuple(number for number in self._members if number in now.workers)
            self._view = MembershipView(now.number, present, present, lost=now.lost)
        return self._view

    def owners(self, shard: int, view: MembershipView) -> list[int]:
        """Return the workers from one on, in turn: the next one has the copy, and takes over."""
        first = shard % len(self._members)
        order = (*self._members[first:], *self._members[:first])
        return [number for number in order if number in view.servers][: 1 + self.replicas]


def plan_shards(
    unit: Unit,
    whole: bool,
    dtype: Any,
    policy: Policy,
    optimizer: OptimizerFactory,
    synchronous: bool,
    shards: int,
) -> Plans:
    """Divide the parameters into shards; those without any are left out."""
    assigned = assign_pieces(split_parameters(unit, whole), range(shards))
    return {
        shard: ShardPlan(pieces, np.dtype(dtype), policy, optimizer, synchronous)
        for shard, pieces in assigned.items()
        if any(piece.stop > piece.start for piece in pieces)
    }


def read_shards(client: Client, shards: Iterable[int]) -> dict[int, Any]:
    """Return the states of some shards from their owners."""
    requests = {shard: Request(MessageKind.READ_STATE) for shard in shards}
    return {shard: unpack(reply.body) for shard, reply in client.call(requests)}
