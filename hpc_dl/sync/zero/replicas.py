"""Keep a state that the ranks of an elastic job have divided, while these change."""

import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.sync.zero.placement import Placement
from hpc_dl.sync.zero.resharding import Division, Holding, RowRange, exchange_rows
from hpc_dl.world.calls import CallSignature
from hpc_dl.world.group import Group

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
        assert isinstance(group.comm, ElasticCommunicator)
        self._group, self._comm, self._label, self._state = group, group.comm, label, state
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
        # Of two ranks each updates all rows; and to one that prepares itself, others are copies.
        if self._comm.is_joining or self.ranks == 1 or len(self.placement.replicas) == 2:
            return [[]] * self._comm.size
        return self.placement.senders(self._comm.members)

    def follow_ranks(self, leaving: Collection[int] = ()) -> None:
        """Divide the state anew if others are there than before; all ranks call this.

        Args:
            leaving: ranks that are about to leave, and need none.

        Raises:
            HpcDlError: on all ranks: a part is lost with its copy.
        """
        comm, before = self._comm, {*self.placement.members}
        members = {*comm.agreed_members} - {*leaving}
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
