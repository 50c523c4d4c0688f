"""What strategies with messages need in an elastic job, where ranks are lost while others wait."""

import numpy as np

from hpc_dl.comm import ANY, Op, Work
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.protocol import Array, Status
from hpc_dl.comm.tcp.communicator import MemberMessages
from hpc_dl.strategies.base import Setting
from hpc_dl.world import CallSignature, Group


def elastic_communicator(group: Group) -> ElasticCommunicator:
    """Return the communicator of a group of all ranks in an elastic job."""
    assert isinstance(group.comm, ElasticCommunicator)
    return group.comm


class WaitingMessages(MemberMessages):
    """Messages for which a rank waits outside of collectives, where a loss may end these."""

    def __init__(self, comm: ElasticCommunicator, label: str):
        super().__init__(comm.member, label, comm.watchdog)
        self._comm = comm

    def iprobe(self, source: int = ANY, tag: int = ANY) -> Status | None:
        """Describe a message that is there; if there is none, the caller may be waiting.

        Raises:
            PeerFailedError: a rank is lost, and ``hvd.elastic.run`` begins again.
        """
        found = super().iprobe(source, tag)
        if found is None:
            self._comm.follow_losses()
        return found


class ElasticMessages:
    """Messages between ranks, which keep the numbers that they have now; see ``Messages``.

    What is sent to a lost rank is dropped. All ranks make this alike.
    """

    def __init__(self, setting: Setting):
        self._comm = comm = elastic_communicator(setting.group)
        self._members = comm.agreed_members
        self._messages = WaitingMessages(comm, f"{setting.label}.{comm.admission}")
        self.watchdog = comm.watchdog
        self.rank, self.size = self._members.index(comm.member.number), len(self._members)

    @property
    def has_all(self) -> bool:
        """Whether none is lost; the same on all ranks after the same collectives."""
        return self._comm.agreed_members == self._members

    def is_lost(self, rank: int) -> bool:
        """Tell whether a rank sends nothing more; what it has sent may still come."""
        return self._members[rank] not in self._comm.view().workers

    def send(self, x: Array, dest: int, tag: int = 0) -> None:
        self._messages.send(x, self._members[dest], tag)

    def isend(self, x: Array, dest: int, tag: int = 0) -> Work:
        return self._messages.isend(x, self._members[dest], tag)

    def recv(self, x: Array, source: int = ANY, tag: int = ANY) -> Status:
        return self._by_rank(self._messages.recv(x, self._number(source), tag))

    def irecv(self, x: Array, source: int = ANY, tag: int = ANY) -> Work:
        return self._messages.irecv(x, self._number(source), tag)

    def iprobe(self, source: int = ANY, tag: int = ANY) -> Status | None:
        found = self._messages.iprobe(self._number(source), tag)
        return None if found is None else self._by_rank(found)

    def _number(self, rank: int) -> int:
        return ANY if rank == ANY else self._members[rank]

    def _by_rank(self, status: Status) -> Status:
        return status._replace(source=self._members.index(status.source))


def mean_of_ranks(group: Group, label: str, values: Array, weight: float) -> Array | None:
    """Return the sum of an array over the present ranks, divided by that of their weights.

    All ranks call this. None: no rank has a weight.
    """
    comm = group.comm
    total = np.append(values, values.dtype.type(weight))
    group.run(CallSignature("average", label), lambda: comm.allreduce(total, Op.SUM), [total])
    return total[:-1] / total[-1] if total[-1] else None
