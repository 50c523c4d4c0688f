"""Run the members of a job that survives the loss of ranks as threads of one process."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.tcp.communicator import TcpCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.comm.tcp.roster import Roster

T = TypeVar("T")


class MemberOnNode(Member):
    """A member on a machine of so many ranks; 0: all are on one, this machine."""

    ranks_per_node = 0

    def node(self, number: int) -> str:
        return str(number // self.ranks_per_node) if self.ranks_per_node else super().node(number)


class MemberKilled(BaseException):
    """Ends the thread of a member that is killed: raise it after ``member.disconnect()``."""


def run_elastic_members(
    workers: int, work: Callable[[ElasticCommunicator, Member], T]
) -> list[T | None]:
    """Run ``work`` on ranks of which some may be lost, while the others go on.

    Returns:
        What each returned; None for one that was lost.
    """

    def run(comm: TcpCommunicator, member: Member) -> T:
        elastic = ElasticCommunicator(member, partial(TcpCommunicator, member))
        result = work(elastic, member)
        elastic.close()
        return result

    return run_members(workers, run)


def run_members(
    workers: int,
    work: Callable[[TcpCommunicator, Member], T],
    servers: int = 0,
    serve: Callable[[Member], object] = lambda member: member.wait(lambda: not member.view.workers),
    ranks_per_node: int = 0,
) -> list[T | None]:
    """Run ``work`` on each worker and ``serve`` on each server, connected by real sockets.

    Args:
        ranks_per_node: treat each run of so many workers as those of a machine; 0: all.

    Returns:
        What each worker returned; None for one that was lost.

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
