"""Membership and host collectives of elastic jobs, simulated and on hundreds of real members."""

import math
import random
import resource
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from thread_members import MemberOnNode, run_members
from waiting import wait_until

from hpc_dl.comm import Op
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.elastic.new_rank import WarmupCommunicator
from hpc_dl.comm.protocol import MembershipView
from hpc_dl.comm.tcp import communicator
from hpc_dl.comm.tcp.communicator import TcpCommunicator
from hpc_dl.comm.tcp.peer_connections import PeerConnections
from hpc_dl.comm.tcp.roster import MIN_TIMEOUT, Roster, heartbeat_interval
from hpc_dl.comm.tcp.updates import DIRECT_MEMBERS, decode_runs, diff_views, encode_runs, patch_view
from hpc_dl.core import size_limits
from hpc_dl.core.connection import LENGTH, Channel
from hpc_dl.errors import MismatchError, UnsupportedError
from hpc_dl.strategies.server.worker import start_service
from hpc_dl.testing.conformance import CommunicatorConformance
from scale.harness import PER_NODE, SIZES, MirrorCommunicator, measured
from scale.phases_elastic import simulated_job

pytestmark = pytest.mark.system


@pytest.mark.parametrize("size", SIZES)
def test_a_membership_change_costs_the_roster_two_messages_per_node(size):
    per_message = PER_NODE if size > DIRECT_MEMBERS else 1
    with simulated_job(size) as job:
        job.join()
        assert job.messages == size + size // per_message  # each member's number, and the state
        assert job.bytes < 64 * size * size // per_message

        job.reset()
        with measured(lines=True) as usage:
            job.lose_node()
        recipients = (size - PER_NODE) // per_message
        assert job.messages == 2 * recipients  # one change, and the rendezvous
        assert job.received == recipients
        assert job.bytes < 600 * recipients
        assert usage.lines < 100 * size

        workers = job.roster.view.workers
        job.reset()
        with measured(lines=True) as usage:
            job.receive(workers, "bye", None)
            job.roster._send_update()
        assert job.messages == recipients
        assert usage.lines < 40 * size
        assert job.roster.view.workers == ()


def test_only_overdue_updates_are_resent_and_acknowledged_ones_are_dropped():
    with simulated_job(512) as job:
        job.join()
        updates = job.roster._updates
        for overdue_at, resent in ((math.inf, 0), (0.0, 1), (0.0, 0)):
            updates[1] = updates[1]._replace(overdue_at=overdue_at)
            job.reset()
            job.receive([1], "beat", [0, 0, None])
            assert job.messages == 1 + resent
        for numbers, kept in ((range(511), [1]), ([511], [])):
            job.receive(numbers, "beat", [0, 1, None])
            job.roster._forget_delivered()
            assert list(job.roster._updates) == kept


@pytest.mark.parametrize("size", SIZES)
def test_heartbeats_are_bounded(size):
    with simulated_job(size) as job:
        job.join()
        job.receive([0], "beat", [0, 1, None])
        interval = job.last_message()["beat"]
    assert interval == heartbeat_interval(size)
    assert size / interval <= 4096
    assert interval < MIN_TIMEOUT / 4


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("dtype", [np.float32, np.int32])
def test_a_new_rank_warms_up_in_constant_time(size, dtype):
    comm, x = WarmupCommunicator(size - 1, size), np.array([0, 1, -1], dtype)
    for op, function in ((Op.SUM, np.sum), (Op.MAX, np.max), (Op.PRODUCT, np.prod)):
        with measured(lines=True) as usage:
            result = comm.allreduce(x.copy(), op)
        assert result.tolist() == function([x] * size, axis=0).tolist()
        assert usage.lines < 500


def test_updates_decode_to_what_was_encoded():
    rng, old = random.Random(0), MembershipView(0, ())
    for number in range(1, 300):
        fields = [rng.sample(range(8), rng.randrange(8)) for _ in range(6)]
        new = MembershipView(number, *(tuple(sorted(f) if number % 3 else f) for f in fields))
        assert patch_view(old, diff_views(old, new)) == new
        values = {member: rng.choice([1, 1, True, None, [1]]) for member in new.workers}
        assert repr(decode_runs(encode_runs(values))) == repr(values)
        old = new


def connection_threads():
    return {thread for thread in threading.enumerate() if "(_handle)" in thread.name}


@pytest.fixture
def _rare_thread_switches():
    """Keep hundreds of threads that wait for the GIL from waking up every 5 ms to ask for it."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1.0)
    yield
    sys.setswitchinterval(before)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("_rare_thread_switches")
def test_256_members_start_lose_a_node_admit_another_and_exit(monkeypatch):
    size, lost, timeout = 256, range(8, 16), 300
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    # All members share one interpreter, which heartbeats alone could saturate on a busy machine.
    monkeypatch.setattr("hpc_dl.comm.tcp.member.HEARTBEAT_SECONDS", 10.0)
    monkeypatch.setattr("hpc_dl.comm.tcp.roster.MIN_TIMEOUT", 120.0)
    monkeypatch.setattr("hpc_dl.comm.tcp.relay._FLUSH_TIMEOUT", 60.0)
    monkeypatch.setattr("hpc_dl.core.connection.HANDSHAKE_TIMEOUT", 120.0)
    # Coalesce the departures as in a real job, where members do not leave one after the other.
    monkeypatch.setattr("hpc_dl.comm.tcp.roster._UPDATE_PAUSE", 2e-3)
    roster, send, sent = Roster(size), PeerConnections.send, []
    send_update, relayed = Channel.send, []

    def counting(self, dest, label, source, tag, x):
        sent.append((self, dest, x.nbytes))
        send(self, dest, label, source, tag, x)

    def counting_updates(self, encoded):
        if encoded[LENGTH.size :].startswith(b'{"relay"'):
            relayed.append(self.number)
        send_update(self, encoded)

    def start(number):
        node = str(number // PER_NODE)
        member = MemberOnNode(roster.address, roster.secret, number, lambda reason: None, node)
        member.ranks_per_node = 1  # Threads that spin on barriers in shared memory would crawl.
        return ElasticCommunicator(member, partial(TcpCommunicator, member))

    def count_ranks(comm):
        return int(comm.allreduce(np.ones(1, np.int64))[0])

    def leave(comm):
        comm.close()
        comm.member.leave()

    monkeypatch.setattr(PeerConnections, "send", counting)
    monkeypatch.setattr(Channel, "send", counting_updates)
    with ThreadPoolExecutor(size) as pool:

        def each(call, items):
            return list(pool.map(call, items, timeout=timeout))

        before = connection_threads()
        try:
            comms = each(start, range(size))
            # Each node's first member receives the state and the first rendezvous.
            assert sorted(relayed) == sorted(2 * list(range(0, size, PER_NODE)))
            # Until the first collective, members connect only to and from their node's relay.
            links = 2 * (size - size // PER_NODE)
            assert wait_until(lambda: len(connection_threads() - before) <= links, timeout)

            assert each(count_ranks, comms) == [size] * size
            assert len(sent) == 2 * 2 * (size - 1)  # up and down the tree, for the sum and the vote
            assert max(nbytes for _, _, nbytes in sent) == 16

            for number in lost:
                comms[number].member.disconnect()
                comms[number].quiesce()
            comms = [comm for comm in comms if comm.member.number not in lost]
            assert each(count_ranks, comms) == [size - len(lost)] * len(comms)

            later = each(start, [roster.reserve_number() for _ in lost])
            admissions = [pool.submit(comm.wait_for_admission) for comm in later]
            for comm in comms:
                assert comm.member.wait(
                    lambda m=comm.member: len(m.view.waiting) == len(lost), timeout
                )
            each(ElasticCommunicator.change_members, comms)
            for admission in admissions:
                admission.result(timeout)
            comms += later
            assert each(count_ranks, comms) == [size] * size
            assert {comm.view() for comm in comms} == {roster.view}
            assert sorted(roster.view.lost) == list(lost)
            for comm in comms:
                assert comm.member.connections.peers.keys() == set(roster.view.workers)

            sent.clear()
            each(leave, comms)
            assert len(sent) == 2 * (size - 1)
            assert len(roster.finished) == size
        finally:
            roster.close()


@pytest.mark.slow
@pytest.mark.parametrize(("size", "per_node"), [(20, 2), (18, 3)])
def test_small_collectives_use_few_connections(size, per_node):
    """Ten nodes use the tree throughout; six exchange sums and rows directly."""

    def check(comm, member):
        rank, ranks = comm.rank, list(range(size))
        assert comm.allreduce(np.full(3, rank + 1.0)).tolist() == [size * (size + 1) / 2] * 3
        assert comm.allreduce(np.array([rank]), Op.MAX).tolist() == [size - 1]
        assert comm.broadcast(np.array([rank]), 7).tolist() == [7]
        assert comm.allgather_into_array(np.array([rank]))[:, 0].tolist() == ranks
        parts = comm.allgather(np.full((rank % 3, 2), rank, np.int16))
        assert [part.tolist() for part in parts] == [[[r, r]] * (r % 3) for r in ranks]
        parts = comm.alltoall([np.full(dest % 2, 100 * rank + dest) for dest in ranks])
        assert [part.tolist() for part in parts] == [[100 * r + rank] * (rank % 2) for r in ranks]
        peers = len(member.connections._outgoing)
        # Large arrays go directly, between the messages of the tree.
        assert (comm.allreduce(np.ones(20_000)) == size).all()
        assert (comm.broadcast(np.full(20_000, rank), 3) == 3).all()
        assert [part[0] for part in comm.alltoall([np.full(200, rank)] * size)] == ranks
        return peers

    assert max(run_members(size, check, ranks_per_node=per_node)) <= 13


def test_the_end_of_a_rank_reaches_those_that_are_not_its_neighbours():
    def work(comm, member):
        comm.barrier()
        if comm.rank != 19:
            with pytest.raises(MismatchError, match="ended"):
                comm.barrier()

    run_members(20, work, ranks_per_node=1)


@pytest.mark.slow
class TestTree(CommunicatorConformance):
    half_roundings = 2

    @pytest.fixture(params=[2, 1], ids=["2+1", "1+1+1"])
    def on_ranks(self, request, monkeypatch):
        for name in ("FEW_RANKS", "DIRECT_NODES", "MAX_TCP_NODES"):
            monkeypatch.setattr(communicator, name, 0)
        return lambda check: run_members(3, lambda c, _: check(c), ranks_per_node=request.param)


def test_tcp_refuses_too_many_nodes(monkeypatch):
    view = MembershipView(0, tuple(range(size_limits.MAX_TCP_NODES + 1)))
    member = SimpleNamespace(number=0, first_view=view, node=str)
    monkeypatch.setattr(communicator, "local_member", lambda: member)
    with pytest.raises(UnsupportedError, match=r"at most 256 nodes, .* has 257\. .* MPI or NCCL"):
        communicator.make_world()


def test_parameter_servers_refuse_too_many_workers():
    setting = SimpleNamespace(group=SimpleNamespace(comm=MirrorCommunicator(0, 8192)))
    with pytest.raises(UnsupportedError, match=r"at most 512 workers, .* 8192\. .* all-reduce"):
        start_service(setting, "parameter_server", None)


@pytest.mark.parametrize(
    "check",
    [
        partial(size_limits.check_tcp, 257),
        partial(size_limits.check_elastic, 8193, 1),
        partial(size_limits.check_servers, 513),
    ],
)
def test_a_variable_turns_the_size_limits_into_warnings(check, monkeypatch, caplog):
    with pytest.raises(UnsupportedError, match="set HPC_DL_IGNORE_SIZE_LIMITS=1"):
        check()
    monkeypatch.setenv("HPC_DL_IGNORE_SIZE_LIMITS", "1")
    check()
    (message,) = caplog.messages
    assert "at most" in message
