"""Placement of parameters on servers by consistent hashing.

Parameters are split into pieces, and pieces are assigned to shards. If servers are processes that
can be lost or added, shards are assigned to servers in the same way.

Each server has many virtual nodes on a hash ring, and a key belongs to the first one after its own
hash. A new server takes its share from all others, and a departing server's share is spread over
all others; nothing else moves. Karger et al., "Consistent hashing and random trees", STOC 1997.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import lru_cache
from typing import ClassVar, NamedTuple

import numpy as np
import xxhash
from numpy.typing import NDArray

from hpc_dl.comm.protocol import MembershipView, Messages
from hpc_dl.compress import Unit
from hpc_dl.errors import OptionError
from hpc_dl.strategies.base import Piece

#: Virtual nodes per server. With this many, the shares differ by about 10%.
VIRTUAL_NODES = 128
#: A parameter with more elements is split at row boundaries.
MAX_PIECE_ELEMENTS = 1 << 16
#: The number of shards when servers are processes. A shard is the unit that moves between them.
SHARDS = 32


class ServerGroup(ABC):
    """The servers of one strategy, and the assignment of shards to them."""

    elastic: ClassVar[bool]
    """Whether members may be lost, added or removed."""
    replicas = 0
    """The number of copies of each shard in addition to the owner's."""

    def __init__(self, comm: Messages):
        self.comm = comm
        """Sends messages to members by their numbers in the view."""

    @abstractmethod
    def view(self) -> MembershipView:
        """Return the current membership view."""

    @abstractmethod
    def owners(self, shard: int, view: MembershipView) -> list[int]:
        """Return the owner of a shard, followed by the servers that hold its replicas."""


class ThreadServers(ServerGroup):
    """Servers that run as threads, where rank ``i`` serves shard ``i``."""

    elastic = False

    def __init__(self, comm: Messages, shards: Iterable[int]):
        super().__init__(comm)
        self._view = MembershipView(0, tuple(range(comm.size)), tuple(shards))

    def view(self) -> MembershipView:
        """Return the view, which never changes."""
        return self._view

    def owners(self, shard: int, view: MembershipView) -> list[int]:
        return [shard]


class ProcessServers(ServerGroup):
    """Servers that run as separate processes, and may be lost, added or removed.

    Args:
        comm: Sends messages to workers and servers.
        view: Returns this process's ``Member.view``.
        replicas: The number of copies of each shard in addition to the owner's.
    """

    elastic = True

    def __init__(self, comm: Messages, view: Callable[[], MembershipView], replicas: int):
        super().__init__(comm)
        self._current_view = view
        self.replicas = replicas

    def view(self) -> MembershipView:
        return self._current_view()

    def owners(self, shard: int, view: MembershipView) -> list[int]:
        """Return the next servers on the ring after the shard; none if all are lost."""
        if not view.servers:
            return []
        return shard_owners(view.servers)[shard][: 1 + self.replicas]


@lru_cache(maxsize=16)
def shard_owners(servers: tuple[int, ...]) -> list[list[int]]:
    """Return all servers for each shard, in failover order."""
    ring = hash_ring(servers)
    return [ring.owners(f"shard {shard}", len(servers)) for shard in range(SHARDS)]


class HashRing(NamedTuple):
    """The virtual nodes of all servers, sorted by hash."""

    points: NDArray[np.uint64]
    servers: NDArray[np.int64]

    def owners(self, key: str, count: int = 1) -> list[int]:
        """Return the server of a key, followed by the next servers on the ring for its replicas."""
        first = int(np.searchsorted(self.points, _hash(key)))
        found = dict.fromkeys(np.roll(self.servers, -first).tolist())
        return list(found)[:count]


def hash_ring(servers: Collection[int], points: int = VIRTUAL_NODES) -> HashRing:
    """Return the hash ring of the given servers.

    >>> hash_ring([0, 1, 2]).owners("a.weight") == hash_ring([2, 1, 0]).owners("a.weight")
    True
    """
    if not servers:
        raise OptionError("there is no server left to hold the parameters; start one or more")
    placed = sorted((_hash(f"{server}/{i}"), server) for server in servers for i in range(points))
    hashes, owners = zip(*placed, strict=True)
    return HashRing(np.array(hashes, np.uint64), np.array(owners, np.int64))


def _hash(text: str) -> int:
    return int(xxhash.xxh3_64_intdigest(text.encode()))


def split_parameters(unit: Unit, whole: bool, largest: int = MAX_PIECE_ELEMENTS) -> list[Piece]:
    """Split parameters at row boundaries into pieces that can be placed independently.

    Args:
        unit: The flattened parameters.
        whole: Keep each parameter in one piece.
        largest: The maximum number of elements in a piece, unless a single row has more.
    """
    pieces = []
    for segment in unit.segments:
        rows = segment.shape[0] if segment.shape else 1
        row_size = segment.size // rows if rows else 0
        step = rows if whole or not row_size else max(1, largest // row_size)
        for first in range(0, rows, max(step, 1)):
            count = min(step, rows - first)
            start = segment.offset + first * row_size
            shape = (count, *segment.shape[1:]) if segment.shape else ()
            pieces.append(Piece(segment.name, start, start + count * row_size, shape))
    return pieces


def assign_pieces(pieces: Sequence[Piece], shards: Collection[int]) -> dict[int, list[Piece]]:
    """Return the pieces of each shard, in their order."""
    ring = hash_ring(shards)
    assigned: dict[int, list[Piece]] = {shard: [] for shard in sorted(shards)}
    for piece in pieces:
        assigned[ring.owners(f"{piece.name}/{piece.start}")[0]].append(piece)
    return assigned
