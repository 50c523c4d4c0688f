"""Heartbeats of ranks, and ``hpc-dl top``, which shows them."""

import errno
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from click.testing import CliRunner

from hpc_dl.cli import main, top
from hpc_dl.observe import HeartbeatWriter, heartbeat
from hpc_dl.observe import step_times as record
from hpc_dl.observe.heartbeat import read_heartbeats
from hpc_dl.observe.stragglers import SlowRank
from hpc_dl.tracing import StepTimes

pytestmark = pytest.mark.system


@pytest.fixture(autouse=True)
def _at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "INTERVAL", 0.0)


def test_each_rank_writes_heartbeats_and_removes_its_file(tmp_path: Path) -> None:
    ranks = [HeartbeatWriter(tmp_path, rank, 11) for rank in (10, 2)]
    for steps, rank in enumerate(ranks, 1):
        for _ in range(steps):
            rank.step(22, lambda: {"wait_seconds": 0.0, "staleness": 3})
    beats = read_heartbeats(tmp_path)
    assert [(beat.rank, beat.steps, beat.staleness) for beat in beats] == [(2, 2, 3), (10, 1, 3)]
    assert all(beat.images_per_second > 0 and beat.waiting == 0 for beat in beats)
    for rank in ranks:
        rank.close()
    assert list(tmp_path.iterdir()) == []


def test_files_of_a_killed_start_are_removed(tmp_path: Path) -> None:
    for rank in (0, 10, 11):
        HeartbeatWriter(tmp_path, rank, 12).step(1, dict)
    HeartbeatWriter(tmp_path, 0, 11).step(1, dict)
    assert [beat.rank for beat in read_heartbeats(tmp_path)] == [0, 10]


def test_a_missing_folder_does_not_end_training(tmp_path: Path) -> None:
    HeartbeatWriter(tmp_path / "gone", 0, 1).step(1, dict)


def test_top_shows_the_ranks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat.socket, "gethostname", lambda: "n1[red]")
    rank = HeartbeatWriter(tmp_path, 7, 8)
    rank.step(1, dict)
    result = CliRunner().invoke(main, ["top", str(tmp_path), "--once"])
    assert result.exit_code == 0, result.output
    assert "last heartbeat" in result.output
    assert " 7 " in result.output
    assert "n1[red]" in result.output


def test_top_names_the_slow_rank_and_where_the_time_goes(tmp_path: Path) -> None:
    HeartbeatWriter(tmp_path, 0, 1).step(1, dict)
    slow = SlowRank(0, "n4", "data", 1.9, since=0.0)
    line = record.Line(1.0, 9, 9, (StepTimes(1, 0.31, 0.42, 0.1, 0.17),), slow, ("n4",))
    record.append(tmp_path, line)
    shown = CliRunner().invoke(main, ["top", str(tmp_path), "--once"], env={"COLUMNS": "150"})
    assert all(part in shown.output for part in ("31%", "42%", "10%", "17%"))
    assert "rank 0 on n4 has been a straggler" in shown.output


def test_top_ends_when_all_heartbeats_are_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a kill; with an INTERVAL of 0 every heartbeat is old."""
    HeartbeatWriter(tmp_path, 0, 1).step(1, dict)
    assert CliRunner().invoke(main, ["top", str(tmp_path)]).exit_code == 0


def test_top_prints_into_a_pipe_while_the_run_lasts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeat, "INTERVAL", 1000.0)
    HeartbeatWriter(tmp_path, 0, 1).step(1, dict)
    printed = []

    def sleep(_seconds: float) -> None:
        printed.append(sys.stdout.buffer.getvalue().count(b"rank"))
        if len(printed) == 2:
            (tmp_path / ".rank-0.json").unlink()

    monkeypatch.setattr(top, "time", SimpleNamespace(time=time.time, sleep=sleep))
    assert CliRunner().invoke(main, ["top", str(tmp_path)]).exit_code == 0
    assert printed == [1, 2]


def test_many_ranks_write_heartbeats_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """The file system of a cluster can write only so many files a second."""
    monkeypatch.setattr(heartbeat, "INTERVAL", 1.0)
    assert heartbeat.heartbeat_interval(1) == heartbeat.heartbeat_interval(16) == 1
    assert 1000 / heartbeat.heartbeat_interval(1000) == 16


def test_top_of_a_run_that_is_over_says_so(tmp_path: Path) -> None:
    result = CliRunner().invoke(main, ["top", str(tmp_path)])
    assert result.exit_code == 1
    assert "no rank is training in" in result.output


def test_a_heartbeat_before_the_run_has_a_folder_is_written_in_the_next_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 0 makes the folder with its first report, and another rank may be earlier."""
    monkeypatch.setattr("hpc_dl.observe.heartbeat.INTERVAL", 1000.0)
    monkeypatch.setattr("hpc_dl.observe.step_times.run_folder", None)
    writer = HeartbeatWriter(tmp_path / "run", 1, 2)
    writer.step(8, dict)
    (tmp_path / "run").mkdir()
    for _ in range(2):
        writer.step(8, dict)
    assert [(beat.rank, beat.steps) for beat in read_heartbeats(tmp_path / "run")] == [(1, 2)]


def test_a_file_system_that_fails_does_not_end_the_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hpc_dl.observe.step_times.run_folder", None)
    writer = HeartbeatWriter(tmp_path, 1, 2)
    with mock.patch("os.stat", side_effect=OSError(errno.ESTALE, "Stale file handle")):
        writer.step(8, dict)
    writer.step(8, dict)
    assert [beat.steps for beat in read_heartbeats(tmp_path)] == [2]
    with mock.patch.object(Path, "unlink", side_effect=OSError(errno.EIO, "I/O error")) as unlink:
        writer.close()
        writer.follow_ranks(0, 1)
    assert unlink.call_count == 2
