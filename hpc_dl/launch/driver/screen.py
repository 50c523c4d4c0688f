"""Multiplex the output of all ranks onto the launcher's stdout and stderr, line by line.

`Screen` never blocks on a slow reader, and can merge the lines that many ranks repeat.
`open_terminal` gives rank 0 a pseudo-terminal, so that its progress bar works as in a single
process.
"""

import contextlib
import fcntl
import math
import os
import pty
import re
import select
import signal
import struct
import termios
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from types import FrameType
from typing import BinaryIO

from hpc_dl.core.retries import is_transient
from hpc_dl.core.text import ranges

#: A line is broken after this many bytes without a newline.
LONGEST_LINE = 1 << 20
#: Bytes to buffer for a slow reader before the ranks are blocked.
BUFFER_LIMIT = 1 << 20
#: Bytes of a partial line that are kept in order to redraw it.
_LONGEST_BAR = 4096
#: Seconds after a line's first occurrence in which its repeats by other ranks are collected.
MERGE_SECONDS = 1.0
#: Bytes of recent lines after which the repeats are printed early, which bounds the memory.
MERGE_BYTES = 1 << 25
#: A rank's number in a message, as in PyTorch's ``[rank3]:``.
_RANK = re.compile(rb"\b([Rr]ank ?)(\d+)\b")

_CLEAR_LINE = b"\r\x1b[2K"
_SHOW_CURSOR = b"\x1b[?25h"
_COLOURS = (36, 33, 32, 35, 34, 96, 93, 92, 95, 94)
#: The number of lines that `Screen.recent` keeps, and the bytes of each.
_RECENT_LINES = 4096
_RECENT_BYTES = 1024


class Screen:
    """The sole writer to the launcher's stdout and stderr.

    Args:
        out: Receives the ranks' stdout.
        err: Receives their stderr and the launcher's own messages.
        prefix: Whether to prefix each line with its rank, as in ``[1] text``.
        colour: Whether to color that prefix, on stdout and on stderr.
        terminal: Whether rank 0 draws on a terminal (see `draw`). Lines from other ranks are
            delayed until rank 0 finishes its line. If that line stays open, as a progress bar does,
            they are written above it and it is redrawn.
        merge_repeats: Whether to merge the lines that several ranks write; see `RepeatedLines`.
    """

    def __init__(
        self,
        out: BinaryIO,
        err: BinaryIO,
        *,
        prefix: bool,
        colour: tuple[bool, bool],
        terminal: bool,
        merge_repeats: bool = False,
    ) -> None:
        #: Whether both streams go to the same file. A single writer then preserves their order.
        self.merged = _same_file(out, err)
        self._out = NonBlockingWriter(out)
        self._err = self._out if self.merged else NonBlockingWriter(err)
        self._prefix = prefix
        self._colour = colour
        self._terminal = terminal
        # Without a prefix, a merged line could not show which ranks it stands for.
        self._repeats = RepeatedLines() if merge_repeats and prefix else None
        #: The visible part of rank 0's unfinished line.
        self._drawn = b""
        self._held_lines: list[tuple[NonBlockingWriter, bytes]] = []
        #: The last lines, which may hold the only explanation of a rank that was aborted.
        self.recent: deque[bytes] = deque(maxlen=_RECENT_LINES)

    @property
    def full(self) -> bool:
        """Whether a buffer is full, so that the ranks have to wait."""
        return self._out.full or self._err.full

    @property
    def blocked(self) -> set[int]:
        """The descriptors that must become writable before more can be written."""
        return {w.blocked for w in (self._out, self._err) if w.blocked is not None}

    def write_buffered(self) -> None:
        """Write as much buffered output as the readers accept without blocking.

        Raises:
            OSError: A reader has closed its end.
        """
        self._write_repeats(time.monotonic())
        self._out.write_buffered()
        self._err.write_buffered()

    def close(self, timeout: float | None = None) -> None:
        """Flush all output.

        Args:
            timeout: Discard the rest, with a notice, if a reader stalls for this many seconds.
        """
        self._write_repeats(math.inf)
        self.show_held_lines()
        self.write_buffered()  # Show errors first, because stdout may take long to drain.
        discarded = self._out.close(timeout)
        if discarded:
            note = f"hpc-dl launch: nobody read the last {discarded} bytes of the output\n"
            if (error := self._out.disk_error) is not None:
                note = f"hpc-dl launch: {discarded} bytes of output are lost: {error.strerror}\n"
            self._err.write(note.encode())
        self._err.close(timeout)

    def write_line(self, text: bytes, rank: int | None = None, *, error: bool = False) -> None:
        """Write one line from a rank, or from the launcher if ``rank`` is None."""
        self.recent.append(text[:_RECENT_BYTES])
        if rank is None or not self._prefix:
            self._write_repeats(math.inf)  # The launcher's message may refer to these lines.
            self._write(text, error)
        elif self._repeats is None or self._repeats.add(text, rank, error, time.monotonic()):
            self._write(_rank_prefix([rank], self._colour[error]) + text, error)

    def _write_repeats(self, now: float) -> None:
        for text, ranks, error in self._repeats.expire(now) if self._repeats else ():
            self._write(_rank_prefix(ranks, self._colour[error]) + text, error)

    def _write(self, text: bytes, error: bool) -> None:
        writer = self._err if error else self._out
        if self._drawn:
            self._held_lines.append((writer, text + b"\n"))
        else:
            writer.write(text + b"\n")

    def draw(self, data: bytes) -> None:
        """Forward rank 0's terminal output unchanged."""
        if not data:
            return
        self._out.write(data)
        _, end, rest = data.rpartition(b"\n")
        self._drawn = visible_part(rest if end else self._drawn + rest)[-_LONGEST_BAR:]
        if not self._drawn:
            self._write_held_lines()

    def show_held_lines(self) -> None:
        """Write the delayed lines above rank 0's partial line."""
        if self._held_lines:
            self._out.write(_CLEAR_LINE)
            self._write_held_lines()
            self._out.write(self._drawn)

    def restore_terminal(self) -> None:
        """Flush delayed lines and restore the cursor, in case rank 0 was killed while drawing."""
        self._write_repeats(math.inf)
        self.show_held_lines()
        if self._terminal:
            self._out.write(_SHOW_CURSOR + (b"\n" if self._drawn else b""))
            self._drawn = b""

    def _write_held_lines(self) -> None:
        held, self._held_lines = self._held_lines, []
        for writer, text in held:
            writer.write(text)


#: A line with its rank's own number masked, and whether it was written to stderr.
_Pattern = tuple[bytes, bool]


class RepeatedLines:
    """Merges the lines that several ranks write at about the same time.

    The first occurrence of a line is printed immediately. A repeat by another rank is withheld for
    at most `MERGE_SECONDS`, and so are that rank's following lines, which keeps them in order.
    Lines also count as equal if each names its own rank.
    """

    def __init__(self) -> None:
        #: The rank that printed each recent line first.
        self._first: dict[_Pattern, int] = {}
        self._withheld: dict[int, deque[tuple[_Pattern, bytes]]] = {}
        self._bytes = 0
        self._due = math.inf

    def add(self, text: bytes, rank: int, error: bool, now: float) -> bool:
        """Register a rank's line, and return whether to print it now."""
        own = b"%d" % rank
        masked = _RANK.sub(lambda match: match[1] + b"*" if match[2] == own else match[0], text)
        self._bytes += len(text)
        self._due = -math.inf if self._bytes > MERGE_BYTES else min(self._due, now + MERGE_SECONDS)
        if rank not in self._withheld and self._first.setdefault((masked, error), rank) == rank:
            return True
        self._withheld.setdefault(rank, deque()).append(((masked, error), text))
        return False

    def expire(self, now: float) -> Iterator[tuple[bytes, list[int], bool]]:
        """Yield the withheld lines if they are due: the text, its ranks, and whether it is stderr.

        Each round takes the next line of every rank, and merges those that are equal.
        """
        if now < self._due:
            return
        queues = sorted(self._withheld.items())
        self._first, self._withheld, self._bytes, self._due = {}, {}, 0, math.inf
        while queues:
            groups: dict[_Pattern, dict[int, bytes]] = {}
            for rank, queue in queues:
                pattern, text = queue.popleft()
                groups.setdefault(pattern, {})[rank] = text
            for (masked, error), lines in groups.items():
                texts = set(lines.values())
                yield texts.pop() if len(texts) == 1 else masked, list(lines), error
            queues = [(rank, queue) for rank, queue in queues if queue]


def _rank_prefix(ranks: list[int], colour: bool) -> bytes:
    rank = ranks[0]
    text = b"[%d] " % rank if len(ranks) == 1 else b"[%s] " % ",".join(ranges(ranks)).encode()
    return b"\x1b[%dm%s\x1b[0m" % (_COLOURS[rank % len(_COLOURS)], text) if colour else text


def _same_file(out: BinaryIO, err: BinaryIO) -> bool:
    try:
        return os.path.samestat(os.fstat(out.fileno()), os.fstat(err.fileno()))
    except OSError:  # not backed by a file
        return False


class LineSplitter:
    """Splits a byte stream into lines, keeping only the final state of a redrawn progress bar."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[bytes]:
        """Return the lines that ``data`` completes, without their line ends."""
        *lines, self._rest = (self._rest + data).split(b"\n")
        if len(self._rest) > LONGEST_LINE:
            lines.append(self._rest)
            self._rest = b""
        return [visible_part(line) for line in lines]

    def close(self) -> list[bytes]:
        """Return the last, unfinished line, if there is one."""
        rest, self._rest = self._rest, b""
        return [visible_part(rest)] if rest else []


def visible_part(line: bytes) -> bytes:
    r"""Return the text that remains visible after a line is redrawn with carriage returns.

    >>> visible_part(b"10%\r20%\r30%")
    b'30%'
    """
    return line.rstrip(b"\r").rpartition(b"\r")[2]


class NonBlockingWriter:
    """Buffers output for a stream, and writes it only when the reader is ready.

    A stalled pager must not keep the launcher from handling its ranks, signals and time limit. The
    stream is not set to non-blocking mode, because the shell may share it. A writer thread is not
    an option either: the kernel would signal the launcher's death to mpirun once per thread, and on
    a second SIGTERM mpirun exits without terminating its ranks.

    A log on a full or failing disk must not stop training. Its output is kept until the disk takes
    it again, and what exceeds `BUFFER_LIMIT` is left out.

    Args:
        stream: The destination. A stream without a file descriptor is written immediately.
    """

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._descriptor = -1
        with contextlib.suppress(AttributeError, OSError):
            self._descriptor = stream.fileno()
            stream.flush()
        self._buffer = bytearray()
        #: The error of the last write, if the disk has failed it.
        self.disk_error: OSError | None = None
        self._is_terminal = self._descriptor >= 0 and os.isatty(self._descriptor)
        # A pipe or terminal that polls as writable takes this many bytes without blocking.
        self._chunk = 256 if self._is_terminal else 4096
        self._poll = select.poll()
        if self._descriptor >= 0:
            self._poll.register(self._descriptor, select.POLLOUT)

    @property
    def full(self) -> bool:
        """Whether more than `BUFFER_LIMIT` bytes are buffered."""
        return len(self._buffer) > BUFFER_LIMIT

    @property
    def blocked(self) -> int | None:
        """The descriptor that the buffer waits for; None if the buffer is empty."""
        return self._descriptor if self._buffer and self.disk_error is None else None

    def write(self, data: bytes) -> None:
        """Buffer data; `write_buffered` and `close` write it."""
        if self._descriptor < 0:
            self._stream.write(data)
            self._stream.flush()
        else:
            self._buffer += data

    def write_buffered(self, timeout: float = 0.0) -> None:
        """Write as much as the reader accepts.

        Args:
            timeout: Seconds to wait whenever the reader stalls. A negative value waits forever.

        Raises:
            OSError: The reader has closed its end.
        """
        done = 0
        try:
            while done < len(self._buffer) and self._poll.poll(timeout * 1000):
                with contextlib.suppress(BlockingIOError):  # another process has filled the pipe
                    chunk = self._buffer[done : done + self._chunk]
                    done += os.write(self._descriptor, chunk)
                    self.disk_error = None
        except OSError as error:
            if not is_transient(error) or self._is_terminal:  # A terminal has hung up.
                raise
            self.disk_error = error
        finally:
            del self._buffer[:done]
        if self.disk_error is not None and self.full:
            note = f"\nhpc-dl launch: output is missing here: {self.disk_error.strerror}\n"
            self._buffer[: -BUFFER_LIMIT // 2] = note.encode()

    def close(self, timeout: float | None) -> int:
        """Flush the buffer.

        Args:
            timeout: Give up once the reader has stalled for this many seconds. None waits forever.

        Returns:
            The number of bytes that were not written.
        """
        self.write_buffered(-1.0 if timeout is None else timeout)
        return len(self._buffer)


@dataclass(frozen=True)
class Terminal:
    """A pseudo-terminal. Rank 0 opens ``path``, and the launcher reads ``master``."""

    master: int
    slave: int
    path: str

    def read(self) -> bytes:
        """Return rank 0's output since the last call, without blocking."""
        with contextlib.suppress(BlockingIOError, OSError):
            return os.read(self.master, 1 << 16)
        return b""


@contextlib.contextmanager
def open_terminal(screen: int) -> Iterator[Terminal]:
    """Open a pseudo-terminal that tracks the size of the terminal at descriptor ``screen``."""
    master, slave = pty.openpty()
    try:
        attributes = termios.tcgetattr(slave)
        attributes[1] &= ~termios.OPOST  # the user's terminal translates line ends already
        attributes[3] &= ~termios.ECHO
        termios.tcsetattr(slave, termios.TCSANOW, attributes)
        os.set_blocking(master, False)
        _copy_size(screen, slave)
        with _following_size(screen, slave):
            yield Terminal(master, slave, os.ttyname(slave))
    finally:
        os.close(master)
        os.close(slave)


def _copy_size(source: int, target: int) -> None:
    empty = struct.pack("HHHH", 0, 0, 0, 0)
    with contextlib.suppress(OSError):
        fcntl.ioctl(target, termios.TIOCSWINSZ, fcntl.ioctl(source, termios.TIOCGWINSZ, empty))


@contextlib.contextmanager
def _following_size(source: int, target: int) -> Iterator[None]:
    def on_resize(_number: int, _frame: FrameType | None) -> None:
        _copy_size(source, target)

    before = signal.signal(signal.SIGWINCH, on_resize)
    try:
        yield
    finally:
        signal.signal(signal.SIGWINCH, before)
