"""Authenticated connections between the coordinator and the agents, with messages in JSON.

Those of ``hpc_dl.comm.tcp`` need NumPy, which agents would have to load from the shared file
system.
"""

import hmac
import json
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

#: Names the variable with the job's secret; all users of a node can read command lines.
SECRET = "HPC_DL_STAGING_SECRET"
#: Seconds to connect, and for each step of the handshake.
HANDSHAKE_TIMEOUT = 20.0
#: Handshakes at a time: unauthenticated peers must not use up threads and file descriptors.
_MAX_HANDSHAKES = 64
_NONCE_BYTES = 32


class Connection:
    """A connection whose other side has proved that it knows the secret.

    Args:
        link: a connected socket, which is closed if the proof fails.
        secret: of the job; it does not travel, as each side signs a nonce of the other.
        caller: whether this side has opened the connection.

    Raises:
        OSError: the other side does not know the secret, or is gone.
    """

    def __init__(self, link: socket.socket, secret: str, caller: bool) -> None:
        self.socket, self.sending = link, threading.Lock()
        self._reader = link.makefile("rb")

        def sign(nonce: bytes, by_caller: bool) -> bytes:
            return hmac.digest(secret.encode(), bytes([by_caller]) + nonce, "sha256")

        try:
            link.settimeout(HANDSHAKE_TIMEOUT)
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            nonce = secrets.token_bytes(_NONCE_BYTES)
            link.sendall(nonce)
            link.sendall(sign(self.read(_NONCE_BYTES), caller))
            expected = sign(nonce, not caller)
            if not hmac.compare_digest(self.read(len(expected)), expected):
                raise ConnectionError("the other side does not know the secret of this job")
            link.settimeout(None)
        except OSError:
            self.close()
            raise

    def send(self, message: Any) -> None:
        """Send a message as one line; any thread may."""
        line = json.dumps(message).encode() + b"\n"
        with self.sending:
            self.socket.sendall(line)

    def receive(self) -> Any:
        """Return the next message; raises ``ConnectionError`` if there will be none."""
        line = self._reader.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the connection is closed")
        return json.loads(line)

    def read(self, nbytes: int) -> bytes:
        """Return the next bytes; raises ``ConnectionError`` if there are fewer."""
        data = self._reader.read(nbytes)
        if len(data) < nbytes:
            raise ConnectionError("the connection is closed")
        return data

    def expect_acknowledgements(self, seconds: float) -> None:
        """Let the connection fail when the other machine has not answered for so long."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
            self.socket.setsockopt(socket.IPPROTO_TCP, option, max(1, int(seconds / 4)))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(seconds * 1000))

    def interrupt(self) -> None:
        """Wake the threads that wait for this connection, and end it for the other side."""
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close it, in the thread that reads."""
        self._reader.close()
        self.socket.close()


def connect(host: str, port: int, secret: str) -> Connection:
    """Connect to a `Listener`; raises ``OSError``."""
    return Connection(socket.create_connection((host, port), HANDSHAKE_TIMEOUT), secret, True)


class Listener:
    """Accepts connections of the job, and serves each in a thread.

    Args:
        host: the address to listen at; empty: all of this machine.
        secret: of the job.
        serve: called with each connection, which is closed when it returns.
    """

    def __init__(self, host: str, secret: str, serve: Callable[[Connection], object]) -> None:
        self._secret, self._serve, self.is_open = secret, serve, True
        self._socket = socket.create_server((host, 0), backlog=4096)
        self.port: int = self._socket.getsockname()[1]
        self._handshakes = threading.BoundedSemaphore(_MAX_HANDSHAKES)
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        """Accept no more connections; those that are open stay."""
        self.is_open = False
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def _accept(self) -> None:
        while self.is_open:
            self._handshakes.acquire()
            try:
                link = self._socket.accept()[0]
            except OSError:  # closed, or too many files are open
                self._handshakes.release()
                time.sleep(0.05)
            else:
                threading.Thread(target=self._handle, args=(link,), daemon=True).start()

    def _handle(self, link: socket.socket) -> None:
        with suppress(OSError):  # the other side is gone, or is not of the job
            try:
                connection = Connection(link, self._secret, caller=False)
            finally:
                self._handshakes.release()
            try:
                self._serve(connection)
            finally:
                connection.close()
