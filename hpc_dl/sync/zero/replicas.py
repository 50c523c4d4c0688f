"""Keep a state that the ranks of an elastic job have divided, while these change."""

import logging
import pickle
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpc_dl.comm import Communicator
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.small_collectives import max_over_ranks
from hpc_dl.errors import HpcDlError
from hpc_dl.sync.zero.partition import RowShard
from hpc_dl.world.calls import CallSignature
from hpc_dl.world.group import Group


class Placement(NamedTuple):
    """The parts of a state that the ranks have divided: each is on two ranks, if there are two."""

    members: tuple[int, ...]
    """The owner of each part, by the number that it keeps in the job."""
    replicas: tuple[int, ...]
    """The rank that has the copy of each part, by its place in ``members``; none for one rank."""

    @classmethod
    def of(cls, comm: ElasticCommunicator, members: Sequence[int]) -> "Placement":
        """Place the parts on these ranks."""
        nodes = [comm.member.node(number) for number in members]
        return cls(tuple(members), place_replicas(nodes))

    @classmethod
    def at_start(cls, comm: ElasticCommunicator) -> "Placement":
        """Place the parts on the ranks as of the last vote.

        One that has yet to join the others prepares itself as the last of so many.
        """
        if comm.is_joining:
            return cls((*range(1 - comm.size, 0), comm.member.number), ())
        return cls.of(comm, comm.agreed_members)

    def parts_on(self, member: int) -> list[int]:
        """Return the numbers of the parts of which a rank has the state, its own one first."""
        if member not in self.members:
            return []
        place = self.members.index(member)
        return [place, *(part for part, at in enumerate(self.replicas) if at == place)]

    def senders(self, present: Sequence[int]) -> list[list[int]]:
        """Return for each rank that is left the parts that it has to send: each part comes once.

        Raises:
            HpcDlError: a part is lost with its copy.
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
    """Return the error for a part that is lost with these ranks."""
    names = ", ".join(map(str, sorted(members)))
    return HpcDlError(
        f"ranks {names} are lost, and with them a part of the optimizer's state (shard=...) and "
        "its only copy. Start the job again from its last checkpoint (--max-restarts)"
    )


def place_replicas(nodes: Sequence[str]) -> tuple[int, ...]:
    """Choose for each rank another one that has a copy of its part.

    It is on another machine if there are several, and all have nearly as many copies.

    Args:
        nodes: the machine of each rank.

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
    # node has most of the ranks. Its replicas then go round the other nodes several times.
    shift = len(groups[0]) if len(groups) > 1 else 1
    found = [0] * size
    for index, rank in enumerate(order):
        if index < shift:
            found[rank] = order[shift + index % (size - shift)]
        else:
            found[rank] = order[(index + min(shift, size - shift)) % size]
    return tuple(found)


#: The rows of each parameter, by its number.
Division = Sequence[Sequence[RowShard]]


class Holding(NamedTuple):
    """What one rank has."""

    updates: int
    """How many the state has had since all ranks had the same one; -1: it has none that counts."""
    ranks: int
    """Among how many the parameters are divided."""
    parts: Sequence[int]
    """Those of which it has the rows."""
    members: Sequence[int]
    """All ranks that had a part."""


class RowRange(NamedTuple):
    """RowShard of a parameter."""

    number: int
    """Of the parameter."""
    first: int
    stop: int


def exchange_rows(
    comm: ElasticCommunicator,
    own: Holding,
    divide: Callable[[int], Division],
    wanted: Sequence[RowRange],
    read: Callable[[RowRange], Any],
) -> tuple[int, dict[RowRange, list[Any]]]:
    """Get the state of some rows from the ranks that have it; all ranks call this.

    Args:
        own: what this rank has.
        divide: returns the rows of all parts for a number of ranks.
        wanted: each within one part of the new division.
        read: returns the state of rows that this rank has, which lie in one of its parts; it has to
            pickle.

    Returns:
        The number of updates that the state has had, and the state of each segment: those of its
        rows, in their order.

    Raises:
        HpcDlError: on all ranks: some rows are on no rank that is left.
    """
    row = np.array([own.updates, own.ranks, *own.parts], np.int64)
    everyone = [theirs.tolist() for theirs in comm.allgather(row)]
    size, updates = len(everyone), next((row[0] for row in everyone if row[0] >= 0), -1)
    # By world size and shard, how many ranks after this one the nearest holder comes.
    holders: dict[int, dict[int, int]] = {}
    for distance in range(size):
        their_updates, ranks, *parts = everyone[(comm.rank + distance) % size]
        for part in parts if their_updates == updates >= 0 else ():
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
    """Send each rank what it asks for; return what this one has asked for, by rank."""
    own, requests[comm.rank] = requests[comm.rank], []
    asked = _alltoall(comm, requests)
    replies = _alltoall(comm, [{part: read(RowRange(*part)) for part in each} for each in asked])
    replies[comm.rank] = {part: read(part) for part in own}  # without a copy
    return replies


def _alltoall(comm: Communicator, objects: Sequence[Any]) -> list[Any]:
    """Send each rank an object."""
    pickles = (pickle.dumps(each, protocol=5) if each else b"" for each in objects)
    received = comm.alltoall([np.frombuffer(data, np.uint8) for data in pickles])
    return [pickle.loads(message.data) if len(message) else () for message in received]


log = logging.getLogger("hpc_dl")


class DividedState(Protocol):
    """The state of an optimizer, of which each rank has some parts."""

    def divide(self, ranks: int) -> Division:
        """Return the rows of all parameters for a number of ranks."""

    def read(self, segment: RowRange) -> Any:
        """Return the state of rows that this rank has, which lie in one part; it has to pickle."""

    def adopt(self, states: Mapping[RowRange, Sequence[Any]]) -> None:
        """Have other parts from now on, with this state: for each piece that of its rows."""


class Replicas:
    """Has each part of a state on two ranks, if there are two.

    Both update it, which costs no message where they have the same gradients. If one is lost, the
    other takes its place at once, also in the middle of a step. Before the next update the ranks
    divide the state anew.
    """

    def __init__(self, group: Group, label: str, state: DividedState):
        """Place the parts on the present ranks; ``label`` is the same on all."""
        assert group.elastic is not None
        self._group, self._comm, self._label, self._state = group, group.elastic, label, state
        self._senders: tuple[object, Sequence[Sequence[int]]] = None, ()
        """The last result of ``senders``, with the placement and members for which it is valid."""
        self.restart()

    def restart(self) -> None:
        """Place the parts on the present ranks, and expect another state; all ranks call this."""
        self.placement = Placement.at_start(self._comm)
        self.updates = -1 if self._comm.is_joining else 0
        """How many the state has had; see ``Holding``."""

    def count_update(self) -> None:
        """Note that all ranks update the state, each what it has."""
        self.updates += self.updates >= 0

    @property
    def ranks(self) -> int:
        """The number of ranks among which the state is divided."""
        return len(self.placement.members)

    @property
    def parts(self) -> list[int]:
        """The parts that this rank has, its own one first."""
        return self.placement.parts_on(self._comm.member.number)

    def senders(self) -> Sequence[Sequence[int]]:
        """Return for each present rank whose rows it sends after an update."""
        members, size = self._comm.members, self._comm.size
        if self._senders[0] != (key := (self.placement, members, size)):
            # Each of two ranks updates all rows, and a new rank has no peers during its warm-up.
            is_local = self._group.is_new or self.ranks == 1 or len(self.placement.replicas) == 2
            self._senders = key, [()] * size if is_local else self.placement.senders(members)
        return self._senders[1]

    def follow_ranks(self, leaving: Collection[int] = ()) -> None:
        """Divide the state anew if others are there than before; all ranks call this.

        Args:
            leaving: ranks that are about to leave, and need none.

        Raises:
            HpcDlError: on all ranks: a part is lost with its copy.
        """
        comm = self._comm
        if not leaving and comm.agreed_members == self.placement.members:
            return
        members, before = {*comm.agreed_members} - {*leaving}, {*self.placement.members}
        if comm.is_joining or members == before:
            return
        # Ranks that have run out of batches cannot help, and those that have copies go on.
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
    """Say on one rank that an elastic job does not divide gradients, if it was to."""
    if shard == "gradients" and group.comm.rank == 0:
        log.warning(
            "shard='gradients' saves no more memory than 'optimizer' in an elastic job: each rank "
            "keeps its gradients until all have those of the step, to reduce them again if a rank "
            "is lost"
        )


def _segments(division: Division, parts: Collection[int]) -> list[RowRange]:
    return [
        RowRange(number, part.first, part.stop)
        for number, rows in enumerate(division)
        for part in rows
        if part.rank in parts
    ]
