"""A communicator that goes on without lost ranks, and takes in new ones."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from thread_members import MemberKilled, run_elastic_members
from waiting import wait_until

from hpc_dl.comm import Op
from hpc_dl.comm.elastic import communicator as elastic
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.tcp.communicator import TcpCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.comm.tcp.roster import Roster
from hpc_dl.errors import HpcDlError
from hpc_dl.world.collectives import alltoall_start, broadcast_object, broadcast_start
from hpc_dl.world.group import Group
from hpc_dl.world.membership import leaving_members

pytestmark = pytest.mark.system

STEPS = 60
LOST_AT = 10


@pytest.mark.parametrize("joins_from", [20, STEPS])
def test_one_rank_is_lost_and_another_joins(joins_from: int) -> None:
    """Steps that add up the ranks: none is skipped or made twice, and all see the same."""
    roster, joins = Roster(3, most_workers=3), threading.Event()
    seen: dict[int, dict[int, int]] = {}
    deadline = time.monotonic() + 60

    def work(number: int) -> None:
        member = Member(roster.address, roster.secret, number, on_evicted=lambda reason: None)
        comm = ElasticCommunicator(member, partial(TcpCommunicator, member))
        step, sizes = 0, seen.setdefault(number, {})
        chosen = comm.broadcast(np.array([7 if comm.rank == 0 else 0]))
        assert chosen.tolist() == [7]  # also on the rank that joins
        if comm.is_new:
            assert comm.allreduce(np.full(3, 2.0), Op.AVERAGE).tolist() == [2, 2, 2]
            comm.wait_for_admission()
            step = int(comm.broadcast(np.array([step]))[0])
        # However late the new rank is admitted, the last step is one that it takes part in.
        while step < STEPS or (sizes.get(step - 1) != 3 and time.monotonic() < deadline):
            assert (comm.allreduce(np.ones(20_000), Op.AVERAGE) == 1).all()
            sizes[step] = int(comm.allreduce(np.ones(1))[0])
            step += 1
            if number == 1 and step == LOST_AT:
                member.disconnect()
                return
            if step == joins_from:
                joins.set()
            if comm.is_change_due:
                comm.change_members()
                step = int(comm.broadcast(np.array([step]))[0])
        comm.close()
        member.leave()

    threads = [threading.Thread(target=work, args=(number,)) for number in range(3)]
    for thread in threads:
        thread.start()
    assert joins.wait(60)
    threads.append(threading.Thread(target=work, args=(roster.reserve_number(),)))
    threads[-1].start()
    for thread in threads:
        thread.join(60)
    roster.close()
    assert seen[0] == seen[2]
    assert [seen[0][step] for step in (0, LOST_AT - 1, LOST_AT, joins_from)] == [3, 3, 2, 2]
    assert list(seen[0]) == list(range(len(seen[0])))
    assert seen[3].items() <= seen[0].items()
    assert set(seen[3].values()) == {3}


def test_what_was_broadcast_at_the_start_outlives_those_ranks() -> None:
    """A rank that joins gets it from one that has joined itself."""
    roster = Roster(1, most_workers=2)

    def start(number: int, *values: int) -> tuple[ElasticCommunicator, list[int]]:
        member = Member(roster.address, roster.secret, number, on_evicted=lambda reason: None)
        comm = ElasticCommunicator(member, partial(TcpCommunicator, member))
        return comm, [int(comm.broadcast(np.array([value]))[0]) for value in values]

    first, _ = start(0, 7, 8)
    second, received = start(roster.reserve_number(), 0, 0)
    assert received == [7, 8]
    joins = threading.Thread(target=second.wait_for_admission)
    joins.start()
    assert wait_until(lambda: bool(first.view().waiting), 10)
    first.change_members()
    joins.join(10)
    first.member.disconnect()
    assert wait_until(lambda: second.view().workers == (1,), 10)
    _, received = start(roster.reserve_number(), 0, 0)
    assert received == [7, 8]
    roster.close()


def lose_first(comm: ElasticCommunicator, member: Member, last: threading.Barrier) -> Any:
    """Return a process set of all ranks, and end the first once all have called this."""
    ranks = Mock(process_set_id=0, group=Mock(return_value=Group(comm)))
    comm.barrier()
    last.wait(10)
    if member.number == 0:
        member.disconnect()
        raise MemberKilled
    return ranks


def test_a_broadcast_still_means_the_same_rank_after_a_loss() -> None:
    """The others have new numbers then."""
    last = threading.Barrier(3)

    def work(comm: ElasticCommunicator, member: Member) -> int:
        ranks = lose_first(comm, member, last)
        array = np.array([member.number])
        broadcast_start(array, 1, None, ranks).wait()
        assert broadcast_object(member.number, 1, process_set=ranks) == 2  # numbered anew
        return int(array[0])

    assert run_elastic_members(3, work) == [None, 1, 1]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda ranks: broadcast_object(None, 0, process_set=ranks), "0 was lost before all had"),
        (lambda ranks: alltoall_start(np.ones(2), None, None, ranks).wait(), "meant for 2 ranks"),
    ],
)
def test_calls_that_cannot_be_made_again_without_a_lost_rank(
    call: Callable[[Any], object], message: str
) -> None:
    last = threading.Barrier(2)

    def work(comm: ElasticCommunicator, member: Member) -> None:
        ranks = lose_first(comm, member, last)
        with pytest.raises(HpcDlError, match=message):
            call(ranks)

    run_elastic_members(2, work)


def test_some_ranks_stay_if_those_that_were_to_are_lost() -> None:
    def work(comm: ElasticCommunicator, member: Member) -> None:
        for retiring, leaving in (((1,), {1}), ((0, 1), set())):
            comm.view = Mock(return_value=member.view._replace(retiring=retiring))  # type: ignore[method-assign]
            assert leaving_members(comm) == leaving

    run_elastic_members(2, work)


def test_a_rank_that_has_finished_tells_of_the_last_vote() -> None:
    """Another one is lost in that vote, and the third has not seen its end."""

    def work(comm: ElasticCommunicator, member: Member) -> float:
        exchange = comm._exchange_votes

        def exchange_and_fail(row: Array) -> Array:
            exchange(row)
            raise PeerFailedError("a rank was lost")

        if member.number == 2:
            comm._exchange_votes = exchange_and_fail  # type: ignore[method-assign]
        result = comm.allreduce(np.ones(1))
        if member.number == 0:
            member.disconnect()
            raise MemberKilled
        return float(result[0])

    assert run_elastic_members(3, work) == [None, 3, 3]


def test_a_process_group_of_the_script_ends_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    """As its next collective would wait for the lost rank for ever."""
    monkeypatch.setattr(elastic, "process_group_size", lambda: 2)
    roster, begin = Roster(2), threading.Barrier(2)

    def work(number: int) -> ElasticCommunicator:
        member = Member(roster.address, roster.secret, number, on_evicted=lambda reason: None)
        comm = ElasticCommunicator(member, partial(TcpCommunicator, member))
        begin.wait(10)
        if number == 1:
            member.disconnect()
        return comm

    with ThreadPoolExecutor(2) as threads:
        comms = list(threads.map(work, range(2)))
    assert wait_until(lambda: "torch.distributed cannot continue" in roster.end_reason, 10)
    assert len(comms) == 2
    roster.close()
