"""Ranks must choose the same path, whenever they learn of a loss or reach the store."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import numpy as np
import pytest
import torch.distributed as dist
from click.testing import CliRunner
from thread_members import MemberKilled, run_elastic_members
from waiting import wait_until

from hpc_dl.comm import small_collectives
from hpc_dl.comm.torch import communicator as torch_distributed
from hpc_dl.comm.torch.communicator import JobRanks
from hpc_dl.comm.torch.store import JobIdentity, listen
from hpc_dl.errors import LaunchError
from hpc_dl.launch import members
from scale.harness import ranks_on_nodes

pytestmark = pytest.mark.system

ROW = np.array([3, 5], np.int64)


@pytest.mark.parametrize(
    ("collective", "expected"),
    [
        (small_collectives.differs_across_ranks, [False, False]),
        (small_collectives.sum_over_ranks, [6, 10]),
        (small_collectives.max_over_ranks, [3, 5]),
    ],
)
def test_ranks_use_one_collective_when_a_loss_crosses_the_threshold(
    monkeypatch, collective, expected
):
    monkeypatch.setattr(small_collectives, "FEW_RANKS", 2)

    def work(comm, member):
        if member.number == 2:
            member.disconnect()
            raise MemberKilled
        if member.number == 1:  # Only this rank has regrouped when it enters the call.
            member.wait(lambda: bool(member.view.lost))
            comm.follow_losses()
        return collective(comm, ROW).tolist()

    assert run_elastic_members(3, work) == [expected, expected, None]


@pytest.mark.skipif(not hasattr(dist.Store, "clone"), reason="this torch cannot clone a store")
def test_gloo_groups_of_two_communicators_connect_in_any_order():
    server = listen("127.0.0.1", 0, 2)

    def start(rank):
        store = dist.TCPStore("127.0.0.1", server.port, 2, False, timedelta(seconds=20), False)
        return JobRanks(JobIdentity(dist.PrefixStore("job", store), rank, 2))

    with ThreadPoolExecutor(4) as pool:
        ranks = list(pool.map(start, range(2)))
        connecting = []
        try:
            for rank, label in ((0, "a"), (1, "b"), (0, "b"), (1, "a")):
                connecting.append(pool.submit(ranks[rank].connect, range(2), label, "gloo"))
                time.sleep(0.2)  # until it waits in the store
            assert wait_until(lambda: all(future.done() for future in connecting), 15)
            assert [future.result().size() for future in connecting] == [2] * 4
        finally:
            for each in ranks:
                each.close()


def test_rank_0_keeps_the_store_until_all_ranks_have_started():
    store, rank_0_is_done = dist.HashStore(), threading.Event()

    def start(rank):
        claim(f"node{rank}")
        ranks = JobRanks(JobIdentity(store, rank, 2))
        was_left_behind = rank == 1 and rank_0_is_done.wait(0.5)
        world = torch_distributed._connect(ranks)
        rank_0_is_done.set()
        world.close()
        return was_left_behind

    with ranks_on_nodes() as claim, ThreadPoolExecutor(2) as pool:
        assert not any(pool.map(start, range(2)))


def test_hosts_that_are_yet_to_be_discovered_do_not_count_as_one_node_per_rank(monkeypatch):
    def stop(*arguments):
        raise LaunchError("the size was accepted")

    messages = []
    monkeypatch.setattr(members.os, "environ", dict(members.os.environ))
    monkeypatch.setattr(members, "HostDiscovery", lambda *arguments: None)
    monkeypatch.setattr(members, "raise_file_limit", stop)
    monkeypatch.setattr(members, "report", messages.append)
    options = ["--workers=2048", "--servers=0", "--elastic=8:2048", "--discover=hosts.sh"]
    CliRunner().invoke(members.main, [*options, "train.py"])
    assert messages == ["the size was accepted"]
