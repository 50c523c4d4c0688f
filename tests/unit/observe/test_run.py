"""The progress display and the records of a run."""

import errno
import fcntl
import io
import json
import os
import pty
import resource
import struct
import subprocess
import sys
import termios
import time
from pathlib import Path

import pytest
from rich.console import Console

from hpc_dl.observe import MetricsWriter, Progress, Run, read_metrics
from hpc_dl.observe.heartbeat import read_heartbeats
from hpc_dl.observe.progress import format_metrics
from hpc_dl.observe.run import Stopwatch, result_table

pytestmark = pytest.mark.system


EPOCHS, STEPS, IMAGES = 3, 4, 32


def screen(terminal: bool) -> Console:
    return Console(file=io.StringIO(), force_terminal=terminal, width=100, color_system=None)


def text(console: Console) -> str:
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


def run_all(folder: Path | None, console: Console) -> Run:
    with Run(folder, EPOCHS, STEPS, console) as run:
        for epoch in range(1, EPOCHS + 1):
            run.resume()
            for _ in range(STEPS):
                run.step(IMAGES, lambda epoch=epoch: {"loss": 1 / epoch, "accuracy": 0.5})
            run.pause()
            run.record({"loss": 1 / epoch, "accuracy": 0.5, "test_accuracy": float("nan")})
        run.finish({"job": "a job", "world_size": 2, "comm": "mpi", "bytes_sent": 12})
    return run


def test_a_run_writes_its_files(tmp_path: Path) -> None:
    run = run_all(tmp_path, screen(terminal=False))
    assert run.epoch == EPOCHS
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "curve.png",
        "metrics.jsonl",
        "position.json",
        "summary.json",
    ]
    records = read_metrics(tmp_path / "metrics.jsonl")
    assert [record["epoch"] for record in records] == [1, 2, 3]
    assert [record["test_accuracy"] for record in records] == [None] * EPOCHS
    assert all(record["images_per_second"] > 0 for record in records)
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["comm"] == "mpi"
    assert summary["seconds"] == records[-1]["seconds"]
    assert summary["images_per_second"] > 0


def test_elsewhere_than_on_a_terminal_each_epoch_is_one_line(tmp_path: Path) -> None:
    console = screen(terminal=False)
    run_all(tmp_path, console)
    lines = text(console).splitlines()
    assert [line[:26] for line in lines[:EPOCHS]] == [
        "epoch 1/3  loss 1.0000  ac",
        "epoch 2/3  loss 0.5000  ac",
        "epoch 3/3  loss 0.3333  ac",
    ]
    assert all(line.endswith("images/s") for line in lines[:EPOCHS])
    assert "2 (communicator mpi)" in text(console)
    assert "\x1b" not in text(console)


def test_on_a_terminal_there_is_one_bar(tmp_path: Path) -> None:
    console = screen(terminal=True)
    run_all(tmp_path, console)
    shown = text(console)
    assert "epoch 3/3" in shown
    assert "100%" in shown
    assert "loss 0.3333  accuracy 0.5000" in shown
    bars, _, table = shown.rpartition("100%")
    assert "\n" not in bars.strip()  # drawn over and over on one line
    assert "a job" in table


def test_other_ranks_show_and_write_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    console = screen(terminal=True)
    run_all(None, console)
    assert text(console) == ""
    assert not list(tmp_path.iterdir())


def test_other_ranks_never_compute_metrics() -> None:
    """Reading them would wait for the GPU."""
    with Run(None, 1, 1, screen(terminal=True)) as run:
        run.step(1, lambda: pytest.fail("asked"))


def test_a_terminal_is_not_redrawn_for_each_step() -> None:
    asked = 0

    def values() -> dict[str, float]:
        nonlocal asked
        asked += 1
        return {"loss": 0.0}

    start = time.monotonic()
    with Progress(1, 2000, screen(terminal=True)) as progress:
        for _ in range(2000):
            progress.step(1, values)
    assert asked <= 2 + 10 * (time.monotonic() - start)


def test_an_error_leaves_the_screen_in_order_and_the_metrics_closed(tmp_path: Path) -> None:
    console = screen(terminal=True)

    def train() -> None:
        with Run(tmp_path, 1, 1, console) as run:
            run.record({"loss": 1.0})
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        train()
    assert text(console).endswith("\x1b[?25h")  # the cursor is visible again
    assert read_metrics(tmp_path / "metrics.jsonl")[0]["loss"] == 1.0
    assert not (tmp_path / "summary.json").exists()


def test_the_speed_leaves_out_the_first_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It includes compilation: 10 s here, against 1 s for each of the others."""
    now = 0.0
    monkeypatch.setattr(time, "perf_counter", lambda: now)
    with Run(tmp_path, epochs=2, steps=2, console=screen(terminal=False)) as run:
        for seconds in (10, 1, 1, 1):
            run.resume()
            now += seconds
            run.step(IMAGES, dict)
            run.pause()
            now += 100  # an evaluation
            if seconds != 10:
                run.record({})
        run.finish({})
    speeds = [r["images_per_second"] for r in read_metrics(tmp_path / "metrics.jsonl")]
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert speeds == [IMAGES] * 3
    assert (summary["images_per_second"], summary["seconds"]) == (IMAGES, 13)


def test_a_single_step_has_no_speed(tmp_path: Path) -> None:
    with Run(tmp_path, epochs=1, steps=1, console=screen(terminal=False)) as run:
        run.resume()
        run.step(IMAGES, dict)
        run.record({"loss": 1.0})
        run.finish({})
    assert json.loads((tmp_path / "summary.json").read_text())["images_per_second"] is None


def test_the_clock_runs_between_resume_and_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0
    monkeypatch.setattr(time, "perf_counter", lambda: now)
    watch = Stopwatch()
    assert watch.seconds == 0
    watch.resume()
    now += 2
    assert watch.seconds == 2
    watch.resume()
    now += 3
    watch.pause()
    now += 50
    watch.pause()
    assert watch.seconds == 5
    watch.resume()
    now += 1
    assert watch.seconds == 6


@pytest.mark.parametrize(("columns", "drawn"), [(0, False), (120, True)])
def test_a_terminal_without_a_size_counts_as_a_file(columns: int, drawn: bool) -> None:
    """Open MPI's mpirun creates such a terminal even where its output goes into a file."""
    master, slave = pty.openpty()
    size = struct.pack("HHHH", 30 if columns else 0, columns, 0, 0)
    fcntl.ioctl(slave, termios.TIOCSWINSZ, size)
    script = "from hpc_dl.observe.progress import make_console; print(make_console().is_terminal)"
    with open(master, "rb", buffering=0) as end:
        subprocess.run([sys.executable, "-c", script], stdout=slave, timeout=240, check=True)
        os.close(slave)
        assert end.read(100).decode().strip() == str(drawn)


@pytest.mark.parametrize(
    ("values", "line"),
    [
        ({"loss": 0.5, "test_accuracy": None}, "loss 0.5000"),
        ({"test_accuracy": 0.98765}, "test accuracy 0.9877"),
        ({"images_per_second": 3.14159}, "3.14 images/s"),
        ({"images_per_second": 1234567.8}, "1,234,568 images/s"),
        ({}, ""),
    ],
)
def test_metrics_are_formatted(values: dict[str, float], line: str) -> None:
    assert format_metrics(values) == line


def test_a_resumed_run_drops_what_it_recorded_after_the_checkpoint(tmp_path: Path) -> None:
    with Run(tmp_path, EPOCHS, STEPS, screen(terminal=False)) as run:
        run.record({"loss": 3.0})
        run.step(IMAGES, dict)
        state = run.state_dict()
        run.record({"loss": 2.0})
    console = screen(terminal=False)
    with Run(tmp_path, EPOCHS, STEPS, console) as run:
        run.load_state_dict(json.loads(json.dumps(state)))
        assert run.epoch == 1
        assert f"epoch 2/3  resumes after step 1 of {STEPS}" in text(console)
        assert len(read_metrics(tmp_path / "metrics.jsonl")) == 2  # nothing is lost before it must
        run.record({"loss": 1.5})
        run.record({"loss": 1.0})
        run.finish({})
    records = read_metrics(tmp_path / "metrics.jsonl")
    assert [record["loss"] for record in records] == [3.0, 1.5, 1.0]
    assert [record["epoch"] for record in records] == [1, 2, 3]
    assert records[-1]["seconds"] >= state["seconds"]


def test_the_speed_is_that_of_the_whole_run(tmp_path: Path) -> None:
    """Also of a run that was stopped after its last step, so that none was left."""
    with Run(None, EPOCHS, STEPS) as run:
        run.resume()
        for _ in range(3):
            run.step(IMAGES, dict)
        run.pause()
        state = run.state_dict()
    with Run(tmp_path, EPOCHS, STEPS, screen(terminal=False)) as run:
        run.load_state_dict(json.loads(json.dumps(state)))
        assert run.state_dict() == state
        run.finish({})
    summary = json.loads((tmp_path / "summary.json").read_text())
    images, seconds = state["measured"]
    assert images == 2 * IMAGES  # without the first step, which warms up
    assert 0 < seconds <= state["seconds"]
    assert summary["images_per_second"] == pytest.approx(images / seconds)


def test_lines_that_were_lost_in_a_crash_are_written_again(tmp_path: Path) -> None:
    records = [{"epoch": epoch} for epoch in range(1, 5)]
    with MetricsWriter(tmp_path / "metrics.jsonl") as metrics:
        metrics.write(records[0])
        metrics.write_after(records[:3], records[3])
        assert read_metrics(metrics.path) == records
        metrics.write_after([], records[0])
        assert read_metrics(metrics.path) == records[:1]


def test_another_rank_records_what_the_first_has_not_written(tmp_path: Path) -> None:
    """The first is lost after the second epoch has ended, before it writes its metrics."""
    quiet = screen(terminal=False)
    with Run(tmp_path, 3, 4, quiet) as first, Run(None, 3, 4, quiet) as second:
        first.record({"loss": 1.0})
        for loss in (1.0, 0.5):
            second.record({"loss": loss})
        second.follow_ranks(0, 1, tmp_path)
        assert [record["loss"] for record in read_metrics(tmp_path / "metrics.jsonl")] == [1.0, 0.5]
        second.record({"loss": 0.25})
        second.finish({"job": "test"})
    assert [record["epoch"] for record in read_metrics(tmp_path / "metrics.jsonl")] == [1, 2, 3]
    assert (tmp_path / "summary.json").exists()


def test_a_summary_is_written_once(tmp_path: Path) -> None:
    """Another rank was lost at the end of the run, and this one has recorded it."""
    with Run(tmp_path, 1, 1, screen(terminal=False)) as run:
        run.record({"loss": 1.0})
        run.finish({})
        (tmp_path / "summary.json").unlink()
        run.finish_again()
    assert not (tmp_path / "summary.json").exists()


def test_names_in_the_table_are_text() -> None:
    console = screen(terminal=False)
    console.print(result_table({"job": "a[b]", "seconds": 1.0}, Path("runs/c[d]")))
    assert "a[b]" in text(console)
    assert "runs/c[d]" in text(console)


def test_a_line_that_is_cut_off_is_removed(tmp_path: Path) -> None:
    path = tmp_path / "metrics.jsonl"
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with MetricsWriter(path) as metrics:
        metrics.write({"epoch": 1})
        resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size + 5, limits[1]))
        try:
            with pytest.raises(OSError, match="No space left"):
                metrics.write({"epoch": 2})
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        metrics.write({"epoch": 3})
    assert [record["epoch"] for record in read_metrics(path)] == [1, 3]


def test_a_run_outlives_its_log_its_chart_and_a_hole(tmp_path: Path, monkeypatch) -> None:
    class FullLog(io.StringIO):
        def flush(self) -> None:
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr("sys.stdout", FullLog())
    (tmp_path / "curve.png").mkdir()
    (tmp_path / ".rank-0.json").write_bytes(bytes(100))
    assert read_heartbeats(tmp_path) == []
    path = tmp_path / "metrics.jsonl"
    with Run(tmp_path, 4, 1) as run:
        for loss in range(3):
            run.record({"loss": loss})
        lines = path.read_bytes().splitlines(keepends=True)
        path.write_bytes(bytes(len(lines[0]) + 5) + lines[1][5:] + lines[2])
        run.record({"loss": 3})
        run.finish({})
    assert [record["loss"] for record in read_metrics(path)] == [0, 1, 2, 3]
    assert (tmp_path / "summary.json").exists()


def test_metrics_of_a_full_disk_are_written_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "metrics.jsonl"
    with Run(tmp_path, 2, 1, screen(terminal=False)) as run:
        with monkeypatch.context() as patched:

            def write_a_part(writer: MetricsWriter, values: object) -> None:
                writer._file.write(b'{"epoch": 1, "lo')
                raise OSError(errno.ENOSPC, "No space left on device")

            patched.setattr(MetricsWriter, "write", write_a_part)
            run.record({"loss": 1.0})
        assert read_metrics(path) == []
        run.record({"loss": 0.5})
    assert [record["loss"] for record in read_metrics(path)] == [1.0, 0.5]


@pytest.mark.parametrize(("code", "complete"), [(0, True), (None, True), (1, False), ("", False)])
def test_the_exit_code_tells_the_trackers_how_a_run_ended(code, complete, tmp_path, monkeypatch):
    told = []
    monkeypatch.setattr("hpc_dl.observe.trackers.Trackers.close", lambda _, x: told.append(x))
    with pytest.raises(SystemExit), Run(tmp_path, 1, 1, screen(terminal=False)):
        raise SystemExit(code)
    assert told == [complete]
