"""Replicate the optimizer shards of an elastic job, and reshard them when its ranks change.

A *partition* is the set of shards that one rank owns. Each partition has a replica on a second
rank, so the job survives the failure of either. To reshard, every rank announces the partitions
that it holds, requests the rows that it needs, and answers the requests of the others.
"""

import logging
import pickle
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpc_dl.cluster.signing import dumps, loads
from hpc_dl.comm import Communicator
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.small_collectives import max_over_ranks
from hpc_dl.errors import HpcDlError
from hpc_dl.sync.zero.partition import RowShard
from hpc_dl.world.calls import CallSignature
from hpc_dl.world.group import Group


class Placement(NamedTuple):
    """The ranks that hold each partition of the optimizer state."""

    members: tuple[int, ...]
    """The member id of each partition's owner."""
    replicas: tuple[int, ...]
    """The holder of each partition's replica, as an index into ``members``; empty for one rank."""

    @classmethod
    def of(cls, comm: ElasticCommunicator, members: Sequence[int]) -> "Placement":
        """Place one partition on each of these members."""
        nodes = [comm.member.node(number) for number in members]
        return cls(tuple(members), place_replicas(nodes))

    @classmethod
    def at_start(cls, comm: ElasticCommunicator) -> "Placement":
        """Place the partitions on the members as of the last vote.

        A new rank that has not been admitted yet warms up as if it were the last rank.
        """
        if comm.is_new:
            return cls((*range(1 - comm.size, 0), comm.member.number), ())
        return cls.of(comm, comm.agreed_members)

    def parts_on(self, member: int) -> list[int]:
        """Return the partitions that a member holds, starting with its own."""
        if member not in self.members:
            return []
        place = self.members.index(member)
        return [place, *(part for part, at in enumerate(self.replicas) if at == place)]

    def senders(self, present: Sequence[int]) -> list[list[int]]:
        """Return the partitions that each surviving member sends, so that each is sent once.

        Raises:
            HpcDlError: A partition and its replica were both lost.
        """
        found: list[list[int]] = [[] for _ in present]
        ranks = {member: rank for rank, member in enumerate(present)}
        for part, owner in enumerate(self.members):
            holders = [owner, *(self.members[at] for at in self.replicas[part : part + 1])]
            holder = next((member for member in holders if member in ranks), None)
            if holder is None:
                raise lost_state(holders)
            found[ranks[holder]].append(part)
        return found


def lost_state(members: Collection[int]) -> HpcDlError:
    """Return the error for a shard that was lost together with these members."""
    names = ", ".join(map(str, sorted(members)))
    return HpcDlError(
        f"ranks {names} are lost, and with them a shard of the optimizer state (shard=...) and "
        "its only replica. Restart the job from its last checkpoint (--max-restarts)"
    )


def place_replicas(nodes: Sequence[str]) -> tuple[int, ...]:
    """Choose the rank that holds the replica of each rank's partition.

    Replicas are placed on another node if there is one, and are spread as evenly as possible.

    Args:
        nodes: The node of each rank.

    >>> place_replicas(["a", "a", "b", "b"])
    (2, 3, 0, 1)
    >>> place_replicas(["a", "a", "a"]), place_replicas(["a"])
    ((1, 2, 0), ())
    """
    by_node: dict[str, list[int]] = {}
    for rank, node in enumerate(nodes):
        by_node.setdefault(node, []).append(rank)
    groups = sorted(by_node.values(), key=len, reverse=True)
    order, size = [rank for ranks in groups for rank in ranks], len(nodes)
    if size < 2:
        return ()
    # Shifting by the size of the largest node moves every replica to another node, unless that
    # node has most of the ranks. Its replicas then wrap around the other nodes several times.
    shift = len(groups[0]) if len(groups) > 1 else 1
    found = [0] * size
    for index, rank in enumerate(order):
        if index < shift:
            found[rank] = order[shift + index % (size - shift)]
        else:
            found[rank] = order[(index + min(shift, size - shift)) % size]
    return tuple(found)


#: The shards of each parameter, by parameter index.
Division = Sequence[Sequence[RowShard]]


class Holding(NamedTuple):
    """The optimizer state that one rank holds before resharding."""

    updates: int
    """The number of updates since the state was created or loaded; -1 if this rank's is invalid."""
    ranks: int
    """The world size for which the state was sharded."""
    parts: Sequence[int]
    """The partitions that this rank holds."""
    members: Sequence[int]
    """The owners of all partitions."""


class RowRange(NamedTuple):
    """Consecutive rows of a parameter."""

    number: int
    """The index of the parameter."""
    first: int
    stop: int


def exchange_rows(
    comm: ElasticCommunicator,
    own: Holding,
    divide: Callable[[int], Division],
    wanted: Sequence[RowRange],
    read: Callable[[RowRange], Any],
) -> tuple[int, dict[RowRange, list[Any]]]:
    """Fetch the optimizer state of some rows from the ranks that hold it. Collective.

    Args:
        own: The state that this rank holds.
        divide: Returns the shards of all parameters for a world size.
        wanted: The rows to fetch, each within one of the new shards.
        read: Returns the picklable state of rows within one of this rank's old shards.

    Returns:
        The number of updates of the state, and for each wanted range the states of the consecutive
        ranges that make it up.

    Raises:
        HpcDlError: No surviving rank holds some of the rows. It is raised on every rank.
    """
    row = np.array([own.updates, own.ranks, *own.parts], np.int64)
    everyone = [theirs.tolist() for theirs in comm.allgather(row)]
    size, updates = len(everyone), next((row[0] for row in everyone if row[0] >= 0), -1)
    # The distance from this rank to the nearest holder, by world size and partition.
    holders: dict[int, dict[int, int]] = {}
    for distance in range(size):
        their_updates, ranks, *parts = everyone[(comm.rank + distance) % size]
        if their_updates == updates and updates >= 0:
            for part in parts:
                holders.setdefault(ranks, {}).setdefault(part, distance)
    divisions = {ranks: divide(ranks) for ranks in holders}

    def locate(number: int, first: int) -> Iterator[tuple[int, int]]:
        """Yield the distance to each nearest holder of a row, and where its shard ends."""
        for ranks, division in divisions.items():
            shards = division[number]
            shard = shards[bisect_right(shards, first, key=attrgetter("first")) - 1]
            if shard.rank in holders[ranks]:
                yield holders[ranks][shard.rank], shard.stop

    requests: list[list[RowRange]] = [[] for _ in everyone]
    found: dict[RowRange, list[tuple[int, RowRange]]] = {segment: [] for segment in wanted}
    is_lost = False
    for segment in wanted:
        number, first, stop = segment
        while first < stop and (source := min(locate(number, first), default=None)):
            rank = (comm.rank + source[0]) % size
            rows = RowRange(number, first, min(stop, source[1]))
            requests[rank].append(rows)
            found[segment].append((rank, rows))
            first = rows.stop
        is_lost |= first < stop
    if max_over_ranks(comm, np.array([is_lost], np.int64))[0]:
        gone = np.array([*{*own.members} - {*comm.members}], np.int64)
        raise lost_state({*np.concatenate(comm.allgather(gone)).tolist()})
    answers = _answer(comm, requests, read)
    return updates, {
        segment: [answers[rank][part] for rank, part in parts] for segment, parts in found.items()
    }


def _answer(
    comm: Communicator, requests: list[list[RowRange]], read: Callable[[RowRange], Any]
) -> list[dict[RowRange, Any]]:
    """Serve the requests of all ranks, and return the replies to this rank's, by source rank."""
    own, requests[comm.rank] = requests[comm.rank], []
    asked = _alltoall(comm, requests)
    replies = _alltoall(comm, [{part: read(RowRange(*part)) for part in each} for each in asked])
    replies[comm.rank] = {part: read(part) for part in own}  # without a copy
    return replies


def _alltoall(comm: Communicator, objects: Sequence[Any]) -> list[Any]:
    """Send each rank a container. An empty one costs no bytes, and arrives as an empty tuple."""
    pickles = (dumps(each, partial(pickle.dump, protocol=5)) if each else b"" for each in objects)
    received = comm.alltoall([np.frombuffer(data, np.uint8) for data in pickles])
    return [loads(message.data) if len(message) else () for message in received]


log = logging.getLogger("hpc_dl")


class DividedState(Protocol):
    """A sharded optimizer state, as ``Replicas`` accesses it."""

    def divide(self, ranks: int) -> Division:
        """Return the shards of all parameters for a world size."""

    def read(self, segment: RowRange) -> Any:
        """Return the picklable state of rows within one of this rank's shards."""

    def adopt(self, states: Mapping[RowRange, Sequence[Any]]) -> None:
        """Switch to the new shards, each given as the states of its consecutive row ranges."""


class Replicas:
    """Keeps each partition of an optimizer state on two ranks.

    Both ranks update it, which needs no communication because they have the same gradients. If one
    fails, the other takes over immediately, even in the middle of a step. The state is resharded
    before the next update.
    """

    def __init__(self, group: Group, label: str, state: DividedState):
        """Place the partitions on the current ranks. ``label`` must be the same on all of them."""
        assert group.elastic is not None
        self._group = group
        self._comm = group.elastic
        self._label = label
        self._state = state
        self._senders: tuple[object, Sequence[Sequence[int]]] = None, ()
        """The last result of ``senders``, with the placement and members for which it is valid."""
        self.restart()

    def restart(self) -> None:
        """Place the partitions on the current ranks, before a state is loaded. Collective."""
        self.placement = Placement.at_start(self._comm)
        self.updates = -1 if self._comm.is_new else 0
        """The number of updates of the state; see ``Holding``."""

    def count_update(self) -> None:
        """Count an optimizer step, in which every rank updates the partitions that it holds."""
        if self.updates >= 0:  # An invalid state stays invalid.
            self.updates += 1

    @property
    def ranks(self) -> int:
        """The world size for which the state is sharded."""
        return len(self.placement.members)

    @property
    def parts(self) -> list[int]:
        """The partitions that this rank holds, starting with its own."""
        return self.placement.parts_on(self._comm.member.number)

    def senders(self) -> Sequence[Sequence[int]]:
        """Return the partitions whose weights each current rank sends after an update."""
        members = self._comm.members
        size = self._comm.size
        if self._senders[0] != (key := (self.placement, members, size)):
            # Each of two ranks updates all rows, and a new rank has no peers during its warm-up.
            is_local = self._comm.is_new or self.ranks == 1 or len(self.placement.replicas) == 2
            self._senders = key, [()] * size if is_local else self.placement.senders(members)
        return self._senders[1]

    def follow_ranks(self, leaving: Collection[int] = ()) -> None:
        """Reshard the state if the membership has changed. Collective: every rank must call it.

        Args:
            leaving: The member ids of ranks that are about to leave, and so get no shards.

        Raises:
            HpcDlError: A shard and its replica were both lost. It is raised on every rank.
        """
        comm = self._comm
        if not leaving and comm.agreed_members == self.placement.members:
            return
        members, before = {*comm.agreed_members} - {*leaving}, {*self.placement.members}
        if comm.is_new or members == before:
            return
        # Ranks that have called join() cannot take part in resharding, so the replicas stand in.
        if members <= before and not leaving and not self._group.none_joined():
            return

        def exchange() -> tuple[Placement, int, dict[RowRange, list[Any]]]:
            self._group.agree(CallSignature("gather", f"{self._label}.state"))
            placement = Placement.of(comm, [n for n in comm.members if n not in leaving])
            wanted = _segments(
                self._state.divide(len(placement.members)), placement.parts_on(comm.member.number)
            )
            own = Holding(self.updates, self.ranks, self.parts, self.placement.members)
            found = exchange_rows(comm, own, self._state.divide, wanted, self._state.read)
            return placement, *found

        self.placement, self.updates, states = self._group.as_one(exchange)
        self._state.adopt(states)


def warn_of_whole_gradients(shard: str, group: Group) -> None:
    """Warn on rank 0 that an elastic job keeps full gradients despite ``shard="gradients"``."""
    if shard == "gradients" and group.comm.rank == 0:
        log.warning(
            "shard='gradients' saves no more memory than 'optimizer' in an elastic job: each "
            "rank keeps its full gradients until the step is confirmed, so that they can be "
            "reduced again after a rank failure"
        )


def _segments(division: Division, parts: Collection[int]) -> list[RowRange]:
    return [
        RowRange(number, part.first, part.stop)
        for number, rows in enumerate(division)
        for part in rows
        if part.rank in parts
    ]
