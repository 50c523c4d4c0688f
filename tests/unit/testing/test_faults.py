"""Injected faults hit the given rank at the given step."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from hpc_dl.checkpoint.format import files as checkpoint_files
from hpc_dl.core import files
from hpc_dl.errors import OptionError
from hpc_dl.strategies.messages import MessageChannel
from hpc_dl.strategies.session import StrategySession
from hpc_dl.sync import Reducer
from hpc_dl.testing import faults, run_threads
from hpc_dl.testing.faults import Fault, InjectedError, Injector, parse

pytestmark = pytest.mark.system


def test_parse() -> None:
    assert parse("kill@4:20,delay=0.5@1:3,stop@0:7:save") == [
        Fault("kill", 4, 20),
        Fault("delay", 1, 3, 0.5),
        Fault("stop", 0, 7, point="save"),
    ]


@pytest.mark.parametrize(
    "text", ["", "burn@0:1", "kill=3@0:1", "slow@0:1", "kill@0", "kill@x:1", "kill@0:1:x"]
)
def test_bad_faults_are_refused(text: str) -> None:
    with pytest.raises(OptionError):
        parse(text)


def test_each_rank_injects_its_own_faults_and_rank_0_those_of_servers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    killed: list[tuple[int, int]] = []
    now = [0]
    monkeypatch.setattr(faults, "process_of", lambda rank: 100 + rank)
    monkeypatch.setattr(faults.os, "kill", lambda process, _: killed.append((now[0], process)))
    injectors = [Injector(parse("kill@2:1,kill@1:2"), rank, workers=2) for rank in range(2)]
    monkeypatch.setattr(faults.os, "getpid", lambda: 7)
    for now[0] in range(4):
        for injector in injectors:
            injector.reach()
    assert killed == [(1, 102), (2, 7)]


def test_an_error_is_raised_in_its_step() -> None:
    injector = Injector(parse("raise@0:2"), 0, 1)
    injector.reach()
    injector.reach()
    with pytest.raises(InjectedError, match="rank 0 at step 2"):
        injector.reach()


def test_a_fault_waits_for_a_moment_within_its_step() -> None:
    injector = Injector(parse("raise@0:1:confirm"), 0, 1)
    for _ in range(2):
        injector.reach_point("confirm")
        injector.reach()
    injector.reach_point("save")
    with pytest.raises(InjectedError):
        injector.reach_point("confirm")
    injector.reach_point("confirm")


def test_a_disk_is_full_for_a_while(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "os", files.os)  # gets its value back after the test
    monkeypatch.setattr(checkpoint_files, "os", checkpoint_files.os)
    now = 0.0
    monkeypatch.setattr(faults, "time", SimpleNamespace(monotonic=lambda: now))
    Injector(parse("full=0.2@0:0"), 0, 1).reach()
    now = 0.19
    with pytest.raises(OSError, match="No space"):
        files.replace_file(tmp_path / "file", [b"text"])
    now = 0.21
    files.replace_file(tmp_path / "file", [b"text"])
    assert (tmp_path / "file").read_bytes() == b"text"


def test_one_message_is_dropped() -> None:
    def on_rank(comm) -> list[int]:
        channel = MessageChannel(comm)
        if comm.rank == 0:
            Injector(parse("drop@0:0"), 0, 2).reach()
            for kind in (1, 2, 3):
                channel.send(1, kind)
            return []
        return [channel.receive().kind, channel.receive().kind]

    assert run_threads(2, on_rank)[1] == [2, 3]


def test_the_rounds_of_a_strategy_are_no_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    for owner, method in (
        *faults.POINTS.values(),
        (Reducer, "finish"),
        (StrategySession, "step"),
        (StrategySession, "finish"),
    ):
        monkeypatch.setattr(owner, method, getattr(owner, method))  # restored after the test
    reached: list[str] = []
    monkeypatch.setattr(Injector, "reach", lambda _: reached.append("step"))
    # Stand-ins for a strategy that reduces in each step and at the end, and for its reducer.
    monkeypatch.setattr(Reducer, "finish", lambda _: None)
    monkeypatch.setattr(StrategySession, "step", lambda _: Reducer.finish(None))
    monkeypatch.setattr(StrategySession, "finish", lambda _: Reducer.finish(None))
    faults.install([], 0, 1)
    for _ in range(3):
        StrategySession.step("session")
        Reducer.finish(None)  # a round that has overlapped with the step
    StrategySession.finish("session")
    assert len(reached) == 3
    Reducer.finish(None)  # a later step of an optimizer that all-reduces its gradients
    assert len(reached) == 4
