"""What the communicators tell the health monitor."""

from types import SimpleNamespace

import pytest

from hpc_dl.cluster.launcher_env import RANK, ROSTER, ROSTER_SECRET
from hpc_dl.comm import SerialCommunicator
from hpc_dl.comm.protocol import MembershipView
from hpc_dl.comm.tcp import member as membership
from hpc_dl.health import collectives, probe
from hpc_dl.health.instrumentation import observed


def test_the_monitor_sees_the_current_collective(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(observed, "current_collective", None)
    comm, before = SerialCommunicator(), observed.collectives
    try:
        comm.watchdog.begin("barrier", None)
        assert collectives.own_call() is not None
        assert observed.collectives > before
    finally:
        comm.close()


def test_the_monitor_follows_the_rank_of_a_member(monkeypatch: pytest.MonkeyPatch) -> None:
    member = SimpleNamespace(number=5, view=MembershipView(1, (0, 1)), leave=None)
    monkeypatch.setattr(observed, "rank_and_size", None)
    monkeypatch.setattr(membership, "Member", lambda *_: member)
    monkeypatch.setattr(membership, "at_clean_exit", lambda _: None)
    monkeypatch.setenv(ROSTER, "unused")
    monkeypatch.setenv(ROSTER_SECRET, "unused")
    monkeypatch.delenv(RANK, raising=False)
    assert probe._membership() == {}
    membership.local_member.__wrapped__()
    assert probe._membership() == {"rank": None, "size": 2}
    member.view = MembershipView(2, (0, 1, 5))
    assert probe._membership() == {"rank": 2, "size": 3}
