"""Point-to-point messages between the members of a job, over connections opened on demand."""

import errno
import logging
import socket
import struct
import threading
import time
from collections.abc import Callable

import numpy as np
import xxhash

from hpc_dl.comm.mailbox import Mailbox
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.tcp.roster import Peer
from hpc_dl.core import connection
from hpc_dl.core.connection import AuthenticatedListener

log = logging.getLogger("hpc_dl.comm")

#: The message header: mailbox, source, tag and length in bytes.
_HEADER = struct.Struct("<Qqqq")
#: Errors of this process, which say nothing about the peer.
_LOCAL_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
#: Up to this many bytes, a message is concatenated with its header and sent in one call.
_SHORT_BYTES = 1 << 14


class PeerConnections:
    """Sends messages to other members, and delivers incoming ones to mailboxes.

    Args:
        host: The address at which other members reach this one.
        secret: The job's secret.
        on_unreachable: Called with the number of a member that a message did not reach.
        node: This member's `Peer.node`. If all members give theirs, the handshakes cover it instead
            of the IP address, so the others may reach ``host`` through NAT.
    """

    def __init__(
        self, host: str, secret: str, on_unreachable: Callable[[int], object], node: str = ""
    ):
        self._signs_nodes = bool(node)
        self._secret, self._on_unreachable = secret.encode(), on_unreachable
        self.peers: dict[int, Peer] = {}
        """The current members, by number. Messages to any other member are dropped."""
        self._outgoing: dict[int, socket.socket] = {}
        self._send_locks: dict[int, threading.Lock] = {}
        self._mailboxes: dict[int, Mailbox] = {}
        self._handlers: dict[int, Callable[[Array], object]] = {}
        self._removed: set[int] = set()
        """The mailboxes of closed groups, whose late messages are dropped."""
        self._lock = threading.Lock()
        self._closed = False
        self._listener = AuthenticatedListener(host, secret, self._receive, node=node)
        self.port = self._listener.port

    def update(self, peers: dict[int, Peer]) -> None:
        """Set the current members, and interrupt blocked sends to those that are gone."""
        with self._lock:
            self.peers = peers
            for number in self._outgoing.keys() - peers.keys():
                connection.shut_down(self._outgoing.pop(number))

    def mailbox(self, label: str) -> Mailbox:
        """Return the mailbox of this label, which may hold messages already."""
        return self._mailbox(_hash(label))

    def _mailbox(self, number: int) -> Mailbox:
        with self._lock:
            if number in self._removed:
                return Mailbox()
            return self._mailboxes.setdefault(number, Mailbox())

    def remove_mailbox(self, label: str) -> None:
        """Drop a mailbox with its current and future messages. The label cannot be reused."""
        with self._lock:
            self._mailboxes.pop(_hash(label), None)
            self._removed.add(_hash(label))

    def subscribe(self, label: str, handler: Callable[[Array], object]) -> None:
        """Pass each message with this label to ``handler``, on the thread that receives it."""
        self._handlers[_hash(label)] = handler

    def send(self, dest: int, label: str, source: int, tag: int, x: Array) -> None:
        """Send the bytes of ``x`` to a mailbox; drop them if member ``dest`` is gone.

        The memory of ``x`` may be reused afterwards.
        """
        if not self.try_send(dest, label, source, tag, x):
            self._on_unreachable(dest)

    def try_send(self, dest: int, label: str, source: int, tag: int, x: Array) -> bool:
        """Send like ``send``, but return False instead of reporting an unreachable member."""
        with self._lock:
            sending = self._send_locks.setdefault(dest, threading.Lock())
        data = x.reshape(-1).view("u1").data
        header = _HEADER.pack(_hash(label), source, tag, len(data))
        with sending:
            if dest not in self.peers:
                return True
            try:
                link = self._outgoing.get(dest) or self._connect(dest)
                if len(data) <= _SHORT_BYTES:
                    link.sendall(header + data)
                else:
                    sent = link.sendmsg([header, data])
                    if sent < _HEADER.size:  # a signal has interrupted it
                        link.sendall(header[sent:])
                    link.sendall(data[max(0, sent - _HEADER.size) :])
            except OSError as error:
                if error.errno in _LOCAL_ERRORS:
                    raise
                log.debug("member %d cannot be reached: %s", dest, error)
                return dest not in self.peers or self._closed
        return True

    def has_ended(self, member: int) -> bool:
        """Return whether a member has closed its connections or died; this connects if needed."""
        with self._lock:
            sending = self._send_locks.setdefault(member, threading.Lock())
        with sending:
            try:
                link = self._outgoing.get(member) or self._connect(member)
                # Nothing is ever sent back on this connection, so a read can only return EOF.
                return not link.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
            except BlockingIOError:
                return False
            except OSError as error:
                if error.errno in _LOCAL_ERRORS:
                    raise
                return True

    def _connect(self, dest: int) -> socket.socket:
        peer = self.peers[dest]
        link = None
        while link is None and dest in self.peers:
            link = self._try_connect(peer)
        with self._lock:
            if link is not None and not self._closed and dest in self.peers:
                self._outgoing[dest] = link
                return link
        if link is not None:
            link.close()
        raise ConnectionError("it is lost")

    def _try_connect(self, peer: Peer) -> socket.socket | None:
        """Open a connection to a peer, or return None if either side was too slow.

        Loading a library can hold the GIL for longer than a handshake may take. That is not a
        failure: only the roster decides whether a silent member is lost.
        """
        deadline = time.monotonic() + connection.HANDSHAKE_TIMEOUT
        node = peer.node if self._signs_nodes else ""
        try:
            link = connection.connect(peer.host, peer.port, self._secret, node)
        except OSError as error:
            if isinstance(error, TimeoutError) or time.monotonic() > deadline:
                return None
            raise
        if time.monotonic() > deadline:  # The peer may have given up after sending its signature.
            link.close()
            return None
        return link

    def _receive(self, link: socket.socket) -> None:
        """Put the messages of one connection into their mailboxes."""
        while True:
            header = connection.receive_bytes(link, _HEADER.size)
            number, source, tag, nbytes = _HEADER.unpack(header)
            data = receive(link, nbytes)
            if (handler := self._handlers.get(number)) is not None:
                handler(data)
            else:
                self._mailbox(number).put(source, tag, data)

    def close(self) -> None:
        """Close all connections."""
        with self._lock:
            self._closed = True
            for link in self._outgoing.values():
                connection.shut_down(link)
        self._listener.close()


def receive(link: socket.socket, nbytes: int, deadline: float | None = None) -> Array:
    """Return the next ``nbytes`` bytes of a connection as an array; see ``receive_into``."""
    data = np.empty(nbytes, np.uint8)
    connection.receive_into(link, data.data, deadline)
    return data


def _hash(label: str) -> int:
    return xxhash.xxh3_64_intdigest(label.encode())
