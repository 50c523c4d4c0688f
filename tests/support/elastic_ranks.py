"""Run ranks of an elastic job as threads of this process, with frameworks imported once."""

import faulthandler
import math
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

from thread_members import MemberKilled, MemberOnNode

from hpc_dl.comm import Choice
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.protocol import MembershipView
from hpc_dl.comm.tcp.communicator import TcpCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.comm.tcp.roster import Roster
from hpc_dl.world import state

#: Seconds for a rank, far above what it takes on a busy machine.
TIMEOUT = 200

Work = Callable[[ElasticCommunicator, Member], Any]


class Job:
    """Ranks of which some may be killed, as by ``kill``, while others join."""

    def __init__(self, ranks: int, work: Work, framework: str):
        self.roster, self.ranks, self._work, self._framework = Roster(ranks), ranks, work, framework
        self.results: dict[int, Any] = {}
        """What each has returned, by its number as a member; nothing of one that was killed."""
        self.errors: list[BaseException] = []
        self._threads: list[threading.Thread] = []

    def run(self) -> dict[int, Any]:
        """Run all to their end; return their results, or raise the first error."""
        for number in range(self.ranks):
            self.start(number)
        for thread in self._threads:  # It grows meanwhile.
            thread.join(TIMEOUT)
            if thread.is_alive() and not self.errors:
                faulthandler.dump_traceback()
                raise AssertionError("a rank hangs; see the stacks of all threads")
        self.roster.close()
        if self.errors:
            raise self.errors[0]
        return self.results

    def start(self, number: int | None = None) -> None:
        """Start a rank; by default one that joins the others."""
        number = self.roster.reserve_number() if number is None else number
        self._threads.append(threading.Thread(target=self._run_rank, args=(number,), daemon=True))
        self._threads[-1].start()

    def make_member(self, number: int) -> Member:
        """Let a rank enter the job."""
        return Member(self.roster.address, self.roster.secret, number, lambda reason: None)

    def connect(self, member: Member, *group: Any) -> TcpCommunicator:
        """Connect a rank with a group of others."""
        return TcpCommunicator(member, *group)

    def _run_rank(self, number: int) -> None:
        member = self.make_member(number)
        comm = ElasticCommunicator(member, partial(self.connect, member))
        state._thread_worlds.world = state.World(comm, Choice("tcp", "a test"), self._framework)
        try:
            self.results[number] = self._work(comm, member)
            comm.close()
        except MemberKilled:
            return
        except BaseException as error:
            self.errors.append(error)
            member.fail(str(error))
            member.disconnect()
            return
        member.leave()


def kill(member: Member) -> NoReturn:
    """End the thread of a rank as if its process were killed."""
    member.disconnect()
    raise MemberKilled


class KillingJob(Job):
    """Can kill a rank at a given point.

    Its points are the messages that it sends, and its arrivals at barriers in shared memory.
    """

    def __init__(
        self,
        ranks: int,
        work: Work,
        victim: int,
        last: float = math.inf,
        ranks_per_node: int = 0,
    ):
        super().__init__(ranks, work, "torch")
        self.victim, self.last, self.reached = victim, last, 0
        self._ranks_per_node = ranks_per_node

    def make_member(self, number: int) -> Member:
        member = MemberOnNode(self.roster.address, self.roster.secret, number, lambda reason: None)
        member.ranks_per_node = self._ranks_per_node
        return member

    def connect(self, member: Member, *group: Any) -> TcpCommunicator:
        return _Communicator(self, member, *group)


class _Communicator(TcpCommunicator):
    def __init__(self, job: KillingJob, member: Member, members: Any, label: str):
        self._job = job
        super().__init__(member, members, label)

    def _assign_ranks(self, members: Any) -> None:
        super()._assign_ranks(members)
        self._count_calls(self._calls, "send")

    def _connect_nodes(self) -> None:
        super()._connect_nodes()
        if self._node is not None:
            self._count_calls(self._node.barrier, "wait")

    def _count_calls(self, thing: Any, name: str) -> None:
        call, job = getattr(thing, name), self._job

        def counted(*arguments: Any) -> Any:
            if self._member.number == job.victim:
                job.reached += 1
                if job.reached >= job.last:
                    kill(self._member)
            return call(*arguments)

        setattr(thing, name, counted)


def run_ranks(ranks: int, work: Work, joins: threading.Event) -> dict[int, Any]:
    """Run some ranks with TensorFlow, and one more when ``joins`` is set; return their results."""
    job = Job(ranks, work, "tensorflow")

    def start_another() -> None:
        if joins.wait(TIMEOUT) and not job.errors:
            job.start()

    threading.Thread(target=start_another, daemon=True).start()
    return job.run()


class _EndedMember(MemberOnNode):
    view = property(lambda _: MembershipView(1 << 30, ()), lambda *_: None)


def end_view(member: Member) -> None:
    """Let a killed member see a job that has ended, also if it was about to set another view."""
    member.__class__ = _EndedMember
