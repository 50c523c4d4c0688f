"""A failure reaches every rank along the tree, without the store."""

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from waiting import wait_until

from hpc_dl.comm import abort
from hpc_dl.comm.tcp.peer_connections import PeerConnections
from hpc_dl.comm.tcp.roster import Peer
from hpc_dl.comm.torch import failures
from hpc_dl.comm.torch.communicator import JobRanks
from hpc_dl.comm.torch.failures import FailureNotices
from hpc_dl.comm.torch.store import JobIdentity, dist

pytestmark = pytest.mark.system


NODES = [str(rank // 3) for rank in range(21)]


@contextmanager
def listeners() -> Iterator[list[tuple[FailureNotices, PeerConnections]]]:
    links = [PeerConnections("127.0.0.1", "secret", lambda rank: None) for _ in NODES]
    peers = {rank: Peer("127.0.0.1", link.port, NODES[rank]) for rank, link in enumerate(links)}
    for link in links:
        link.update(peers)
    ranks = [(FailureNotices(link, rank, NODES), link) for rank, link in enumerate(links)]
    try:
        yield ranks
    finally:
        for listener, link in ranks:
            listener.close()
            link.close()


@pytest.fixture
def exits(monkeypatch: pytest.MonkeyPatch) -> list[threading.Thread]:
    """Return the listener threads that have ended the job."""
    threads: list[threading.Thread] = []
    monkeypatch.setattr(abort, "before_end", [])
    monkeypatch.setattr(abort, "end_job", lambda code: threads.append(threading.current_thread()))
    monkeypatch.setattr(failures, "LAUNCHER_GRACE", 0)
    return threads


@pytest.mark.parametrize(("failing", "finished"), [(0, ()), (20, ()), (16, (15, 3, 0))])
def test_every_running_rank_exits_after_a_failure(
    exits: list[threading.Thread],
    capsys: pytest.CaptureFixture[str],
    failing: int,
    finished: tuple[int, ...],
) -> None:
    with listeners() as ranks:
        announce = abort.before_end[failing]
        for rank in finished:
            for part in ranks[rank]:
                part.close()
        announce()
        others = set(range(len(NODES))) - {failing, *finished}
        assert wait_until(lambda: len(exits) == len(others), 30)
        assert set(exits) == {ranks[rank][0]._thread for rank in others}
    assert "has failed" in capsys.readouterr().err


def test_a_notice_is_routed_around_a_rank_that_does_not_answer(
    exits: list[threading.Thread], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failures, "_ANSWER_SECONDS", 0.05)
    monkeypatch.setattr(failures, "_SEND_SECONDS", 0.5)
    with listeners() as ranks, socket.create_server(("127.0.0.1", 0)) as hung:
        # Rank 15 is the only neighbor of rank 16. The ranks share this table.
        ranks[16][1].peers[15] = Peer("127.0.0.1", hung.getsockname()[1], NODES[15])
        abort.before_end[16]()
        assert wait_until(lambda: len(exits) == len(NODES) - 2, 30)


def test_a_listener_can_be_created_from_a_job(exits: list[threading.Thread]) -> None:
    store = dist.HashStore()
    with ThreadPoolExecutor(2) as pool:
        ranks = list(pool.map(JobRanks, [JobIdentity(store, rank, 2) for rank in range(2)]))
    try:
        abort.before_end[0]()
        assert wait_until(lambda: len(exits) == 1, 30)
    finally:
        for listener in ranks:
            listener.close()


def test_a_healthy_job_closes_without_exiting(exits: list[threading.Thread]) -> None:
    with listeners():
        pass
    assert not exits
    assert not abort.before_end
