"""Which ranks of an elastic job have which part of an optimizer's state, and which have copies."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.errors import HpcDlError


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
        for part, owner in enumerate(self.members):
            holders = [owner, *(self.members[at] for at in self.replicas[part : part + 1])]
            holder = next((member for member in holders if member in present), None)
            if holder is None:
                raise lost_state(holders)
            found[present.index(holder)].append(part)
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
    ranks = len(nodes)
    copies = [0] * ranks
    found = []
    for rank, node in enumerate(nodes if ranks > 1 else ()):
        others = [(rank + shift) % ranks for shift in range(1, ranks)]
        elsewhere = [other for other in others if nodes[other] != node]
        chosen = min(elsewhere or others, key=copies.__getitem__)
        copies[chosen] += 1
        found.append(chosen)
    return tuple(found)
