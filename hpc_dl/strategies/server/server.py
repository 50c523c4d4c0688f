"""The parameter server, which answers workers and takes over shards when the membership changes.

In each new membership view, the servers first exchange inventories: the shards that they hold, and
the number of updates applied to each. The owner of a shard is the next server on the hash ring. It
fetches the shard from the server with the most updates, brings the replicas up to date, and
resumes. A shard that no server holds is initialized from a worker, as all shards are at the start.
"""

import itertools
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from hpc_dl.comm.protocol import MembershipView
from hpc_dl.strategies.messages import EMPTY, Bytes, Message, MessageChannel
from hpc_dl.strategies.server.placement import ServerGroup
from hpc_dl.strategies.server.protocol import (
    TO_SERVERS,
    TO_SNAPSHOT_SENDERS,
    TO_WORKERS,
    MessageKind,
    ShardSnapshot,
    pack,
    unpack,
)
from hpc_dl.strategies.server.shard import Reply, ServerShard, ShardPlan

log = logging.getLogger("hpc_dl.strategies")

_TRANSFERS = (
    MessageKind.INVENTORY,
    MessageKind.FETCH,
    MessageKind.COPY,
    MessageKind.DROP,
    MessageKind.DROPPED,
)


class Server:
    """A parameter server, which runs as a process or thread and holds some of the shards.

    Args:
        group: All servers.
        plans: The plans of all shards.
        max_staleness: Reject gradients that missed more than this many steps per worker. With None,
            all gradients are accepted.
    """

    def __init__(
        self, group: ServerGroup, plans: Mapping[int, ShardPlan], max_staleness: int | None
    ):
        self._group = group
        self._plans = plans
        self._max_staleness = max_staleness
        self._number = group.comm.rank
        self._to_servers = MessageChannel(group.comm, TO_SERVERS)
        self._to_workers = MessageChannel(group.comm, TO_WORKERS)
        self._to_snapshot_senders = MessageChannel(group.comm, TO_SNAPSHOT_SENDERS)
        self._view = MembershipView(-1, ())
        self._shards: dict[int, ServerShard] = {}
        self._owned: set[int] = set()
        """Shards that this server owns and has."""
        self._inventories: dict[int, dict[int, int]] = {}
        """In this view: server -> shard that it holds -> updates that it has applied."""
        self._missing: dict[int, dict[int, tuple[int, ...]]] = {}
        """Shards that no server holds -> worker -> its ``ShardSnapshot.progress``."""
        self._surplus: dict[int, list[int]] = {}
        """Shard -> servers whose copy can be dropped once all replicas are complete."""
        self._postponed: list[Message] = []
        """Messages that cannot be handled yet."""
        self._base_ids = (float(n) for n in itertools.count((self._number + 1) << 40))

    def serve(self, is_finished: Callable[[], bool]) -> None:
        """Handle messages until ``is_finished``, which is polled, returns True."""

        def poll() -> Message | bool | None:
            if self._view.number != self._group.view().number:
                return True
            return self._to_servers.poll() or (is_finished() or None)

        while not is_finished():
            found = self._to_servers.wait(poll, None)
            if isinstance(found, Message):
                self._handle_all([found])
            elif self._view.number != self._group.view().number:
                self._reconfigure(self._group.view())
        self._to_workers.flush()

    def begin(self, snapshots: Mapping[int, ShardSnapshot]) -> None:
        """Replace all shards with ones initialized from these snapshots."""
        self._view = MembershipView(-1, ())
        self._owned.clear()
        workers = self._group.view().workers
        self._shards = {
            shard: self._make_shard(shard, snapshot, workers)
            for shard, snapshot in snapshots.items()
        }

    def _make_shard(
        self, shard: int, snapshot: ShardSnapshot, workers: Sequence[int]
    ) -> ServerShard:
        made = ServerShard(self._plans[shard], snapshot.weights, workers)
        made.restore(snapshot.period, snapshot.version, snapshot.saved)
        return made

    def has_ended(self, period: int) -> bool:
        """Return whether all workers have left this training period."""
        return (
            self._view.number >= 0
            and self._owned == self._shards_to_own()
            and all(self._shards[shard].store.period > period for shard in self._owned)
        )

    def checkpoint_state(self) -> dict[int, Any]:
        """Return the checkpoint state of the shards that this server owns."""
        return {shard: self._shards[shard].checkpoint_state() for shard in sorted(self._owned)}

    def is_empty(self) -> bool:
        """Return whether a draining server has handed over all its shards."""
        return self._view.number == self._group.view().number and not self._shards

    # --- a new membership view: who owns which shard ----------------------------------------

    def _reconfigure(self, view: MembershipView) -> None:
        """Send the other servers this one's inventory, and wait for theirs."""
        self._view = view
        for of_last_view in (self._owned, self._missing, self._surplus):
            of_last_view.clear()
        to_own = self._shards_to_own()
        for shard, held in self._shards.items():
            held.clear_requests()
            if shard not in to_own:
                held.become_replica()
        self._inventories = {}
        for server in self._other_servers():
            self._send(server, MessageKind.INVENTORY, 0, body=pack(self._inventory()))
        self._take_over_shards()
        self._handle_postponed()

    def _shards_to_own(self) -> set[int]:
        view = self._view
        return {
            shard for shard in self._plans if self._number in self._group.owners(shard, view)[:1]
        }

    def _other_servers(self) -> list[int]:
        return [n for n in (*self._view.servers, *self._view.leaving) if n != self._number]

    def _inventory(self) -> dict[int, int]:
        return {shard: held.updates for shard, held in self._shards.items()}

    def _take_over_shards(self) -> bool:
        """Acquire this server's shards, or return False if inventories are missing."""
        if set(self._other_servers()) - self._inventories.keys():
            return False
        self._inventories[self._number] = self._inventory()
        for shard in self._shards_to_own():
            updates = {n: held[shard] for n, held in self._inventories.items() if shard in held}
            if not updates:
                self._missing[shard] = {}
                for worker in self._view.workers:
                    self._request_snapshot(worker, shard)
            elif updates.get(self._number) == max(updates.values()):
                self._own(shard)
            else:
                self._send(max(updates, key=lambda n: updates[n]), MessageKind.FETCH, shard)
        return True

    def _own(self, shard: int) -> None:
        """Become the owner of a locally held shard, and bring its replicas up to date."""
        held, owners = self._shards[shard], self._group.owners(shard, self._view)
        acknowledged, held.replicas = held.replicas, {}
        if not held.owned:
            held.become_owner()
        held.dropping.clear()
        for replica in owners[1:]:
            updates = self._inventories[replica].get(shard)
            if updates is not None and acknowledged.get(replica, -1) >= 0:
                held.replicas[replica] = acknowledged[replica]  # The other updates are on the way.
            elif updates == held.updates:
                held.replicas[replica] = held.updates
            else:
                held.replicas[replica] = -1
                self._send(replica, MessageKind.COPY, shard, body=held.copy())
        self._surplus[shard] = [
            n for n, other in self._inventories.items() if shard in other and n not in owners
        ]
        self._owned.add(shard)
        self._drop_surplus(shard)
        for worker in held.store.workers - set(self._view.workers):
            self._update(shard, MessageKind.EVICT, worker)
        self._send_replies(shard)

    def _drop_surplus(self, shard: int) -> None:
        """Ask servers to drop their surplus copies, once all replicas are complete."""
        held = self._shards[shard]
        if min(held.replicas.values(), default=0) >= 0:
            for server in self._surplus.pop(shard, []):
                held.dropping.add(server)
                self._send(server, MessageKind.DROP, shard)

    def _request_snapshot(self, worker: int, shard: int, with_weights: float = 0.0) -> None:
        kind = MessageKind.NEED_SNAPSHOT
        extra = (shard, self._view.number, 0)
        self._to_snapshot_senders.send(worker, kind, value=with_weights, extra=extra)

    def _handle_snapshot(self, message: Message) -> bool:
        """Initialize a shard that no server holds from the most advanced worker's snapshot.

        Returns:
            Whether the shard is now available.
        """
        shard, source = message.extra[0], message.source
        if shard not in self._missing:
            return False
        progress = self._missing[shard]
        if not message.value:
            progress[source] = tuple(message.body.view(np.int64).tolist())
            if progress.keys() >= set(self._view.workers):
                furthest = max(progress, key=lambda worker: (progress[worker], -worker))
                self._request_snapshot(furthest, shard, with_weights=1.0)
            return False
        del self._missing[shard]
        state = unpack(message.body)
        period, version, _ = state["order"]
        snapshot = ShardSnapshot(period, version, state["weights"], state["saved"])
        if snapshot.version and snapshot.saved is None:
            log.warning(
                "no server is left that has shard %d: it continues from a worker's weights, and "
                "its optimizer state is reset. Set replicas=1 to prevent this",
                shard,
            )
        self._shards[shard] = self._make_shard(shard, snapshot, self._view.workers)
        self._own(shard)
        return True

    def _handle_transfer(self, message: Message) -> bool:
        """Handle a message that servers exchange after a membership change.

        Returns:
            Whether postponed messages may be ready now.
        """
        shard, source = message.extra[0], message.source
        if message.kind == MessageKind.INVENTORY:
            self._inventories[source] = unpack(message.body)
            return self._take_over_shards()
        if message.kind == MessageKind.FETCH:
            self._send(source, MessageKind.COPY, shard, body=self._shards[shard].copy())
        elif message.kind == MessageKind.DROP:
            self._shards.pop(shard, None)
            self._send(source, MessageKind.DROPPED, shard)
        elif message.kind == MessageKind.DROPPED:
            self._shards[shard].dropping.discard(source)
            self._send_replies(shard)
        else:
            held = self._shards[shard] = ServerShard.from_copy(self._plans[shard], message.body)
            if shard in self._shards_to_own():
                self._own(shard)
                return True
            self._send(source, MessageKind.ACKNOWLEDGE, shard, updates=held.updates)
        return False

    def _send(
        self, server: int, kind: MessageKind, shard: int, updates: int = 0, body: Bytes = EMPTY
    ) -> None:
        extra = (shard, self._view.number, updates)
        self._to_servers.send(server, kind, body=body, extra=extra)

    # --- messages ---------------------------------------------------------------------------

    def _handle_all(self, messages: Iterable[Message]) -> None:
        """Handle messages in their order, each followed by those that were waiting for it."""
        for message in messages:
            if self._handle(message):
                self._handle_postponed()

    def _handle_postponed(self) -> None:
        postponed, self._postponed = self._postponed, []
        self._handle_all(postponed)

    def _handle(self, message: Message) -> bool:
        """Handle, drop or postpone a message; return whether postponed ones may be ready now."""
        shard, view, _ = message.extra
        if view > self._view.number:
            self._postponed.append(message)
        elif message.kind in (MessageKind.UPDATE, MessageKind.ACKNOWLEDGE):  # of any view
            self._replicate(message)
        elif view < self._view.number:
            pass
        elif message.kind in _TRANSFERS:
            return self._handle_transfer(message)
        elif message.kind == MessageKind.SNAPSHOT:
            return self._handle_snapshot(message)
        elif shard in self._owned:
            self._handle_request(message)
        else:
            self._postponed.append(message)
        return False

    def _handle_request(self, message: Message) -> None:
        """Handle a worker's request for a shard that this server owns."""
        shard = message.extra[0]
        held = self._shards[shard]
        if message.kind == MessageKind.CHECK_STALENESS:
            missed, workers = held.store.version - message.number, len(held.store.workers)
            accepted = self._max_staleness is None or missed <= self._max_staleness * workers
            kind = MessageKind.ACCEPTED if accepted else MessageKind.REJECTED
            self._reply(shard, Reply(message.source, kind, held.store.version))
            return
        if message.kind != MessageKind.PUSH:
            held.add_request(message)
        repeated = message.kind == MessageKind.LEAVE and message.extra[2] < held.store.period
        if message.kind in (MessageKind.PUSH, MessageKind.LEAVE) and not repeated:
            self._update(shard, MessageKind(message.kind), message.source, message)
        self._send_replies(shard)

    def _send_replies(self, shard: int) -> None:
        for reply in self._shards[shard].replies(self._base_ids):
            self._reply(shard, reply)

    def _reply(self, shard: int, reply: Reply) -> None:
        worker, kind, number, value, body = reply
        extra = (shard, self._view.number, 0)
        # The body may be the optimizer's own memory. A worker sends nothing until it has its reply,
        # so the body cannot change on the way if the next step waits for that worker.
        copy = self._group.elastic or not self._shards[shard].store.waits_for(worker)
        self._to_workers.send(worker, kind, number, value, body, extra=extra, copy=copy)

    # --- updates and their replicas ---------------------------------------------------------

    def _update(
        self, shard: int, kind: MessageKind, worker: int, message: Message | None = None
    ) -> None:
        """Apply an update on the replicas and here, unless it was applied before."""
        held = self._shards[shard]
        if not held.is_new(kind, worker, message):
            return
        if held.replicas:  # They come first: the optimizer may change the gradient in place.
            prefix = np.array([kind, worker], np.int64).view(np.uint8)
            extra = (shard, self._view.number, held.updates + 1)
            number, value, body = (0, 0.0, EMPTY) if message is None else message[2:5]
            for replica in held.replicas:
                self._to_servers.send(
                    replica, MessageKind.UPDATE, number, value, body, extra=extra, prefix=prefix
                )
        held.apply(kind, worker, message)

    def _replicate(self, message: Message) -> None:
        """Apply an update from the owner, or record a replica's acknowledgment."""
        (shard, _, updates), source = message.extra, message.source
        held = self._shards.get(shard)
        if held is None or source in self._view.lost:
            return  # A lost owner's last updates must not reach only some of the replicas.
        if message.kind == MessageKind.UPDATE:
            if shard not in self._owned and updates == held.updates + 1:
                kind, worker = message.body[:16].view(np.int64).tolist()
                held.apply(MessageKind(kind), worker, message._replace(body=message.body[16:]))
                self._send(source, MessageKind.ACKNOWLEDGE, shard, updates=updates)
        elif source in held.replicas:
            held.replicas[source] = updates
            if shard in self._owned:
                self._drop_surplus(shard)
                self._send_replies(shard)
