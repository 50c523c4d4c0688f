"""When the coordinator diagnoses, withdraws, evicts and ends, and when it must not."""

import socket
from pathlib import Path

import pytest
from fake_monitors import FakeJob

from hpc_dl.health.records import read_hangs
from hpc_dl.health.settings import ADDRESS, TIMEOUT_SAMPLE

pytestmark = pytest.mark.system


STUCK = {3: ("running", "train.py:41")}


def test_a_stall_is_diagnosed_once_and_ended_at_the_timeout(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 3, 2, timeout=20) as job:
        job.nodes[1].odd = STUCK
        job.run(7)
        assert not job.nodes[0].got("survey")
        job.run(11)
        (line,) = [line for node in job.nodes for line in node.got("say")]
        assert line.startswith("rank 3 on n1 has been at train.py:41 for ")
        assert job.coordinator.ended is None
        job.run(5)
        assert [node.got("kill") for node in job.nodes] == [[None]] * 3
        assert read_hangs(tmp_path) == [job.coordinator.ended]
    stacks = (tmp_path / job.coordinator.ended.stacks).read_text()
    assert "ranks 0-2,4-5, main thread:\ntrain.py:44" in stacks


def test_one_working_rank_keeps_the_job_alive(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 3, 2, timeout=10) as job:
        job.nodes[2].is_working = True
        job.run(30)
        assert not job.nodes[0].got("survey")
    assert list(tmp_path.iterdir()) == []


def test_a_diagnosis_is_withdrawn_and_the_pause_is_learned(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 2, 2, timeout=0) as job:
        for _ in range(2):
            job.run(12)
            job.nodes[1].is_working = True
            job.run(2)
            job.nodes[1].is_working = False
        _, withdrawal = job.nodes[0].got("say")
    assert "it was not hung" in withdrawal
    assert [hang.state for hang in read_hangs(tmp_path)] == ["resumed"]


def test_an_elastic_job_loses_only_the_culprit(tmp_path: Path) -> None:
    evicted = []
    with FakeJob(tmp_path, 3, 2, timeout=10, evict=evicted.append) as job:
        job.nodes[1].odd = STUCK
        job.run(13)
        assert job.nodes[1].got("kill") == [[3]]
        assert job.coordinator.ended is None
    assert [(hang.state, hang.members) for hang in evicted] == [("evicted", (3,))]


def test_an_elastic_job_without_a_culprit_is_ended_unless_it_is_paused(tmp_path: Path) -> None:
    paused = [True]
    with FakeJob(tmp_path, 2, 2, 10, evict=print, is_paused=lambda: bool(paused)) as job:
        job.run(20)
        assert not job.nodes[0].got("survey")
        paused.clear()
        job.run(13)
        assert job.nodes[1].got("kill") == [None]


def test_a_job_that_has_lost_a_monitor_is_never_ended(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 3, 2, timeout=10) as job:
        job.run(2)
        job.nodes[1].link.close()
        job.run(60)
        assert job.coordinator.ended is None
        assert "2 unmonitored ranks" in job.nodes[0].got("say")[0]


def test_a_silent_node_is_blamed_once_its_ranks_could_have_objected(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 3, 2, timeout=10) as job:
        job.run(2)
        job.nodes[1].is_frozen = True
        job.run(22)
        assert job.nodes[0].got("say")[0].startswith("n1 has been unreachable or frozen")
        assert job.coordinator.ended is None
        job.run(8)
        assert job.coordinator.ended.faulty_hosts == ("n1",)


def test_a_suspended_job_has_not_hung(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 2, 2, timeout=10) as job:
        job.run(2)
        job.run(1, jump=3600)
        job.run(2)
        assert not job.nodes[0].got("survey")


def test_a_job_whose_ranks_are_all_stopped_is_suspended(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 2, 1, timeout=10) as job:
        for rank, node in enumerate(job.nodes):
            node.odd = {rank: ("stopped", "train.py:41")}
        job.run(25)
        assert job.nodes[0].got("survey")
        assert not job.nodes[0].got("say")
        job.nodes[0].odd = {}
        job.run(13)
        assert job.coordinator.ended.ranks == (1,)


def test_a_peer_without_the_secret_is_not_served(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 1, 1, timeout=0) as job:
        host, port = job.coordinator.variables()[ADDRESS].split(":")
        with socket.create_connection((host, int(port)), 60) as link, link.makefile("rb") as file:
            link.sendall(bytes(64))
            assert len(file.read()) == 64  # Only the handshake.


def test_an_unwritable_run_directory_does_not_prevent_the_end(tmp_path: Path) -> None:
    (tmp_path / "run").touch()
    with FakeJob(tmp_path / "run", 2, 2, timeout=10) as job:
        job.run(14)
        assert job.nodes[0].got("kill") == [None]
        assert any("cannot write the diagnosis" in line for line in job.nodes[0].got("say"))


def test_a_longer_timeout_of_a_rank_replaces_the_hang_timeout(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 2, 2, timeout=10) as job:
        job.nodes[1].reports = {TIMEOUT_SAMPLE: {"3": 30}}
        job.run(25)
        assert job.coordinator.ended is None
        job.run(10)
        assert job.coordinator.ended is not None


def hold_up(job: FakeJob, seconds: int) -> None:
    """Let rank 3 work while the others wait for it, and then let all ranks take steps."""
    job.nodes[1].odd, job.nodes[1].busy = STUCK, [3]
    job.run(seconds)
    job.nodes[1].odd, job.nodes[1].busy = {}, []
    train(job, 2)


def train(job: FakeJob, seconds: int) -> None:
    for node in job.nodes:
        node.is_stepping = True
    job.run(seconds)
    for node in job.nodes:
        node.is_stepping = False


def test_a_busy_rank_is_named_once_and_again_only_for_four_times_the_wait(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 2, 2, timeout=10) as job:
        hold_up(job, 55)
        assert not job.nodes[0].got("survey")
        hold_up(job, 80)
        (line,) = job.nodes[0].got("say")
        assert line.startswith("rank 3 on n1 has been busy for 6")
        assert "now at train.py:41; 3 ranks wait in all_reduce #812" in line
        hold_up(job, 300)
        assert len(job.nodes[0].got("survey")) == 1
        hold_up(job, 330)
        assert len(job.nodes[0].got("say")) == 2
        assert job.coordinator.ended is None
    assert read_hangs(tmp_path) == []  # `hpc-dl status` must not call a validation a hang.


def test_a_wait_is_named_only_once_however_long_it_lasts(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 2, 2, timeout=10) as job:
        hold_up(job, 260)
        assert len(job.nodes[0].got("say")) == 1


def test_a_rank_that_loads_batches_is_named_but_meets_the_step_timeout(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 2, 1, timeout=10, step_timeout=20) as job:
        job.nodes[1].is_stepping, job.nodes[1].busy = True, [1]  # It has also posted a receive.
        job.run(65)
        (line,) = job.nodes[0].got("say")
        assert line.startswith("rank 1 on n1 has been busy")
        assert job.coordinator.ended is None


@pytest.mark.parametrize("has_stepped", [False, True])
def test_if_no_rank_waits_only_a_pause_in_training_is_named(
    tmp_path: Path, has_stepped: bool
) -> None:
    with FakeJob(tmp_path, 1, 1, timeout=10) as job:
        (node,) = job.nodes
        node.odd, node.busy, node.has_stepped = {0: STUCK[3]}, [0], has_stepped
        job.run(65)
        assert len(node.got("say")) == has_stepped


def test_a_stall_is_not_also_named_as_a_long_wait(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 2, 2, timeout=0) as job:
        job.run(70)
        hold_up(job, 5)
        assert not any("validation" in line for line in job.nodes[0].got("say"))


def test_the_step_timeout_ignores_activity_and_starts_at_the_first_step(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 2, 2, timeout=0, step_timeout=10) as job:
        for node in job.nodes:
            node.has_stepped = False
        hold_up(job, 20)
        job.nodes[0].has_stepped = True
        hold_up(job, 7)
        assert job.coordinator.ended is None
        hold_up(job, 13)
        assert job.coordinator.ended.ranks == (3,)
        assert "the step timeout has expired: ending the job" in job.nodes[0].got("say")[0]
        assert [node.got("kill") for node in job.nodes] == [[None]] * 2
    assert read_hangs(tmp_path) == [job.coordinator.ended]


def test_the_step_timeout_completes_the_record_of_a_stall(tmp_path: Path) -> None:
    with FakeJob(tmp_path, 2, 2, timeout=0, step_timeout=12) as job:
        job.run(15)
    assert [hang.state for hang in read_hangs(tmp_path)] == ["ended"]


def test_the_step_timeout_evicts_once(tmp_path: Path) -> None:
    evicted = []
    with FakeJob(tmp_path, 2, 2, timeout=0, step_timeout=10, evict=evicted.append) as job:
        hold_up(job, 16)
    assert [hang.members for hang in evicted] == [(3,)]


@pytest.mark.parametrize("reason", ["frozen", "stopped", "paused", "unmonitored"])
def test_the_step_timeout_spares_a_job_that_may_be_healthy(tmp_path: Path, reason: str) -> None:
    paused = []
    with FakeJob(tmp_path, 3, 2, 0, step_timeout=12, is_paused=lambda: bool(paused)) as job:
        train(job, 2)
        if reason == "frozen":
            job.run(1, jump=3600)
        elif reason == "unmonitored":
            job.nodes[2].link.close()
            hold_up(job, 30)
        else:
            paused += [True] * (reason == "paused")
            for node in job.nodes:
                node.is_stopped = reason == "stopped"
            job.run(7)  # This is too short for a survey of the stall.
            paused.clear()
            for node in job.nodes:
                node.is_stopped = False
        hold_up(job, 7)
        assert job.coordinator.ended is None
