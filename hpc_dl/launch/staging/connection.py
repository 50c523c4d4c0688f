"""Connections between the staging coordinator and its agents, and their timeouts.

Messages are lines of JSON rather than length-prefixed, because an agent's last message is printed
by a shell. Authentication is in ``hpc_dl.core.connection``.
"""

import json
import os
import socket
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

from hpc_dl.core import connection

#: The variable that holds the job's secret; all users of a node can read command lines.
SECRET = "HPC_DL_STAGING_SECRET"
#: The variable that sets a lower bound, in seconds, on all timeouts of staging.
TIMEOUT = "HPC_DL_STAGING_TIMEOUT"
#: Seconds allowed for connecting, and again for the handshake.
HANDSHAKE_TIMEOUT = 20.0
#: Pythons that were built against an old glibc, as many of conda's are, lack Linux's constant.
_TCP_USER_TIMEOUT = getattr(socket, "TCP_USER_TIMEOUT", 18)


def extended_timeout(seconds: float) -> float:
    """Return a default timeout, or ``HPC_DL_STAGING_TIMEOUT`` if that is longer.

    Raises:
        ValueError: The variable has an invalid value.
    """
    text = os.environ.get(TIMEOUT) or "0"
    if not (text.isdecimal() and int(text) <= 86400):
        raise ValueError(f"{TIMEOUT}={text!r}; use a whole number of seconds up to 86400")
    return max(seconds, float(text))


class Connection:
    """An authenticated connection that carries JSON lines and raw bytes.

    Args:
        link: A connected socket.
        secret: The job's secret, or None if ``link`` is authenticated already. The socket is closed
            if the handshake fails.
        caller: Whether this side opened the connection.

    Raises:
        OSError: The peer does not know the secret, or is gone.
    """

    def __init__(self, link: socket.socket, secret: str | None = None, caller: bool = True) -> None:
        if secret is not None:
            try:
                timeout = extended_timeout(HANDSHAKE_TIMEOUT)
                connection.authenticate(link, secret.encode(), caller, timeout)
            except OSError:
                link.close()
                raise
        self.socket, self.sending = link, threading.Lock()
        self._reader = link.makefile("rb")

    def send(self, message: Any) -> None:
        """Send a message as one line. Thread-safe."""
        line = json.dumps(message).encode() + b"\n"
        with self.sending:
            self.socket.sendall(line)

    def receive(self) -> Any:
        """Return the next message; raises ``ConnectionError`` if the connection is closed."""
        line = self._reader.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the connection is closed")
        return json.loads(line)

    def read(self, nbytes: int) -> bytes:
        """Return the next ``nbytes`` bytes; raises ``ConnectionError`` if fewer arrive."""
        data = self._reader.read(nbytes)
        if len(data) < nbytes:
            raise ConnectionError("the connection is closed")
        return data

    def expect_acknowledgements(self, seconds: float) -> None:
        """Make the connection fail if the peer's machine is unresponsive for ``seconds``."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
            self.socket.setsockopt(socket.IPPROTO_TCP, option, max(1, int(seconds / 4)))
        self.socket.setsockopt(socket.IPPROTO_TCP, _TCP_USER_TIMEOUT, int(seconds * 1000))

    def interrupt(self) -> None:
        """Shut down the connection, which wakes the threads that are blocked on it."""
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection. Only the reading thread may call this."""
        self._reader.close()
        self.socket.close()


def connect(host: str, port: int, secret: str) -> Connection:
    """Connect to a `Listener`; raises ``OSError``."""
    link = socket.create_connection((host, port), extended_timeout(HANDSHAKE_TIMEOUT))
    return Connection(link, secret)


class Listener(connection.AuthenticatedListener):
    """An ``AuthenticatedListener`` that passes each peer to ``serve`` as a ``Connection``."""

    def __init__(self, host: str, secret: str, serve: Callable[[Connection], object]) -> None:
        def serve_link(link: socket.socket) -> None:
            with closing(Connection(link)) as peer:
                serve(peer)

        super().__init__(host, secret, serve_link, extended_timeout(HANDSHAKE_TIMEOUT))

    def close(self) -> None:
        """Refuse new connections, and leave the established ones open."""
        self.stop_accepting()
