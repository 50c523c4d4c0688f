"""Authenticated connections between the processes of a job, and the data on them."""

import contextlib
import hmac
import json
import os
import secrets
import selectors
import socket
import struct
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.core import connection

_READ_BYTES = 1 << 16


class Channel:
    """The serving end of a connection whose other end uses ``send_json`` and ``recv_json``.

    Not thread-safe: the owner holds one lock for all its channels.

    Args:
        link: An authenticated connection. The channel takes over its file descriptor, so it stays
            open when the listener's thread returns.
        selector: Reports this channel as the ``data`` of its events.
    """

    def __init__(self, link: socket.socket, selector: selectors.BaseSelector):
        self._link = connection.close_after_fork(socket.socket(fileno=link.detach()))
        self._link.setblocking(False)
        self._selector = selector
        self._received = bytearray()
        self._unsent: deque[memoryview] = deque()
        self.closed = False
        selector.register(self._link, selectors.EVENT_READ, self)

    def send(self, encoded: bytes) -> None:
        """Send a result of ``encode_json``; a slow receiver never blocks the caller."""
        if self.closed:
            return
        self._unsent.append(memoryview(encoded))
        if len(self._unsent) == 1 and not self._flush():
            self._selector.modify(self._link, selectors.EVENT_READ | selectors.EVENT_WRITE, self)

    def _flush(self) -> bool:
        """Send what the socket accepts, and return whether nothing is left."""
        try:
            while self._unsent:
                self._unsent[0] = self._unsent[0][self._link.send(self._unsent[0]) :]
                if not self._unsent[0]:
                    self._unsent.popleft()
        except BlockingIOError:
            return False
        except OSError:  # `exchange` reports it, after the messages that arrived earlier.
            self._unsent.clear()
        return True

    def exchange(self) -> list[Any]:
        """Continue sending, and return the messages that have arrived; call it after an event.

        Raises:
            OSError: The connection is closed or broken.
            ValueError: The other end has sent something other than JSON.
        """
        if self._unsent and self._flush():
            self._selector.modify(self._link, selectors.EVENT_READ, self)
        try:
            data = self._link.recv(_READ_BYTES)
        except BlockingIOError:
            return []
        if not data:
            raise ConnectionError("the connection is closed")
        self._received += data
        messages, header = [], connection.LENGTH.size
        while len(self._received) >= header:
            end = header + connection.json_length(self._received[:header])
            if len(self._received) < end:
                break
            messages.append(json.loads(self._received[header:end]))
            del self._received[:end]
        return messages

    def close(self) -> None:
        """Close the connection, and drop what has not been sent."""
        if not self.closed:
            self.closed = True
            self._unsent.clear()
            self._selector.unregister(self._link)
            connection.shut_down(self._link)


#: Seconds that the other side has to authenticate itself.
HANDSHAKE_TIMEOUT = 10.0
#: Handshakes at a time. Further connections wait, so that strangers cannot use up this process's
#: file descriptors.
MAX_HANDSHAKES = 64
#: All ranks of a job connect to its roster at about the same time.
_BACKLOG = 8192
_NONCE_BYTES = _DIGEST_BYTES = 32
#: Precedes each JSON message.
LENGTH = struct.Struct("<Q")
#: Bytes of the longest JSON message; processes of the job send no longer ones.
_MAX_JSON_BYTES = 1 << 28
_open_sockets: "weakref.WeakSet[socket.socket]" = weakref.WeakSet()


class AuthenticatedListener:
    """Accepts connections, and serves each in a thread after the handshake.

    Args:
        host: the address to listen at; empty: all addresses of this machine.
        secret: of the job.
        serve: called with each connection, which is closed when it returns.
    """

    def __init__(self, host: str, secret: str, serve: Callable[[socket.socket], object]):
        self._secret, self._serve = secret.encode(), serve
        self._socket = close_after_fork(socket.create_server((host, 0), backlog=_BACKLOG))
        self.port: int = self._socket.getsockname()[1]
        self._handshakes = threading.BoundedSemaphore(MAX_HANDSHAKES)
        self._closed, self._connections = False, set[socket.socket]()
        self._lock = threading.Lock()
        threading.Thread(target=self._accept, name="hpc_dl.listener", daemon=True).start()

    def close(self) -> None:
        """Accept no more connections, and close all."""
        with self._lock:
            self._closed = True
            for link in (self._socket, *self._connections):
                shut_down(link)

    def _accept(self) -> None:
        while not self._closed:
            self._handshakes.acquire()
            try:
                link = close_after_fork(self._socket.accept()[0])
            except OSError:  # closed, or this process has too many files open
                self._handshakes.release()
                time.sleep(0.05)
                continue
            threading.Thread(target=self._handle, args=(link,), daemon=True).start()

    def _handle(self, link: socket.socket) -> None:
        try:
            try:
                authenticate(link, self._secret, caller=False)
            finally:
                self._handshakes.release()
            with self._lock:
                self._connections.add(link)
            if not self._closed:
                self._serve(link)
        except OSError:  # The other side is gone; `serve` has handled what follows from that.
            pass
        finally:
            with self._lock:
                self._connections.discard(link)
            shut_down(link)


def connect(host: str, port: int, secret: bytes) -> socket.socket:
    """Connect to a process that knows the secret.

    Raises:
        OSError: there is none.
    """
    link = close_after_fork(socket.create_connection((host, port), HANDSHAKE_TIMEOUT))
    try:
        authenticate(link, secret, caller=True)
    except OSError:
        link.close()
        raise
    return link


def connect_to_first(addresses: str, secret: str) -> socket.socket:
    """Connect to the first of some comma-separated ``host:port`` that answers.

    Raises:
        ConnectionError: None does; the message has the error of each.
    """
    errors = []
    for address in addresses.split(","):
        host, _, port = address.rpartition(":")
        try:
            return connect(host, int(port), secret.encode())
        except OSError as error:
            errors.append(f"{address}: {error}")
    raise ConnectionError("; ".join(errors))


def authenticate(link: socket.socket, secret: bytes, caller: bool) -> None:
    """Prove to each other that both sides know the secret.

    The secret itself does not travel: each side signs a nonce of the other.

    Args:
        caller: whether this side has opened the connection. It is signed as well, so that a
            signature cannot be sent back to its author.

    Raises:
        ConnectionError: the other side does not know the secret, or has closed the connection.
    """
    deadline = time.monotonic() + HANDSHAKE_TIMEOUT
    link.settimeout(HANDSHAKE_TIMEOUT)
    nonce = secrets.token_bytes(_NONCE_BYTES)
    link.sendall(nonce)
    link.sendall(_sign(secret, receive(link, _NONCE_BYTES, deadline).tobytes(), caller))
    signature = receive(link, _DIGEST_BYTES, deadline).tobytes()
    if not hmac.compare_digest(signature, _sign(secret, nonce, not caller)):
        raise ConnectionError("the other side does not know the secret of this job")
    link.settimeout(None)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _sign(secret: bytes, nonce: bytes, caller: bool) -> bytes:
    return hmac.digest(secret, bytes([caller]) + nonce, "sha256")


def receive(link: socket.socket, nbytes: int, deadline: float | None = None) -> Array:
    """Return the next ``nbytes`` bytes.

    Args:
        deadline: the time by which they must have come, as of ``time.monotonic``.

    Raises:
        ConnectionError: the connection was closed before.
        TimeoutError: the deadline has passed.
    """
    data = np.empty(nbytes, np.uint8)
    rest = data.data
    while rest:
        if deadline is not None:
            link.settimeout(max(0.001, deadline - time.monotonic()))
        count = link.recv_into(rest)
        if not count:
            raise ConnectionError("the connection is closed")
        rest = rest[count:]
    return data


def encode_json(message: Any) -> bytes:
    """Encode a message for ``recv_json``."""
    data = json.dumps(message, separators=(",", ":")).encode()
    return LENGTH.pack(len(data)) + data


def json_length(header: bytes | bytearray) -> int:
    """Return the length of the message that follows ``header``.

    Raises:
        ConnectionError: No process of a job sends a message that long.
    """
    length: int = LENGTH.unpack(header)[0]
    if length > _MAX_JSON_BYTES:
        raise ConnectionError(f"a message of {length} bytes")
    return length


def send_json(link: socket.socket, message: Any) -> None:
    """Send a message as JSON."""
    link.sendall(encode_json(message))


def recv_json(link: socket.socket) -> Any:
    """Return the next message of ``send_json``.

    Raises:
        ConnectionError: the connection was closed.
    """
    length = json_length(receive(link, LENGTH.size).tobytes())
    return json.loads(receive(link, length).tobytes())


def shut_down(link: socket.socket) -> None:
    """Close a connection, and wake the threads that wait for it."""
    with contextlib.suppress(OSError):  # the other side was faster
        link.shutdown(socket.SHUT_RDWR)
    link.close()


def close_after_fork(link: socket.socket) -> socket.socket:
    """Close a connection in forked children, and return it.

    A child that holds it would keep it open when this process is killed.
    """
    _open_sockets.add(link)
    return link


def _close_in_child() -> None:
    for link in list(_open_sockets):
        link.close()


os.register_at_fork(after_in_child=_close_in_child)
