"""Scatter a stream of batches from rank 0, over a tree of point-to-point messages.

The messages have a communicator of their own, so they cannot pair up with a step's collectives,
even if ``tf.data`` reads them on another thread. A rank sends at most `FAN_OUT` messages per step,
each with the data of one subtree. Every level of the tree works one step ahead of the next, so the
depth of the tree adds no latency to a step.
"""

import itertools
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, TypeVar, cast

import keras
import numpy as np

from hpc_dl.cluster import signing
from hpc_dl.comm import Communicator, PointToPoint, Work
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.protocol import Array, Messages
from hpc_dl.errors import HpcDlError, OptionError, UnsupportedError

T = TypeVar("T")

#: The most children of a rank. 8,192 ranks form four levels.
FAN_OUT = 16
#: A rank acknowledges every so many messages, which bounds those that wait for a slow rank.
_WINDOW = 16
#: Every MPI library has this many pairs of tags.
_TAG_PAIRS = 2**14
#: The longest sleep in seconds between two polls. MPI's own waits would spin.
_LONGEST_SLEEP = 2e-3
#: How many seconds a rank that has raised an exception waits for the others to close a stream.
_CLOSING_SECONDS = 3.0
#: Arrays begin at multiples of this many bytes in a message.
_ALIGNMENT = 64

#: The private communicator for each communicator of a job, and a counter of its channels.
_private: weakref.WeakKeyDictionary[Any, tuple[Messages, Iterator[int]]] = (
    weakref.WeakKeyDictionary()
)
#: Transfers that were given up. MPI may still use their memory.
_abandoned: list[Work] = []


class Parcel(Protocol):
    """The data of one step for a range of ranks. It must be a named tuple."""

    def for_ranks(self, ranks: range) -> "Parcel":
        """Return the part for some of these ranks."""


class _End(NamedTuple):
    """The last message of a stream."""

    error: HpcDlError | None = None


def subtrees(ranks: range) -> list[range]:
    """Divide the ranks below the first one among its children, which lead their ranges.

    >>> subtrees(range(3))
    [range(1, 2), range(2, 3)]
    """
    below = ranks[1:]
    count = min(FAN_OUT, len(below))
    return [below[len(below) * i // count : len(below) * (i + 1) // count] for i in range(count)]


class Channel:
    """One rank's place in the tree, which carries one `Stream` at a time. Collective.

    Raises:
        UnsupportedError: The communicator cannot send messages beside its collectives.
    """

    def __init__(self, comm: Communicator):
        if comm not in _private:
            _private[comm] = _split(comm), itertools.count()
        self.messages, numbers = _private[comm]
        # An exception may have left messages of an earlier channel behind.
        self.tag = 2 * (next(numbers) % _TAG_PAIRS)
        self.rank = comm.rank
        self.parent: int | None = None
        self.ahead = 0
        """The number of steps that this rank receives ahead of its own."""
        ranks = range(comm.size)
        while len(ranks) > 1:
            ranks = subtrees(ranks)[-1]  # The last subtree is the largest.
            self.ahead += 1
        ranks = range(comm.size)
        while ranks.start != comm.rank:
            self.parent = ranks.start
            self.ahead -= 1
            ranks = next(below for below in subtrees(ranks) if comm.rank in below)
        self.children = subtrees(ranks)


def _split(comm: Communicator) -> Messages:
    if comm.size == 1:  # It has no other rank to send to.
        return cast(Messages, None)
    if not isinstance(comm, PointToPoint) or not comm.threaded:
        raise UnsupportedError(
            "rank 0 sends the batches of a dataset to the other ranks during the step, which the "
            f"communicator {comm.name!r} cannot do. Use an MPI with MPI_THREAD_MULTIPLE or "
            "hvd.init('torch'), or pass arrays, or a function that returns each rank's share"
        )
    private = comm.split(0, comm.rank)
    assert isinstance(private, PointToPoint)
    return private


class Stream:
    """An iterator over this rank's parcels. It communicates only within its own methods.

    All ranks must create and close their streams in the same order.

    Args:
        parcels: The parcels for all ranks, which only rank 0 reads.
        inspected: The number of parcels that are taken without reading ahead. Keras looks at the
            first batches and drops the iterator, and a generator cannot go back.
    """

    def __init__(self, channel: Channel, parcels: Iterator[Parcel], inspected: int = 1):
        self._channel = channel
        self._parcels = parcels
        self._inspected = inspected
        self._own: deque[Any] = deque()
        self._sending: deque[list[Work]] = deque()
        """The transfers to the children, for each message that they may not have received."""
        self._taken = 0
        self._relayed = 0
        self._has_ended = False
        self._deadline = np.inf
        self._lock = threading.Lock()
        self.error: Exception | None = None
        """The exception that has ended the stream."""

    def __iter__(self) -> "Stream":
        return self

    def __next__(self) -> Any:
        with self._lock:
            ahead = self._channel.ahead if self._taken >= self._inspected else 0
            while not self._has_ended and self._relayed <= self._taken + ahead:
                self._relay(self._read() if self._channel.parent is None else self._receive())
            # A child waits for these now, and MPI may send them only while it is being called.
            self._complete(self._taken + max(ahead, 1))
            self._taken += 1
            if self._own:
                return self._own.popleft()
            if self.error is not None:
                raise self.error
            raise StopIteration

    def skip_to_multiple(self, count: int | None) -> None:
        """Discard parcels until a multiple of ``count`` has been taken, or else to the end."""
        for _ in itertools.islice(self, count and -self._taken % count):
            pass

    def close(self, has_failed: bool = False) -> None:
        """End the stream, and discard the parcels that are under way.

        Args:
            has_failed: This rank has raised an exception, so the others may never call this.
        """
        end = _End()
        if has_failed:
            self._deadline = time.monotonic() + _CLOSING_SECONDS
            end = _End(PeerFailedError("rank 0 has stopped reading the data; see its error"))
        if not self._lock.acquire(timeout=2 * _CLOSING_SECONDS if has_failed else -1):
            return  # Another thread is stuck in the script's data.
        try:
            with suppress(*([PeerFailedError] if has_failed else [])):
                while not self._has_ended:
                    self._relay(end if self._channel.parent is None else self._receive())
                self._complete(self._relayed)
        finally:
            _abandoned.extend(itertools.chain.from_iterable(self._sending))
            self._sending.clear()
            self._own.clear()
            self._has_ended = True
            self.error = None
            self._parcels = iter(())  # This stops the workers of the data.
            self._lock.release()

    def _read(self) -> Parcel | _End:
        try:
            return next(self._parcels, _End())
        except Exception as error:  # Every rank raises, once it has had the earlier parcels.
            self.error = error
            if isinstance(error, OptionError):
                return _End(OptionError(str(error)))
            return _End(PeerFailedError(f"rank 0 could not read the data: {error!r}"))

    def _receive(self) -> Any:
        channel = self._channel
        parent = channel.parent
        assert parent is not None
        status = self._poll(lambda: channel.messages.iprobe(parent, channel.tag))
        message = np.empty(status.nbytes, np.uint8)
        self._wait(channel.messages.irecv(message, parent, channel.tag))
        if (self._relayed + 1) % _WINDOW == 0:
            self._wait(channel.messages.isend(np.zeros(1, np.uint8), parent, channel.tag + 1))
        return _decode(message)

    def _relay(self, parcel: Parcel | _End) -> None:
        channel = self._channel
        transfers = []
        for ranks in channel.children:
            part = parcel if isinstance(parcel, _End) else parcel.for_ranks(ranks)
            transfers.append(channel.messages.isend(_encode(part), ranks.start, channel.tag))
        self._sending.append(transfers)
        self._relayed += 1
        if isinstance(parcel, _End):
            self._has_ended = True
            self.error = self.error or parcel.error
        else:
            self._own.append(parcel.for_ranks(range(channel.rank, channel.rank + 1)))

    def _complete(self, count: int) -> None:
        """Wait until the first ``count`` messages are sent."""
        channel = self._channel
        while self._sending and (index := self._relayed - len(self._sending)) < count:
            for transfer in self._sending[0]:
                self._wait(transfer)
            if (index + 1) % _WINDOW == 0:
                for ranks in channel.children:
                    receipt = np.empty(1, np.uint8)
                    self._wait(channel.messages.irecv(receipt, ranks.start, channel.tag + 1))
            self._sending.popleft()

    def _wait(self, transfer: Work) -> None:
        try:
            self._poll(lambda: transfer.done() or None)
        except BaseException:
            _abandoned.append(transfer)
            raise
        transfer.wait()

    def _poll(self, look: Callable[[], T | None]) -> T:
        """Call a function until it has a result, sleeping an eighth of the time waited so far."""
        began = time.monotonic()
        while (result := look()) is None:
            now = time.monotonic()
            if now > self._deadline:
                raise PeerFailedError("this rank has failed, and no longer waits for the data")
            time.sleep(min((now - began) / 8, _LONGEST_SLEEP))
        return result


@dataclass
class _Place:
    """The position of an array's bytes in a message."""

    start: int
    dtype: np.dtype[Any]
    shape: tuple[int, ...]


def _encode(value: Any) -> Array:
    """Return a message: the arrays' bytes, a signed pickle of all else, and the pickle's length."""
    pieces: list[Array] = []
    length = 0

    def set_aside(leaf: Any) -> Any:
        nonlocal length
        if not isinstance(leaf, np.ndarray) or leaf.dtype.hasobject:
            return leaf
        place = _Place(length, leaf.dtype, leaf.shape)
        padding = np.zeros(-leaf.nbytes % _ALIGNMENT, np.uint8)
        pieces.extend([np.ascontiguousarray(leaf).reshape(-1).view(np.uint8), padding])
        length += leaf.nbytes + len(padding)
        return place

    header = np.frombuffer(signing.dumps(keras.tree.map_structure(set_aside, value)), np.uint8)
    return np.concatenate([*pieces, header, np.array([len(header)], np.int64).view(np.uint8)])


def _decode(message: Array) -> Any:
    def put_back(leaf: Any) -> Any:
        if not isinstance(leaf, _Place):
            return leaf
        return np.ndarray(leaf.shape, leaf.dtype, message, leaf.start)

    length = int(message[-8:].view(np.int64)[0])
    return keras.tree.map_structure(put_back, signing.loads(message[-8 - length : -8].data))
