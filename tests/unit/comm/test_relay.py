"""Membership updates that travel through one member per node, which may die or stop."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import numpy as np
import pytest
from thread_members import MemberOnNode
from waiting import wait_until

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.tcp import roster as roster_module
from hpc_dl.comm.tcp import updates
from hpc_dl.comm.tcp.communicator import MemberMessages, TcpCommunicator
from hpc_dl.comm.tcp.peer_connections import PeerConnections
from hpc_dl.comm.tcp.relay import Relay
from hpc_dl.comm.tcp.roster import Peer, Roster
from hpc_dl.core import connection
from hpc_dl.strategies.messages import MessageChannel
from hpc_dl.strategies.server import protocol
from hpc_dl.strategies.server.client import SnapshotSender
from hpc_dl.strategies.server.placement import ProcessServers

pytestmark = pytest.mark.system


SIZE, PER_NODE, TIMEOUT = 6, 3, 30


class Job:
    """Two nodes of three members, whose relays are members 0 and 3."""

    def __init__(self, pool):
        self.pool, self.roster, self.members = pool, Roster(SIZE, most_workers=SIZE + 1), {}

    def each(self, call, items):
        return list(self.pool.map(call, items, timeout=TIMEOUT))

    def connect(self, number):
        roster, node = self.roster, str(min(1, number // PER_NODE))
        member = MemberOnNode(roster.address, roster.secret, number, lambda reason: None, node)
        member.ranks_per_node = 1  # no shared memory
        self.members[number] = member
        return member

    def start_rank(self, number):
        member = self.connect(number)
        return ElasticCommunicator(member, partial(TcpCommunicator, member))


@pytest.fixture
def job(monkeypatch):
    monkeypatch.setattr(updates, "DIRECT_MEMBERS", 0)
    monkeypatch.setattr(roster_module, "_RELAY_TIMEOUT", 0.0)
    job = Job(ThreadPoolExecutor(SIZE + 1))
    yield job
    for member in job.members.values():
        member.disconnect()
    job.roster.close()
    job.pool.shutdown(wait=False)


@pytest.fixture
def _no_fallback(monkeypatch):
    """Suppress heartbeats, which would hide a failure of the fast path."""
    monkeypatch.setattr("hpc_dl.comm.tcp.member.HEARTBEAT_SECONDS", 2.0 * TIMEOUT)
    monkeypatch.setattr(roster_module, "MIN_TIMEOUT", 120.0)


def meet(member):
    return member.rendezvous(10 * member.number)


def drop_messages(member):
    member._relay._send = member._relay._collect = lambda *message: None


@pytest.mark.usefixtures("_no_fallback")
@pytest.mark.parametrize("lost", [(0,), (1,), (0, 1), (0, 3), (3, 4, 5)], ids=str)
def test_the_others_meet_when_members_die_during_a_rendezvous(job, lost):
    members = job.each(job.connect, range(SIZE))
    assert job.each(meet, members) == [{n: 10 * n for n in range(SIZE)}] * SIZE
    others = [member for member in members if member.number not in lost]
    waiting = [job.pool.submit(meet, member) for member in others]
    assert wait_until(lambda: all(member._arrival for member in others), TIMEOUT)
    for number in lost:
        members[number].disconnect()
    expected = {member.number: 10 * member.number for member in others}
    assert [future.result(TIMEOUT) for future in waiting] == [expected] * len(others)
    assert {member.view for member in others} == {job.roster.view}
    job.each(MemberOnNode.leave, others)
    assert job.roster.lost.keys() == set(lost)


@pytest.mark.usefixtures("_no_fallback")
def test_an_update_that_dies_with_its_relay_is_resent(job):
    members = job.each(job.connect, range(SIZE))
    drop_messages(members[0])
    members[5].publish("label", "text")
    assert members[0].wait(lambda: members[0].published, TIMEOUT)
    assert not members[2].published
    members[0].disconnect()
    for member in members[1:]:
        assert member.wait(lambda m=member: m.view.lost == (0,), TIMEOUT)
        assert member.published == {"label": "text"}


def test_a_job_works_if_no_relay_ever_delivers(job, monkeypatch):
    monkeypatch.setattr(Relay, "_send", lambda *message: None)
    members = job.each(job.connect, range(SIZE))
    assert len({member.first_view for member in members}) == 1
    members.pop(4).disconnect()
    assert job.each(meet, members) == [{n: 10 * n for n in (0, 1, 2, 3, 5)}] * 5


def test_a_stopped_relay_is_bypassed_and_then_evicted(job):
    members = job.each(job.connect, range(SIZE))
    stopped, *others = members
    with stopped._sending, stopped._updating:  # It neither reads nor sends, but stays connected.
        members[5].publish("label", "text")
        assert all(member.wait(lambda m=member: m.published, TIMEOUT) for member in others)
        assert not job.roster.lost
        waiting = [job.pool.submit(meet, member) for member in others]
        assert wait_until(lambda: len(job.roster._meeting) == len(others), TIMEOUT)
        job.roster.process_ended(0, "it was killed")
        assert all(future.result(TIMEOUT).keys() == {1, 2, 3, 4, 5} for future in waiting)


def test_a_new_rank_is_answered_by_a_worker_that_does_not_know_it_yet(job):
    comms = job.each(job.start_rank, range(SIZE))
    job.each(lambda comm: comm.broadcast(np.array([7])), comms)
    first, asked = comms[0], threading.Event()
    wait_for = first._history._wait_for
    first._history._wait_for = lambda number: (asked.set(), wait_for(number))[1]
    with first.member._updating:
        new = job.start_rank(job.roster.reserve_number())
        value = job.pool.submit(new.broadcast, np.array([0]))
        assert asked.wait(TIMEOUT)
        assert not wait_until(value.done, 0.1)
    assert value.result(TIMEOUT).tolist() == [7]

    admission = job.pool.submit(new.wait_for_admission)
    assert first.member.wait(lambda: first.view().waiting, TIMEOUT)
    job.each(ElasticCommunicator.change_members, comms)
    admission.result(TIMEOUT)
    comms.append(new)
    assert job.each(lambda comm: comm.allreduce(np.ones(1))[0], comms) == [SIZE + 1] * (SIZE + 1)
    job.each(ElasticCommunicator.close, comms)


def test_a_new_server_gets_a_snapshot_from_a_worker_that_does_not_know_it_yet(job):
    worker = job.each(job.connect, range(SIZE))[0]
    group = ProcessServers(MemberMessages(worker, "label"), lambda: worker.view, 0)
    sender = SnapshotSender(group, lambda shard: protocol.ShardSnapshot(0, 0, np.zeros(1)))
    with closing(sender):
        with worker._updating:
            server = job.connect(job.roster.reserve_number())
            job.roster.retire(SIZE - 1)  # any change of the view
            assert server.wait(lambda: server.view.retiring, TIMEOUT)
            messages, received = MemberMessages(server, "label"), threading.Event()
            poll = sender._requests.poll
            sender._requests.poll = lambda: (found := poll()) and (received.set() or found)
            MessageChannel(messages, protocol.TO_SNAPSHOT_SENDERS).send(
                0, protocol.MessageKind.NEED_SNAPSHOT, extra=(0, server.view.number, 0)
            )
            assert received.wait(TIMEOUT)
            replies = MessageChannel(messages, protocol.TO_SERVERS)
            assert not wait_until(replies.poll, 0.1)
        assert wait_until(replies.poll, TIMEOUT)


@pytest.mark.parametrize("step", ["authenticate", "_sign"])
def test_a_sender_that_stalls_in_a_handshake_connects_again(monkeypatch, step):
    """A relay connects in the background, while an import may hold the GIL for a long time."""
    monkeypatch.setattr(connection, "HANDSHAKE_TIMEOUT", 0.2)
    original, stalls = getattr(connection, step), [0.4]

    def stalling(*args, **kwargs):
        if stalls and threading.current_thread() is threading.main_thread():
            time.sleep(stalls.pop())
        return original(*args, **kwargs)

    monkeypatch.setattr(connection, step, stalling)
    unreachable = []
    sender, receiver = (PeerConnections("127.0.0.1", "secret", unreachable.append) for _ in "ab")
    with closing(sender), closing(receiver):
        sender.update({1: Peer("127.0.0.1", receiver.port, "node")})
        sender.send(1, "label", 0, 0, np.ones(1))
        assert not unreachable
        assert wait_until(lambda: receiver.mailbox("label").probe(0, 0), TIMEOUT)
