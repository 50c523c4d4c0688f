"""The position of a run for other processes, and the comparison of runs."""

from pathlib import Path

import numpy as np
import pytest

from hpc_dl.observe import heartbeat
from hpc_dl.observe.heartbeat import RunPosition, RunPositionWriter, read_run_position
from hpc_dl.observe.plots import Curve, comparison
from hpc_dl.observe.write_queue import write_queue

pytestmark = pytest.mark.system


def test_a_position_estimates_the_time_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [1000.0]
    monkeypatch.setattr(heartbeat.time, "time", lambda: now[0])
    assert read_run_position(tmp_path) is None
    writer = RunPositionWriter(tmp_path, epochs=3, steps=10)
    for done in range(20):
        writer.step(done // 10, done % 10 + 1)
        now[0] += 1.0
    write_queue.flush()
    found = read_run_position(tmp_path)
    assert found is not None
    assert 20 - heartbeat.POSITION_INTERVAL <= found.step <= 20
    assert found.rate == pytest.approx(1.0)
    assert found.left(now[0]) == pytest.approx(10.0, abs=1.0)
    assert found.left(now[0] + 1000) == 0.0


def test_a_resumed_run_measures_its_own_speed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    monkeypatch.setattr(heartbeat.time, "time", lambda: now[0])
    writer = RunPositionWriter(tmp_path, epochs=100, steps=10)
    for step in range(1, 11):
        writer.step(90, step)
        now[0] += 2.0
    write_queue.flush()
    found = read_run_position(tmp_path)
    assert found is not None
    assert found.rate == pytest.approx(0.5)


def test_a_position_has_the_speed_of_the_later_half(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, waited = [0.0], [0.0]
    monkeypatch.setattr(heartbeat.time, "time", lambda: now[0])
    writer = RunPositionWriter(tmp_path, epochs=1, steps=1000, clock=lambda: now[0])
    for step in range(1, 301):
        writer.step(0, step, samples=64, details=lambda: {"wait_seconds": waited[0]})
        slow = step < 30
        now[0] += 3.0 if slow else 1.0
        waited[0] += 2.0 if slow else 0.25
    write_queue.flush()
    found = read_run_position(tmp_path)
    assert found is not None
    assert (found.speed, found.samples) == (pytest.approx(1.0, rel=0.05), 64)
    assert found.waiting == pytest.approx(0.25, rel=0.1)


def test_an_invalid_position_is_none(tmp_path: Path) -> None:
    (tmp_path / heartbeat.POSITION).write_text("{")
    assert read_run_position(tmp_path) is None
    assert RunPosition(0, 10, 0.0, 0.0).left(1.0) is None


def test_a_comparison_draws_runs_that_have_begun(tmp_path: Path) -> None:
    epochs = np.arange(1.0, 4)
    curves = [Curve(epochs[:n], 2 * epochs[:n], 0.1 * epochs[:n]) for n in range(4)]
    runs = [(f"lr {n}", {"test_accuracy": curves[n % 4]}) for n in range(12)]
    comparison(runs, tmp_path / "runs.png", "epoch")
    assert (tmp_path / "runs.png").read_bytes().startswith(b"\x89PNG")
