"""Buffers of which each rank has certain ranges, on threads that play the ranks of some nodes."""

import os
import threading
import time

import numpy as np
import pytest
from thread_members import MemberKilled, run_members

from hpc_dl.comm import Op
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.sharded_buffers import Buffer, HostShards
from hpc_dl.comm.tcp.communicator import TcpCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.comm.threads import ThreadsCommunicator, run_threads


def place_on_nodes(comm: ThreadsCommunicator, size: int) -> None:
    """Let each run of ``size`` ranks be a node."""
    comm.cross_rank, comm.local_rank = divmod(comm.rank, size)
    comm.cross_size = -(-comm.size // size)


@pytest.mark.parametrize(("ranks", "node_size"), [(1, 1), (3, 3), (4, 2), (3, 1), (3, 2)])
@pytest.mark.parametrize("dtype", [np.float32, np.float16])
def test_each_rank_gets_the_sum_of_its_part(ranks: int, node_size: int, dtype: type) -> None:
    generator = np.random.default_rng(ranks)
    bounds = [0, *sorted(generator.integers(0, 1000, ranks - 1).tolist()), 1000]
    given = generator.normal(size=(2, ranks, 1000)).astype(dtype)

    def run(comm: ThreadsCommunicator) -> list[np.ndarray]:
        place_on_nodes(comm, node_size)
        shards = HostShards(comm)
        memory = [shards.allocate(1000 * given.itemsize) for _ in range(2)]
        results = []
        for values, (own, views) in zip(given, memory, strict=True):
            buffer = Buffer(own.view(dtype), [view.view(dtype) for view in views])
            buffer.own[:] = values[comm.rank]
            out = np.empty(bounds[comm.rank + 1] - bounds[comm.rank], dtype)
            outs = np.array_split(out, 2)
            shards.reduce_scatter(buffer, bounds, outs, Op.SUM, 1 / comm.size)
            results.append(out)
        return results

    found = run_threads(ranks, run)
    for number in range(2):
        mean = given[number].astype(np.float64).mean(axis=0)
        got = np.concatenate([results[number] for results in found])
        np.testing.assert_allclose(got, mean, rtol=2e-3 if dtype is np.float16 else 1e-5, atol=1e-3)


@pytest.mark.parametrize(("ranks", "node_size"), [(1, 1), (3, 3), (4, 2), (3, 1), (3, 2)])
def test_all_ranks_get_the_ranges_of_the_others(ranks: int, node_size: int) -> None:
    owners = np.sort(np.random.default_rng(0).integers(0, ranks, 40))
    np.random.default_rng(1).shuffle(owners)
    ranges = [
        [(10 * at, 10 * at + 10) for at in np.flatnonzero(owners == rank)] for rank in range(ranks)
    ]

    def run(comm: ThreadsCommunicator) -> np.ndarray:
        place_on_nodes(comm, node_size)
        shards = HostShards(comm)
        buffer = shards.allocate(400)
        buffer.own[:] = comm.rank + 1
        shards.allgather(buffer, ranges)
        return buffer.own.copy()

    for values in run_threads(ranks, run):
        np.testing.assert_array_equal(values, np.repeat(owners + 1, 10))


def test_nobody_waits_for_a_rank_that_is_lost() -> None:
    complete = threading.Barrier(2)  # what a killed rank has sent last may be lost

    def work(comm: TcpCommunicator, member: Member) -> None:
        shards = HostShards(comm)
        buffer = shards.allocate(8)
        complete.wait(60)
        if member.number == 1:
            member.disconnect()
            raise MemberKilled
        with pytest.raises(PeerFailedError, match=r"rank 1 of 2 died"):
            shards.allgather(buffer, [[(0, 4)], [(4, 8)]])

    run_members(2, work)


def test_only_the_used_part_of_a_buffer_takes_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    reserve, reserved = os.posix_fallocate, []
    monkeypatch.setattr(os, "posix_fallocate", lambda *x: (reserved.append(x[2]), reserve(*x)))

    def run(comm: ThreadsCommunicator) -> int:
        buffer = HostShards(comm).allocate(1 << 20, (1 << 20, 10, 0)[comm.rank])
        buffer.views[1][9] = 7
        return int(buffer.views[1][9])

    assert run_threads(3, run) == [7] * 3
    assert sum(reserved) < 1.5 * (1 << 20)


def test_ranks_of_a_node_take_each_item_in_their_order() -> None:
    seen: list[list[int]] = [[] for _ in range(20)]

    def run(comm: ThreadsCommunicator) -> None:
        shards = HostShards(comm)
        assert shards.is_one_node
        buffer = shards.allocate(8)
        for first in (0, 10):  # with barriers in between
            for ranks in shards.in_rank_order(seen[first : first + 10]):
                time.sleep(0.001 * (comm.size - comm.rank))
                ranks.append(comm.rank)
            shards.allgather(buffer, [[]] * comm.size)

    run_threads(3, run)
    assert seen == [[0, 1, 2]] * 20


def test_nobody_waits_for_the_turn_of_a_rank_that_is_lost() -> None:
    complete = threading.Barrier(2)

    def work(comm: TcpCommunicator, member: Member) -> None:
        shards = HostShards(comm)
        complete.wait(60)
        if member.number == 0:
            member.disconnect()
            raise MemberKilled
        with pytest.raises(PeerFailedError, match=r"rank 0 of 2 died"):
            list(shards.in_rank_order([0]))

    run_members(2, work)
