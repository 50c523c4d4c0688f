"""Servers of an elastic job: each worker has one, on a thread, and any of them may be lost.

They are those of ``server``, whose processes would be separate otherwise. Each shard has a copy on
another worker, so no acknowledged step is lost with one.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Any

from hpc_dl.comm.protocol import MembershipView, Messages
from hpc_dl.comm.tcp.communicator import MemberMessages
from hpc_dl.comm.tcp.member import Member
from hpc_dl.strategies.base import Setting
from hpc_dl.strategies.messages import WaitingMessages, elastic_communicator
from hpc_dl.strategies.server.client import Client, SnapshotSender
from hpc_dl.strategies.server.placement import ServerGroup
from hpc_dl.strategies.server.protocol import Rules, ShardSnapshot
from hpc_dl.strategies.server.server import Server
from hpc_dl.strategies.server.service import Service, plan_shards, read_shards

#: Shards of a model, also after ranks have joined. Each is a message; 2, 3, 4 and 6 ranks have as
#: many each.
SHARDS = 12


class ElasticService(Service):
    """The server of this worker, and how it reaches all."""

    def __init__(self, setting: Setting, rules: Rules):
        """Begin; all workers call this alike."""
        model = setting.model
        self.plans = plan_shards(
            *(model.unit, model.whole, model.dtype, setting.policy, model.server),
            rules.synchronous,
            SHARDS,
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
