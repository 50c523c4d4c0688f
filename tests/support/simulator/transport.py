"""Messages between simccl's processes, over Unix sockets. Unlike in gloo, waits can be aborted."""

import _thread
import contextlib
import functools
import json
import socket
import struct
import time
import uuid
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

import torch.distributed as dist

from simulator.hazards import Batch, PeerOrder
from simulator.threads import UntrackedCondition, UntrackedQueue

#: Seconds until a wait for a dead peer raises. NCCL would wait until its communicator is aborted.
LOST_PEER_SECONDS = 30.0
#: Seconds until a call that was reported as a deadlock raises, unless another thread resolves it.
DEADLOCK_SECONDS = 10.0

_SIZES = struct.Struct("QQ")


class Message(NamedTuple):
    signature: str
    """What the sender's call looked like; the receiver's must match."""
    payload: bytearray


class Peer:
    """Another process."""

    def __init__(self) -> None:
        self.order = PeerOrder()
        self.inbox: dict[str, Message] = {}
        self.outbox: Any = None
        self.unsent = 0
        self.lost = False


class Endpoint:
    """The connections of this process, which all of its communicators share."""

    def __init__(self) -> None:
        self.address = f"simccl-{uuid.uuid4().hex}"
        self._changed = UntrackedCondition()
        self._peers: dict[str, Peer] = defaultdict(Peer)
        #: Groups that this process has aborted, and those that any process has.
        self.aborted: set[str] = set()
        self._abandoned: set[str] = set()
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(f"\0{self.address}")
        listener.listen()
        # Not threading.Thread: tests that look for leftover threads must not find these.
        _thread.start_new_thread(self._accept, (listener,))

    def announce(self, address: str, group: str, scopes: list[str], batch: Batch) -> None:
        """Tell a peer which calls this process issues now."""
        with self._changed:
            self._compare(self._peers[address], group, scopes, batch, own=True)
            self._post(address, {"group": group, "scopes": scopes, "batch": batch})

    def send(self, address: str, key: str, signature: str, payload: bytes) -> None:
        """Queue a message."""
        with self._changed:
            self._post(address, {"key": key, "signature": signature}, payload)

    def flush(self, address: str, group: str, timeout: float) -> None:
        """Wait until the peer gets the queued messages even if this process dies."""
        peer = self._peers[address]
        self._wait(lambda: not peer.unsent, peer, group, "", timeout)

    def has(self, address: str, key: str) -> bool:
        """Tell whether a message has arrived."""
        return key in self._peers[address].inbox

    def receive(self, address: str, group: str, key: str, timeout: float) -> Message | None:
        """Wait for a message; return None if the group is aborted first."""
        peer = self._peers[address]
        self._wait(lambda: key in peer.inbox, peer, group, key, timeout)
        return peer.inbox.pop(key, None)

    def abort(self, group: str, addresses: list[str]) -> None:
        """End the waits of a group."""
        with self._changed:
            self.aborted.add(group)
            self._abandon(group)
            for address in addresses:
                self._post(address, {"aborted": group})
            self._changed.notify_all()

    def _wait(
        self, is_done: Callable[[], bool], peer: Peer, group: str, key: str, timeout: float
    ) -> None:
        start = time.monotonic()
        with self._changed:
            while not is_done() and group not in self.aborted:
                limit, cause = min(
                    (timeout, "a peer has not issued the matching call"),
                    (LOST_PEER_SECONDS if peer.lost else timeout + 1, "remote process exited"),
                    (DEADLOCK_SECONDS if key in peer.order.deadlocked else timeout + 1, "deadlock"),
                )
                if (left := start + limit - time.monotonic()) <= 0:
                    raise dist.DistBackendError(f"simccl timed out after {limit:g} s: {cause}")
                self._changed.wait(left)

    def _compare(self, peer: Peer, group: str, scopes: list[str], batch: Batch, own: bool) -> None:
        if group not in self._abandoned:
            for scope in scopes:
                peer.order.add(scope, batch, own=own)

    def _abandon(self, group: str) -> None:
        self._abandoned.add(group)
        for peer in self._peers.values():
            peer.order.forget(group)

    def _post(self, address: str, header: dict[str, Any], payload: bytes = b"") -> None:
        peer = self._peers[address]
        if peer.outbox is None:
            peer.outbox = UntrackedQueue()
            _thread.start_new_thread(self._write, (address, peer))
        peer.unsent += 1
        peer.outbox.put((json.dumps({"from": self.address, **header}).encode(), payload))

    def _write(self, address: str, peer: Peer) -> None:
        connection = socket.socket(socket.AF_UNIX)
        with contextlib.suppress(OSError):  # Then every write fails.
            connection.connect(f"\0{address}")
        while True:
            header, payload = peer.outbox.get()
            try:
                connection.sendall(_SIZES.pack(len(header), len(payload)) + header)
                connection.sendall(payload)
            except OSError:
                peer.lost = True
            with self._changed:
                peer.unsent -= 1
                self._changed.notify_all()

    def _accept(self, listener: socket.socket) -> None:
        while True:
            _thread.start_new_thread(self._read, (listener.accept()[0],))

    def _read(self, connection: socket.socket) -> None:
        peer = Peer()
        with connection, contextlib.suppress(OSError, EOFError):
            while True:
                sizes = _SIZES.unpack(_read_exactly(connection, _SIZES.size))
                text, payload = (_read_exactly(connection, size) for size in sizes)
                header = json.loads(text)
                with self._changed:
                    peer = self._peers[header["from"]]
                    self._handle(peer, header, payload)
                    self._changed.notify_all()
        with self._changed:
            peer.lost = True
            self._changed.notify_all()

    def _handle(self, peer: Peer, header: dict[str, Any], payload: bytearray) -> None:
        if "aborted" in header:
            self._abandon(header["aborted"])
        elif "batch" in header:
            self._compare(peer, header["group"], header["scopes"], header["batch"], own=False)
        else:
            peer.inbox[header["key"]] = Message(header["signature"], payload)


def _read_exactly(connection: socket.socket, size: int) -> bytearray:
    data = bytearray(size)
    rest = memoryview(data)
    while rest:
        if not (count := connection.recv_into(rest, 0, socket.MSG_WAITALL)):
            raise EOFError
        rest = rest[count:]
    return data


endpoint = functools.cache(Endpoint)
