"""Point-to-point messaging through per-rank mailboxes, with MPI's matching rules.

A message completes the oldest pending receive that matches its source and tag, and a receive takes
the oldest matching message.
"""

import threading
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.protocol import ANY, Array, Status, Work
from hpc_dl.comm.queue import completed
from hpc_dl.errors import HpcDlError, OptionError

Bytes = NDArray[np.uint8]


class MailboxCommunicator(BaseCommunicator):
    """Base class of communicators with mailboxes. Subclasses implement the transport."""

    _splits = 0
    """Number of ``split`` calls so far, which is equal on all ranks."""

    def _set_nodes(self, nodes: Sequence[str]) -> None:
        """Set the local and cross ranks and sizes, given the node name of every rank."""
        own = nodes[self.rank]
        ranks_of: dict[str, list[int]] = {}
        for rank, node in enumerate(nodes):
            ranks_of.setdefault(node, []).append(rank)
        self.local_rank, self.local_size = ranks_of[own].index(self.rank), len(ranks_of[own])
        column = [node for node, ranks in ranks_of.items() if len(ranks) > self.local_rank]
        self.cross_rank, self.cross_size = column.index(own), len(column)
        self.homogeneous = len({len(ranks) for ranks in ranks_of.values()}) == 1

    def _choose_ranks(self, color: int | None, key: int) -> list[int] | None:
        """Return the ordered ranks of this rank's group in a ``split``, or None without a color."""
        self._check_color(color)
        row = np.array([-1 if color is None else color, key, self.rank], np.int64)
        rows = self.allgather_into_array(row).tolist()
        self._splits += 1
        if color is None:
            return None
        return [rank for its, _, rank in sorted(rows, key=lambda row: row[1:]) if its == color]

    @abstractmethod
    def _deliver(self, x: Array, dest: int, tag: int) -> None:
        """Put the bytes of ``x`` into the mailbox of ``dest``. ``x`` may be reused afterward."""

    @abstractmethod
    def _mailbox(self) -> "Mailbox":
        """Return the mailbox of this rank."""

    def send(self, x: Array, dest: int, tag: int = 0) -> None:
        self._check_address(dest, "dest", tag)
        self._deliver(self._readable(x, "send"), dest, tag)

    def recv(self, x: Array, source: int = ANY, tag: int = ANY) -> Status:
        status: Status = self.irecv(x, source, tag).wait()
        return status

    def isend(self, x: Array, dest: int, tag: int = 0) -> Work:
        self.send(x, dest, tag)
        return completed()

    def irecv(self, x: Array, source: int = ANY, tag: int = ANY) -> Work:
        self._check_address(source, "source", tag)
        return self._mailbox().receive(self._flat(x, "irecv").view(np.uint8), source, tag)

    def iprobe(self, source: int = ANY, tag: int = ANY) -> Status | None:
        self._check_address(source, "source", tag)
        return self._mailbox().probe(source, tag)


class PeerFailedError(HpcDlError):
    """A peer has failed, so the operation that this rank is waiting for cannot complete."""


class Mailbox:
    """The messages and the pending receives of one rank."""

    def __init__(self) -> None:
        self._change = threading.Condition()
        self._messages: list[_Message] = []
        self._receives: list[Receive] = []
        self.aborted = False
        self.reason = ""

    def put(self, source: int, tag: int, payload: bytes | Bytes) -> None:
        """Deliver a message to a pending receive, or queue it."""
        message = _Message(source, tag, payload)
        with self._change:
            for receive in self._receives:
                if message.matches(receive.source, receive.tag):
                    self._receives.remove(receive)
                    receive.complete(message)
                    break
            else:
                self._messages.append(message)
            self._change.notify_all()

    def probe(self, source: int, tag: int) -> Status | None:
        """Return the status of the oldest matching message, or None.

        Raises:
            PeerFailedError: No message matches, and the mailbox was aborted.
        """
        with self._change:
            found = self._find(source, tag)
            if found is None and self.aborted:
                raise PeerFailedError(self.reason)
            return found.status() if found else None

    def receive(self, buffer: Bytes, source: int, tag: int) -> "Receive":
        """Post a receive that writes a matching message to the start of ``buffer``."""
        receive = Receive(self, buffer, source, tag)
        with self._change:
            found = self._find(source, tag)
            if found is None:
                self._receives.append(receive)
            else:
                self._messages.remove(found)
                receive.complete(found)
        return receive

    def next(self, source: int, tag: int, failure: Callable[[], HpcDlError | None]) -> Bytes:
        """Wait for the next matching message, and return its bytes without copying them.

        Args:
            failure: Returns the error to raise if waiting is futile, and otherwise None.
        """
        with self._change:
            while (found := self._find(source, tag)) is None:
                if (error := failure()) is not None:
                    raise error
                self._change.wait()
            self._messages.remove(found)
        return np.frombuffer(found.payload, np.uint8)

    def take(self, source: int, tag: int, timeout: float) -> Bytes | None:
        """Like ``next``, but return None if no message arrives within ``timeout`` seconds."""
        with self._change:
            found = self._change.wait_for(lambda: self._find(source, tag), timeout)
            if found is None:
                return None
            self._messages.remove(found)
        return np.frombuffer(found.payload, np.uint8)

    def peek(self, tag: int) -> list[tuple[int, Bytes]]:
        """Return the source and the bytes of each message with ``tag``, without removing it."""
        with self._change:
            found = [message for message in self._messages if message.tag == tag]
        return [(message.source, np.frombuffer(message.payload, np.uint8)) for message in found]

    def wait_for(self, receive: "Receive") -> None:
        """Block until ``receive`` has its message."""
        with self._change:
            self._change.wait_for(receive.done)
        if receive.message is None:
            raise PeerFailedError(self.reason)

    def abort(self, reason: str) -> None:
        """Make pending and future unmatched receives raise ``PeerFailedError``."""
        with self._change:
            self.aborted, self.reason = True, reason
            self._change.notify_all()

    def _find(self, source: int, tag: int) -> "_Message | None":
        return next((m for m in self._messages if m.matches(source, tag)), None)


class Receive:
    """Handle of a posted receive."""

    def __init__(self, mailbox: Mailbox, buffer: Bytes, source: int, tag: int):
        self.source = source
        self.tag = tag
        self._mailbox = mailbox
        self._buffer = buffer
        self.message: _Message | None = None

    def complete(self, message: "_Message") -> None:
        """Complete the receive, and copy the message into the buffer if it fits."""
        self.message = message
        size = len(message.payload)
        if size <= len(self._buffer):
            self._buffer[:size] = np.frombuffer(message.payload, np.uint8)

    def done(self) -> bool:
        return self.message is not None or self._mailbox.aborted

    def wait(self) -> Status:
        self._mailbox.wait_for(self)
        assert self.message is not None
        status = self.message.status()
        if status.nbytes > len(self._buffer):
            raise message_too_long(len(self._buffer), status.source, status.tag)
        return status


class _Message(NamedTuple):
    source: int
    tag: int
    payload: bytes | Bytes

    def matches(self, source: int, tag: int) -> bool:
        return source in (ANY, self.source) and tag in (ANY, self.tag)

    def status(self) -> Status:
        return Status(self.source, self.tag, len(self.payload))


def message_too_long(nbytes: int, source: int, tag: int) -> OptionError:
    """Return the error for a message that is longer than the buffer of its receive."""
    return OptionError(
        f"the recv buffer holds {nbytes} bytes, but the message from rank {source} with tag {tag} "
        "is longer and was discarded. Call iprobe() before recv() to get its size"
    )
