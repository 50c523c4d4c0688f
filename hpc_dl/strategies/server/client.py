"""The parameter server client, which sends requests to shard owners and retries on failover."""

import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.errors import HpcDlError
from hpc_dl.strategies.base import Piece
from hpc_dl.strategies.codecs import DeltaCodec, ErrorFeedback
from hpc_dl.strategies.messages import EMPTY, Bytes, Message, MessageChannel
from hpc_dl.strategies.server.placement import ServerGroup
from hpc_dl.strategies.server.protocol import (
    TO_SERVERS,
    TO_SNAPSHOT_SENDERS,
    TO_WORKERS,
    MessageKind,
    ShardSnapshot,
    pack,
)
from hpc_dl.strategies.server.shard import ShardPlan

log = logging.getLogger("hpc_dl.strategies")

#: Seconds between polls for snapshot requests, which are rare.
_SNAPSHOT_POLL_SECONDS = 0.02


class ServersLostError(HpcDlError):
    """All parameter servers have been lost."""


class ShardRequest(NamedTuple):
    """A message to the owner of a shard."""

    kind: MessageKind
    number: int = 0
    value: float = 0.0
    body: Bytes = EMPTY
    """It must never be changed, because it may be resent, or sent without a copy."""
    dense: int | None = None
    """The size of the body without compression, in bytes."""
    period: int = 0
    prefix: Bytes = EMPTY
    """Bytes sent before the body."""


class Client:
    """Sends requests, and resends the unacknowledged ones in each new membership view.

    A reply acknowledges all earlier requests, because a server replies only after all replicas have
    the updates that it has applied.
    """

    def __init__(self, group: ServerGroup):
        self._group = group
        self.requests = MessageChannel(group.comm, TO_SERVERS)
        self.replies = MessageChannel(group.comm, TO_WORKERS)
        self._view = group.view()
        self._unacknowledged: dict[int, list[ShardRequest]] = {}

    @property
    def unacknowledged(self) -> list[int]:
        """Shards whose owner may not have received all requests."""
        return [shard for shard, requests in self._unacknowledged.items() if requests]

    def send(self, shard: int, request: ShardRequest) -> None:
        """Send a request that gets no reply of its own.

        Raises:
            ServersLostError: No server is left.
        """
        kept = request if self._group.elastic else request._replace(body=EMPTY, prefix=EMPTY)
        self._unacknowledged.setdefault(shard, []).append(kept)
        self._send(shard, request)

    def call(self, requests: Mapping[int, ShardRequest]) -> Iterator[tuple[int, Message]]:
        """Send one request per shard, and yield (shard, reply) as the replies arrive.

        Use each reply immediately, because its server may be lost before the next one arrives.

        Raises:
            ServersLostError: No server is left.
        """
        for shard, request in requests.items():
            self.send(shard, request)
        waiting, changed = set(requests), 0.0
        while waiting:
            reply = self.replies.wait(self._poll, "a reply of a server")
            if isinstance(reply, bool):
                changed = time.monotonic()
                self._resend()
                continue
            shard, view, _ = reply.extra
            if view != self._view.number or shard not in waiting:
                continue  # A reply from an old view; the request has been resent since.
            waiting.discard(shard)
            if reply.kind in (MessageKind.ACCEPTED, MessageKind.REJECTED):
                self._unacknowledged[shard].pop()  # These do not wait for the replicas.
            else:
                self._unacknowledged[shard].clear()
            yield shard, reply
        if changed and self._view.workers[:1] == (self._group.comm.rank,):
            seconds = time.monotonic() - changed
            log.info("continued %.2f s after the membership had changed", seconds)

    def _poll(self) -> "Message | bool | None":
        """Return the next reply, or True if the membership has changed."""
        if self._group.view().number != self._view.number:
            return True
        self.requests.release_sent()  # The weights can then reuse the gradient's memory.
        reply = self.replies.poll()
        if reply is not None and reply.extra[1] > self._view.number:
            self.replies.put_back(reply)  # The server has received the new view before this worker.
            return None
        return reply

    def _resend(self) -> None:
        """Send the unacknowledged requests to the owners in the new view."""
        self._view = self._group.view()
        for shard, requests in self._unacknowledged.items():
            for request in requests:
                self._send(shard, request)

    def _send(self, shard: int, request: ShardRequest) -> None:
        kind, number, value, body, dense, period, prefix = request
        owners = self._group.owners(shard, self._view)
        if not owners:
            raise ServersLostError("all servers are lost")
        extra = (shard, self._view.number, period)
        copy = self._group.elastic  # Only there can a part of a message be lost.
        self.requests.send(owners[0], kind, number, value, body, dense, extra, prefix, copy)


class SnapshotSender:
    """Sends shard snapshots from a background thread to servers that request them.

    Args:
        group: The servers.
        snapshot: Returns the snapshot of a shard. It is called on the background thread.
    """

    def __init__(self, group: ServerGroup, snapshot: Callable[[int], ShardSnapshot]):
        self._group = group
        self._snapshot = snapshot
        self._closed = False
        self._requests = MessageChannel(group.comm, TO_SNAPSHOT_SENDERS)
        self._to_servers = MessageChannel(group.comm, TO_SERVERS)
        threading.Thread(target=self._serve, name="hpc_dl.snapshots", daemon=True).start()

    def close(self) -> None:
        """Stop the thread."""
        self._closed = True

    def _serve(self) -> None:
        while True:
            request = self._requests.wait(self._poll, None, _SNAPSHOT_POLL_SECONDS)
            if isinstance(request, bool):
                return
            shard, view, _ = request.extra
            _, _, weights, saved = snapshot = self._snapshot(shard)
            progress = snapshot.progress()
            if request.value:
                body = pack({"order": progress, "weights": weights, "saved": saved})
            else:
                body = np.array(progress, np.int64).view(np.uint8)
            kind = MessageKind.SNAPSHOT
            extra = (shard, view, 0)
            self._to_servers.send(request.source, kind, 0, request.value, body, extra=extra)

    def _poll(self) -> Any:
        if self._closed:
            return True
        request = self._requests.poll()
        if request is not None and request.extra[1] > self._group.view().number:
            self._requests.put_back(request)  # A reply to a server that is not known yet is lost.
            return None
        return request


class WorkerShard:
    """A worker's state for one shard: its weight version and its error-feedback residual."""

    def __init__(self, plan: ShardPlan, start: Array, rank: int):
        """Initialize from ``start``, the flat weights of all parameters."""
        self._plan = plan
        self._rank = rank
        self._spans = _spans(plan.pieces)
        self.feedback = ErrorFeedback(plan.codec(rank))
        self.version = 0
        """The version of this worker's weights."""
        self.next_number = 0
        """The sequence number of this worker's next gradient."""
        self.period = 0
        """Training periods that have ended for this shard."""
        self.base_id = 0.0
        """The ID of the message that delivered the weights, which is the base of the next delta."""
        self._exact = plan.codec(rank).exact
        self._delta = DeltaCodec(plan.codec(rank), self.extract(start))

    def oldest_version(self, max_lead: int | None) -> int:
        """Return the oldest weight version allowed for the next step, or 0 for any."""
        return 0 if max_lead is None else self.next_number - max_lead

    def extract(self, flat: Array) -> Array:
        """Return this shard's elements of a flat array, without a copy if they are contiguous."""
        parts = [flat[start:stop] for start, stop in self._spans]
        return parts[0] if len(parts) == 1 else np.concatenate(parts)

    def update(self, reply: Message, flat: Array) -> Array:
        """Write received weights into the flat array, and return it or its replacement."""
        self.version, self.base_id = reply.number, reply.value
        if reply.kind == MessageKind.WEIGHT_DELTA:
            values = self._delta.decode(reply.body)
        else:
            values = reply.body.view(flat.dtype)
            if not self._exact:
                self._delta = DeltaCodec(self._plan.codec(self._rank), values)
            elif self._spans == [(0, len(flat))]:
                return values
        offset = 0
        for start, stop in self._spans:
            flat[start:stop] = values[offset : offset + stop - start]
            offset += stop - start
        return flat

    def end_period(self) -> None:
        """Start the next training period, at which point all workers have these weights."""
        self.period, self.next_number = self.period + 1, self.version

    def state(self) -> dict[str, Any]:
        """Return the state to be saved in a checkpoint."""
        return {
            "version": self.version,
            "due": self.next_number,
            "stamp": self.base_id,
            "feedback": self.feedback.state(),
            "mirror": self._delta.state(),
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Load the result of ``state``, and restart at the first training period."""
        self.version, self.next_number, self.period = int(state["version"]), int(state["due"]), 0
        self.base_id = float(state["stamp"])
        self.feedback.load(state["feedback"])
        self._delta.load(state["mirror"])


def _spans(pieces: Sequence[Piece]) -> list[tuple[int, int]]:
    """Return the (start, stop) ranges of the pieces, with adjacent ones merged."""
    spans: list[tuple[int, int]] = []
    for piece in pieces:
        if spans and spans[-1][1] == piece.start:
            spans[-1] = spans[-1][0], piece.stop
        else:
            spans.append((piece.start, piece.stop))
    return spans
