"""Run the members of a fault-tolerant job as threads of one process."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.tcp.communicator import TcpCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.comm.tcp.roster import Roster


class MemberOnNode(Member):
    """A member on a simulated node of ``ranks_per_node`` ranks; 0 puts all on this machine."""

    ranks_per_node = 0

    def node(self, number: int) -> str:
        return str(number // self.ranks_per_node) if self.ranks_per_node else super().node(number)


class MemberKilled(BaseException):
    """Simulates the death of a member. Raise it after ``member.disconnect()``."""


def run_elastic_members[T](
    workers: int, work: Callable[[ElasticCommunicator, Member], T]
) -> list[T | None]:
    """Run ``work`` on the ranks of an elastic job, which continues if some are lost.

    Returns:
        Each rank's result, or None for a lost rank.
    """

    def run(comm: TcpCommunicator, member: Member) -> T:
        elastic = ElasticCommunicator(member, partial(TcpCommunicator, member))
        result = work(elastic, member)
        elastic.close()
        return result

    return run_members(workers, run)


def run_members[T](
    workers: int,
    work: Callable[[TcpCommunicator, Member], T],
    servers: int = 0,
    serve: Callable[[Member], object] = lambda member: member.wait(lambda: not member.view.workers),
    ranks_per_node: int = 0,
) -> list[T | None]:
    """Run ``work`` on each worker and ``serve`` on each server, connected by real sockets.

    Args:
        ranks_per_node: Number of consecutive workers per simulated node; 0 for a single node.

    Returns:
        Each worker's result, or None for a lost worker.

    Raises:
        The first error of a member, if there is one.
    """
    roster = Roster(workers, servers)
    results: list[Any] = [None] * workers
    errors: list[BaseException] = []

    def run_member(number: int) -> None:
        member = MemberOnNode(roster.address, roster.secret, number, lambda reason: None)
        member.ranks_per_node = ranks_per_node
        try:
            if number < workers:
                comm = TcpCommunicator(member, member.first_view.workers)
                results[number] = work(comm, member)
                comm.close()
            else:
                serve(member)
        except MemberKilled:
            return
        except BaseException as error:
            errors.append(error)
            member.disconnect()
            return
        member.leave()

    threads = [threading.Thread(target=run_member, args=(n,)) for n in range(workers + servers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    roster.close()
    if errors:
        raise errors[0]
    return results
