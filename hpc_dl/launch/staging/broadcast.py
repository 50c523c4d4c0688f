"""Tree broadcast of files to many nodes, which reads each byte once from the shared file system.

Files are split into pieces. Each piece has its own binary tree over the nodes that need it: the
root reads the piece, and every other node fetches it from its parent. Roots rotate, so that all
links carry the same load. A node whose parent fails asks the next ancestor, and finally reads the
piece itself.
"""

import os
import stat
import threading
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from hpc_dl.launch.staging.connection import connect, extended_timeout
from hpc_dl.launch.staging.listing import File, StagingListing

PIECE_BYTES, PIECE_FILES = 4 << 20, 128
#: Concurrent reads from the shared file system, and concurrent fetches from other nodes.
_READS = 3
_FETCHES = 8
#: Seconds without data after which a node gives up on a peer.
PEER_TIMEOUT = 120.0


class Extent(NamedTuple):
    """A byte range of the file with the given index in the listing."""

    file: int
    offset: int
    size: int


class BroadcastPeer(NamedTuple):
    """A node that takes part in a broadcast.

    Args:
        host: Its address.
        port: The port on which it serves pieces.
        files: The (start, stop) ranges of the file indices that it needs.
        complete: Whether it has all of those files already.
    """

    host: str
    port: int
    files: Sequence[Sequence[int]]
    complete: bool = False

    def wants(self, file: int) -> bool:
        """Return whether the node needs a file."""
        return any(start <= file < stop for start, stop in self.files)


def cut(listing: StagingListing) -> list[list[Extent]]:
    """Split a listing into pieces: chunks of a large file or shard, or groups of small files."""
    pieces: list[list[Extent]] = []
    room, first_shard = -1, len(listing.files) - listing.shards
    for number, file in enumerate(listing.files):
        if file.size > PIECE_BYTES or number >= first_shard:
            for offset in range(0, file.size or 1, PIECE_BYTES):
                pieces.append([Extent(number, offset, min(PIECE_BYTES, file.size - offset))])
            room = -1
            continue
        if file.size > room or len(pieces[-1]) == PIECE_FILES:
            pieces.append([])
            room = PIECE_BYTES
        pieces[-1].append(Extent(number, 0, file.size))
        room -= file.size
    return pieces


class Trees:
    """The broadcast trees of all pieces, which every node computes identically."""

    def __init__(self, peers: Sequence[BroadcastPeer]) -> None:
        self._peers = peers
        self._borders = sorted({end for peer in peers for ends in peer.files for end in ends})
        #: All files between two borders go to the same nodes: those that have them, and the rest.
        self._groups: dict[int, list[list[int]]] = {}

    def ancestors(self, node: int, piece: int, file: int) -> list[int]:
        """Return the nodes to ask for a piece of a file, starting with the node's parent."""
        section = bisect_right(self._borders, file)
        if section not in self._groups:
            wanting = [n for n, peer in enumerate(self._peers) if peer.wants(file)]
            self._groups[section] = [
                [n for n in wanting if self._peers[n].complete == complete]
                for complete in (True, False)  # a root that has the piece need not read it
            ]
        order: list[int] = []
        for group in self._groups[section]:
            turn = piece % (len(group) or 1)
            order += group[turn:] + group[:turn]
        found, position = [], order.index(node)
        while position:
            position = (position - 1) // 2
            found.append(order[position])
        return found


class FileBroadcast:
    """One node's role in copying the files of a listing. Each file appears atomically.

    Args:
        name: The name under which nodes request pieces from each other.
        listing: The files to copy.
        source: The directory on the shared file system to which the paths are relative.
        target: The destination directory, which already contains the listing's directories.
        parts: An empty directory on the same disk, for incomplete files.
        present: The indices of the files that are in the target already.
        peers: All participating nodes.
        node: This node's index in ``peers``.
        secret: The job's secret.
    """

    def __init__(
        self,
        name: str,
        listing: StagingListing,
        *,
        source: Path,
        target: Path,
        parts: Path,
        present: Iterable[int],
        peers: Sequence[BroadcastPeer],
        node: int,
        secret: str,
    ) -> None:
        self.read_bytes = self.copied_bytes = 0
        """Bytes read from the shared file system, and bytes received from any source."""
        self.name, self._files, self._pieces = name, listing.files, cut(listing)
        self._source = source
        self._target = target
        self._parts = parts
        self._peers = peers
        self._node = node
        self._secret = secret
        self._trees, self._whole = Trees(peers), set(present)
        self._missing = Counter(extent.file for piece in self._pieces for extent in piece)
        self._begun: dict[int, Future[None]] = {}
        self._lost = set[int]()
        self._failure: OSError | None = None
        self._lock = threading.Lock()

    def copy(self, stop: int | None = None) -> None:
        """Fetch the files that this node needs, up to index ``stop``; raises ``OSError``."""
        own = self._peers[self._node]
        wanted = [
            number
            for number, piece in enumerate(self._pieces)
            if own.wants(piece[0].file) and (stop is None or piece[0].file < stop)
            if not self._has(number)
        ]
        # Reads have their own threads, so they continue while fetches wait for their parents.
        with ThreadPoolExecutor(_READS) as reads, ThreadPoolExecutor(_FETCHES) as fetches:
            begun = [(fetches if self._above(n) else reads).submit(self._get, n) for n in wanted]
        for one in begun:
            one.result()

    def piece(self, number: int) -> bytes:
        """Return a piece for another node, fetching it first if necessary; raises ``OSError``."""
        self._get(number)
        found = []
        for extent in self._pieces[number]:
            with self._lock:  # A file is renamed when it is complete.
                whole = extent.file in self._whole
                descriptor = os.open(self._path(extent.file, whole), os.O_RDONLY)
            found.append(_read(descriptor, extent, lambda _: True, self._files[extent.file].path))
        return b"".join(found)

    def _path(self, file: int, whole: bool) -> Path:
        return self._target / self._files[file].path if whole else self._parts / str(file)

    def _has(self, number: int) -> bool:
        return all(extent.file in self._whole for extent in self._pieces[number])

    def _above(self, number: int) -> list[int]:
        return self._trees.ancestors(self._node, number, self._pieces[number][0].file)

    def _get(self, number: int) -> None:
        """Fetch and store a piece, or wait for the thread that is doing so."""
        with self._lock:
            if self._has(number):
                return
            if self._failure is not None:
                raise self._failure
            first = number not in self._begun
            outcome = self._begun.setdefault(number, Future())
        if first:
            try:
                self._store(number, memoryview(self._fetch(number)))
                outcome.set_result(None)
            except Exception as error:  # others wait for it
                if isinstance(error, OSError):
                    self._failure = self._failure or error
                outcome.set_exception(error)
        outcome.result()

    def _fetch(self, number: int) -> bytes:
        extents = self._pieces[number]
        for node in self._above(number):
            if node not in self._lost:
                try:
                    return self._ask(self._peers[node], number)
                except OSError:
                    self._lost.add(node)
        data = b"".join(map(self._read_source, extents))
        with self._lock:
            self.read_bytes += len(data)
        return data

    def _ask(self, peer: BroadcastPeer, number: int) -> bytes:
        connection = connect(peer.host, peer.port, self._secret)
        try:
            connection.socket.settimeout(extended_timeout(PEER_TIMEOUT))
            connection.send([self.name, number])
            connection.receive()  # The piece follows this header, even if it is empty.
            return connection.read(sum(extent.size for extent in self._pieces[number]))
        finally:
            connection.close()

    def _read_source(self, extent: Extent) -> bytes:
        file = self._files[extent.file]
        path = self._source / file.path
        return _read(os.open(path, os.O_RDONLY), extent, lambda now: matches(file, now), str(path))

    def _store(self, number: int, data: memoryview) -> None:
        for extent in self._pieces[number]:
            content, data = data[: extent.size], data[extent.size :]
            if extent.file in self._whole:
                continue
            file, part = self._files[extent.file], self._path(extent.file, whole=False)
            with open(os.open(part, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as out:
                out.seek(extent.offset)
                out.write(content)
            with self._lock:
                self.copied_bytes += extent.size
                self._missing[extent.file] -= 1
                if not self._missing[extent.file]:
                    os.chmod(part, stat.S_IMODE(file.mode) & 0o777 | stat.S_IRUSR)
                    os.utime(part, ns=(file.modified, file.modified))
                    os.rename(part, self._path(extent.file, whole=True))
                    self._whole.add(extent.file)


def matches(file: File, state: os.stat_result) -> bool:
    """Return whether a file is the listed one, or an unmodified copy of it."""
    now = (state.st_size, state.st_mtime_ns)
    return stat.S_ISREG(state.st_mode) and now == (file.size, file.modified)


def _read(
    descriptor: int, extent: Extent, is_right: Callable[[os.stat_result], bool], name: str
) -> bytes:
    """Read an extent of a file, and close the descriptor."""
    with open(descriptor, "rb") as file:
        # Read-ahead would fetch what other nodes read.
        os.posix_fadvise(descriptor, extent.offset, extent.size, os.POSIX_FADV_RANDOM)
        file.seek(extent.offset)
        data = file.read(extent.size)
        if len(data) < extent.size or not is_right(os.fstat(descriptor)):
            raise OSError(f"{name} has changed while it was copied")
    return data
