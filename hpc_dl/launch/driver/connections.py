"""The launcher's connections to local ranks, which carry their output, PIDs and exit reports."""

import contextlib
import fcntl
import os
import selectors
import shutil
import socket
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from hpc_dl.launch import protocol
from hpc_dl.launch.driver.screen import LineSplitter, Screen
from hpc_dl.launch.protocol import ExitReport, Handshake

_CHUNK = 1 << 16
#: A rank's stdout and stderr.
_MAX_PIPES = 2
#: The kernel's limit on the path of a Unix socket is 108 bytes.
_LONGEST_PATH = 100
#: Pythons that were built against an old glibc, as many of conda's are, lack Linux's constant.
_F_GETPIPE_SZ = getattr(fcntl, "F_GETPIPE_SZ", 1032)


@dataclass
class _Connection:
    """The state of one connection: its handshake, and the partial message received so far."""

    handshake: Handshake | None = None
    incomplete: bytes = b""
    pipes: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class _OutputPipe:
    """The pipe that carries a rank's stdout or stderr."""

    rank: int
    error: bool
    lines: LineSplitter


class RankConnections:
    """Accepts connections from ranks, forwards their output, and collects their exit reports.

    Args:
        screen: The destination of the output. Ranks are not read while its buffer is full.
    """

    def __init__(self, screen: Screen) -> None:
        self.exit_reports: dict[int, ExitReport] = {}
        self.pids: dict[int, int] = {}
        #: The exit statuses that the ranks' keepers have reported.
        self.statuses: dict[int, int] = {}
        #: Ranks whose connection was closed without an `ExitReport` or exit status.
        self.lost: list[int] = []
        self._screen = screen
        self._connections: dict[socket.socket, _Connection] = {}
        self._outputs: dict[int, _OutputPipe] = {}
        #: Descriptors that carry output, and their callbacks; not polled while paused.
        self._sources: dict[int, Callable[[], object]] = {}
        self._paused = False
        self._folder = tempfile.mkdtemp(prefix="hpc-dl-")
        if len(self._folder) > _LONGEST_PATH - len("/ranks"):
            os.rmdir(self._folder)
            self._folder = tempfile.mkdtemp(prefix="hpc-dl-", dir="/tmp")
        self.path = str(Path(self._folder) / "ranks")
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._listener.bind(self.path)
        self._listener.listen(512)
        self._listener.setblocking(False)
        #: Descriptors of the screen that are not writable yet.
        self._blocked: set[int] = set()
        self._selector = selectors.PollSelector()  # Unlike epoll, poll accepts regular files.
        self._selector.register(self._listener, selectors.EVENT_READ, self._accept)

    @property
    def open(self) -> bool:
        """Whether a rank, or a child of one, is still connected or may still write output."""
        return bool(self._connections or self._outputs)

    @property
    def connected_pids(self) -> list[int]:
        """The PIDs of the connected ranks, including those that have finished the script."""
        return [handshake.pid for handshake in self._running()]

    @property
    def keeper_pids(self) -> list[int]:
        """The PIDs of those ranks' keepers."""
        return [handshake.keeper for handshake in self._running() if handshake.keeper]

    def release_keepers(self) -> None:
        """Let the keepers of failed ranks exit, upon which mpirun ends the job."""
        for link, connection in list(self._connections.items()):
            if connection.handshake is not None and connection.handshake.rank in self.statuses:
                self._close_connection(link)

    def _running(self) -> list[Handshake]:
        handshakes = (connection.handshake for connection in self._connections.values())
        return [each for each in handshakes if each is not None and each.rank not in self.statuses]

    def watch(self, descriptor: int, read: Callable[[], object], *, output: bool = False) -> None:
        """Call ``read`` whenever ``descriptor`` is readable.

        Args:
            descriptor: The file descriptor to poll.
            read: The callback.
            output: Whether it carries output for the screen, and so pauses while the screen is
                full.
        """
        if output:
            self._sources[descriptor] = read
        if not (output and self._paused):
            self._selector.register(descriptor, selectors.EVENT_READ, read)

    def unwatch(self, descriptor: int) -> None:
        """Stop polling this descriptor."""
        output = self._sources.pop(descriptor, None) is not None
        if not (output and self._paused):
            self._selector.unregister(descriptor)

    def poll(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for events, and handle all that are ready."""
        self._screen.write_buffered()
        self._watch_screen(self._screen.blocked)
        if self._screen.full is not self._paused:
            self._pause(self._screen.full)
        for key, _ in self._selector.select(timeout):
            key.data()

    def accept_pending(self) -> None:
        """Accept the ranks that have connected since the last poll, so that signals reach them."""
        with contextlib.suppress(BlockingIOError):
            while True:
                self._accept()
        for link in [link for link, c in self._connections.items() if c.handshake is None]:
            self._receive(link)

    def take_report(self, rank: int) -> ExitReport | None:
        """Remove and return the exit report of a rank that has ended."""
        self.accept_pending()
        for link, connection in list(self._connections.items()):
            if connection.handshake is not None and connection.handshake.rank == rank:
                while link in self._connections and self._receive(link):
                    pass
        return self.exit_reports.pop(rank, None)

    def drain(self, hand_over: Callable[[int], None] | None = None) -> None:
        """Read the remaining reports and output, after the ranks have ended.

        Args:
            hand_over: Receives each pipe that still has a writer, before it is closed.
        """
        self.accept_pending()
        for link in list(self._connections):
            while link in self._connections and self._receive(link):
                pass
        for pipe in list(self._outputs):
            # A process that escaped the launcher may write forever. The job's own remaining output
            # is at most one pipe buffer.
            limit = fcntl.fcntl(pipe, _F_GETPIPE_SZ)
            while limit > 0 and (count := self._read_output(pipe)):
                limit -= count
            if pipe in self._outputs:
                if hand_over is not None:
                    hand_over(pipe)
                self._close_output(pipe)

    def close(self) -> None:
        """Close all descriptors and remove the socket."""
        for link, connection in self._connections.items():
            link.close()
            _close_all(connection.pipes)
        _close_all(list(self._outputs))
        self._selector.close()
        self._listener.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _watch_screen(self, blocked: set[int]) -> None:
        for descriptor in self._blocked - blocked:
            self._selector.unregister(descriptor)
        for descriptor in blocked - self._blocked:
            self._selector.register(descriptor, selectors.EVENT_WRITE, self._screen.write_buffered)
        self._blocked = blocked

    def _pause(self, paused: bool) -> None:
        self._paused = paused
        for descriptor, read in self._sources.items():
            if paused:
                self._selector.unregister(descriptor)
            else:
                self._selector.register(descriptor, selectors.EVENT_READ, read)

    def _accept(self) -> None:
        link, _ = self._listener.accept()
        link.setblocking(False)
        self._connections[link] = _Connection()
        self._selector.register(link, selectors.EVENT_READ, partial(self._receive, link))

    def _receive(self, link: socket.socket) -> bool:
        """Read from a rank's connection, and return whether any data arrived."""
        connection = self._connections[link]
        try:
            flags = socket.MSG_CMSG_CLOEXEC
            data, pipes, _, _ = socket.recv_fds(link, _CHUNK, _MAX_PIPES, flags)
        except BlockingIOError:
            return False
        except ConnectionResetError:
            data = b""
            pipes = []
        connection.pipes += pipes
        if not data:
            self._close_connection(link)
            return False
        *messages, connection.incomplete = (connection.incomplete + data).split(b"\n")
        for message in messages:
            if connection.handshake is not None:
                rank = connection.handshake.rank
                if not protocol.record_status(message, rank, self.statuses, self.exit_reports):
                    with contextlib.suppress(ValueError):  # The rank was killed within the line.
                        self.exit_reports.setdefault(rank, protocol.decode_exit_report(message))
            elif not self._complete_handshake(connection, message):
                self._close_connection(link)  # The peer is not a rank.
                return False
        return True

    def _complete_handshake(self, connection: _Connection, message: bytes) -> bool:
        try:
            handshake = protocol.decode_handshake(message)
        except ValueError:
            return False
        if len(handshake.streams) != len(connection.pipes):
            return False
        connection.handshake = handshake
        self.pids[handshake.rank] = handshake.pid
        for stream, pipe in zip(handshake.streams, connection.pipes, strict=True):
            os.set_blocking(pipe, False)
            self._outputs[pipe] = _OutputPipe(handshake.rank, stream == "stderr", LineSplitter())
            self.watch(pipe, partial(self._read_output, pipe), output=True)
        connection.pipes = []
        return True

    def _read_output(self, pipe: int) -> int:
        """Forward a rank's available output, and return the number of bytes read."""
        try:
            data = os.read(pipe, _CHUNK)
        except BlockingIOError:
            return 0
        if data:
            self._write_lines(self._outputs[pipe], data)
        else:
            self._close_output(pipe)
        return len(data)

    def _write_lines(self, output: _OutputPipe, data: bytes) -> None:
        for text in output.lines.feed(data) if data else output.lines.close():
            self._screen.write_line(text, output.rank, error=output.error)

    def _close_output(self, pipe: int) -> None:
        output = self._outputs.pop(pipe)
        self.unwatch(pipe)
        os.close(pipe)
        self._write_lines(output, b"")

    def _close_connection(self, link: socket.socket) -> None:
        connection = self._connections.pop(link)
        self._selector.unregister(link)
        link.close()
        _close_all(connection.pipes)
        handshake = connection.handshake
        if handshake and not (
            handshake.rank in self.exit_reports or handshake.rank in self.statuses
        ):
            self.lost.append(handshake.rank)


def _close_all(descriptors: list[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)
