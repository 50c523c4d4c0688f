"""Authenticated TCP connections between the processes of a job.

Both ends prove that they know the job's secret with an HMAC challenge and response, before any
other data is read. The membership service, the ``tcp`` communicator, the Slurm agents and staging
all use this handshake. Staging agents run without the job's environment, so this module may import
only the standard library.
"""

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

#: Seconds allowed for connecting, and again for the handshake.
HANDSHAKE_TIMEOUT = 10.0
#: Maximum number of concurrent handshakes. Further connections wait, so that unauthenticated peers
#: cannot exhaust this process's threads and file descriptors.
MAX_HANDSHAKES = 64
#: All ranks of a job connect to the roster at about the same time.
_BACKLOG = 8192
_NONCE_BYTES = 32
_DIGEST_BYTES = 32
#: The length prefix of a JSON message.
LENGTH = struct.Struct("<Q")
#: No process of a job sends a longer JSON message.
_MAX_JSON_BYTES = 1 << 28
_READ_BYTES = 1 << 16
_open_sockets: "weakref.WeakSet[socket.socket]" = weakref.WeakSet()


class AuthenticatedListener:
    """Server that authenticates each connection and serves it on its own thread.

    Args:
        host: Address to listen on, or "" for all addresses of this machine.
        secret: The job's secret.
        serve: Called with each connection, which is closed when the call returns.
        timeout: Seconds allowed for a handshake, by default ``HANDSHAKE_TIMEOUT``.
        node: See `authenticate`.
        port: Port to listen on, by default a free one.
    """

    def __init__(
        self,
        host: str,
        secret: str,
        serve: Callable[[socket.socket], object],
        timeout: float | None = None,
        node: str = "",
        port: int = 0,
    ):
        self._secret = secret.encode()
        self._node = node
        self._serve = serve
        self._timeout = timeout
        self._socket = close_after_fork(socket.create_server((host, port), backlog=_BACKLOG))
        self.port: int = self._socket.getsockname()[1]
        self.is_open = True
        self._handshakes = threading.BoundedSemaphore(MAX_HANDSHAKES)
        self._connections: set[socket.socket] = set()
        self._lock = threading.Lock()
        threading.Thread(target=self._accept, name="hpc_dl.listener", daemon=True).start()

    def stop_accepting(self) -> None:
        """Refuse new connections, and leave the established ones open."""
        self.is_open = False
        shut_down(self._socket)

    def close(self) -> None:
        """Refuse new connections, and close the established ones."""
        with self._lock:
            self.stop_accepting()
            for link in self._connections:
                shut_down(link)

    def _accept(self) -> None:
        while self.is_open:
            self._handshakes.acquire()
            try:
                link = close_after_fork(self._socket.accept()[0])
            except OSError:  # The listener is closed, or this process has too many open files.
                self._handshakes.release()
                time.sleep(0.05)
                continue
            threading.Thread(target=self._handle, args=(link,), daemon=True).start()

    def _handle(self, link: socket.socket) -> None:
        try:
            try:
                authenticate(
                    link, self._secret, caller=False, timeout=self._timeout, node=self._node
                )
            finally:
                self._handshakes.release()
            with self._lock:
                self._connections.add(link)
            if self.is_open:
                self._serve(link)
        except OSError:  # The peer is gone or not part of the job; `serve` has dealt with that.
            pass
        finally:
            with self._lock:
                self._connections.discard(link)
            shut_down(link)


def connect(host: str, port: int, secret: bytes, node: str = "") -> socket.socket:
    """Open an authenticated connection to an ``AuthenticatedListener`` with the same ``node``.

    Raises:
        OSError: No process that knows the secret listens there.
    """
    link = close_after_fork(socket.create_connection((host, port), HANDSHAKE_TIMEOUT))
    try:
        authenticate(link, secret, caller=True, node=node)
    except OSError:
        link.close()
        raise
    return link


def connect_to_first(addresses: str, secret: str) -> socket.socket:
    """Connect to the first reachable address in a comma-separated list of ``host:port``.

    Raises:
        ConnectionError: No address is reachable. The message lists the error of each.
    """
    errors = []
    for address in addresses.split(","):
        host, _, port = address.rpartition(":")
        try:
            return connect(host, int(port), secret.encode())
        except OSError as error:
            errors.append(f"{address}: {error}")
    raise ConnectionError("; ".join(errors))


def authenticate(
    link: socket.socket, secret: bytes, caller: bool, timeout: float | None = None, node: str = ""
) -> None:
    """Run the mutual handshake. The secret is never sent: each side signs the other's nonce.

    The listener's address is signed too. Otherwise, a process that has taken over the port of a
    rank that has exited could forward the handshake to another rank, and then use the connection.

    Args:
        caller: Whether this side opened the connection. The role is signed too, so that a
            signature cannot be reflected back to its author.
        timeout: Seconds allowed for the handshake, by default ``HANDSHAKE_TIMEOUT``.
        node: The name of the listener's node, if both sides know it. It is signed in place of the
            IP address, which NAT may translate.

    Raises:
        ConnectionError: The peer does not know the secret, or closed the connection.
        TimeoutError: The handshake took longer than ``timeout`` seconds.
    """
    timeout = HANDSHAKE_TIMEOUT if timeout is None else timeout
    deadline = time.monotonic() + timeout
    link.settimeout(timeout)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    host, port, *_ = link.getpeername() if caller else link.getsockname()
    secret = hmac.digest(secret, f"listener {node or host}:{port}".encode(), "sha256")
    nonce = secrets.token_bytes(_NONCE_BYTES)
    link.sendall(nonce)
    link.sendall(_sign(secret, receive_bytes(link, _NONCE_BYTES, deadline), caller))
    signature = receive_bytes(link, _DIGEST_BYTES, deadline)
    if not hmac.compare_digest(signature, _sign(secret, nonce, not caller)):
        raise ConnectionError(
            "the other side does not know the secret of this job, or the connection is forwarded"
        )
    link.settimeout(None)


def _sign(secret: bytes, nonce: bytes | bytearray, caller: bool) -> bytes:
    return hmac.digest(secret, bytes([caller]) + nonce, "sha256")


def receive_into(link: socket.socket, buffer: memoryview, deadline: float | None = None) -> None:
    """Fill a byte buffer from a connection.

    Args:
        deadline: The ``time.monotonic`` value by which all bytes must have arrived.

    Raises:
        ConnectionError: The connection was closed first.
        TimeoutError: The deadline has passed.
    """
    while buffer:
        if deadline is not None:
            link.settimeout(max(0.001, deadline - time.monotonic()))
        count = link.recv_into(buffer)
        if not count:
            raise ConnectionError("the connection is closed")
        buffer = buffer[count:]


def receive_bytes(link: socket.socket, nbytes: int, deadline: float | None = None) -> bytearray:
    """Return the next ``nbytes`` bytes of a connection; see ``receive_into``."""
    data = bytearray(nbytes)
    receive_into(link, memoryview(data), deadline)
    return data


def shut_down(link: socket.socket) -> None:
    """Close a connection, and wake the threads that are blocked on it."""
    with contextlib.suppress(OSError):  # The peer has closed it already.
        link.shutdown(socket.SHUT_RDWR)
    link.close()


def close_after_fork(link: socket.socket) -> socket.socket:
    """Arrange for forked children to close a socket, and return the socket.

    A child that inherits a connection would keep it open after this process is killed.
    """
    _open_sockets.add(link)
    return link


def _close_in_child() -> None:
    for link in list(_open_sockets):
        link.close()


os.register_at_fork(after_in_child=_close_in_child)


# --- length-prefixed JSON messages ------------------------------------------------------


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
    """Return the next message sent with ``send_json``.

    Raises:
        ConnectionError: The connection was closed.
    """
    return json.loads(receive_bytes(link, json_length(receive_bytes(link, LENGTH.size))))


class Channel:
    """Non-blocking end of a JSON connection, so that one thread can serve thousands of peers.

    Not thread-safe: the owner holds one lock for all its channels.

    Args:
        link: An authenticated connection. The channel takes over its file descriptor, so it stays
            open when the listener's thread returns.
        selector: Reports this channel as the ``data`` of its events.
    """

    def __init__(self, link: socket.socket, selector: selectors.BaseSelector):
        self._link = close_after_fork(socket.socket(fileno=link.detach()))
        self._link.setblocking(False)
        self._selector = selector
        self._received = bytearray()
        self._unsent: deque[memoryview] = deque()
        self.closed = False
        selector.register(self._link, selectors.EVENT_READ, self)

    def send(self, encoded: bytes) -> None:
        """Send a result of ``encode_json``. A slow receiver never blocks the caller."""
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
        messages = []
        header = LENGTH.size
        while len(self._received) >= header:
            end = header + json_length(self._received[:header])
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
            shut_down(self._link)
