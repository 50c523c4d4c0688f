"""What scripts report of themselves: metrics without duplicates, progress, summary, trackers."""

import io
import json
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from click.testing import CliRunner

from hpc_dl.cli import main, run_status
from hpc_dl.errors import OptionError
from hpc_dl.observe import heartbeat, read_metrics
from hpc_dl.observe import progress as step_progress
from hpc_dl.observe import reporter as report_recorder
from hpc_dl.observe.heartbeat import read_heartbeats, read_run_position
from hpc_dl.observe.reporter import Reporter
from hpc_dl.observe.trackers import Trackers, WeightsAndBiases
from hpc_dl.observe.write_queue import write_queue


def steps_in(folder: Path, name: str = "loss") -> list[int]:
    return [r["step"] for r in read_metrics(folder / "metrics.jsonl") if name in r]


def train(folder: Path, steps: Sequence[int], of: int | None = 10, complete: bool = False) -> None:
    reporter = Reporter(folder, 0, 1)
    for step in steps:
        reporter.report({"loss": 1 / (step + 1)}, step, of)
    reporter.close(complete)


def test_a_restart_overwrites_what_it_repeats(tmp_path: Path) -> None:
    train(tmp_path, range(1, 8))
    assert not (tmp_path / "summary.json").exists()
    train(tmp_path, range(5, 11), complete=True)
    assert steps_in(tmp_path) == [*range(1, 11)]
    seconds = [r["seconds"] for r in read_metrics(tmp_path / "metrics.jsonl")]
    assert seconds == sorted(seconds)
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (summary["steps"], summary["loss"]) == (10, 1 / 11)
    with pytest.raises(OptionError, match="holds a completed run"):
        train(tmp_path, [1])
    train(tmp_path, [11, 12], of=12)  # A script that goes on for longer.
    assert steps_in(tmp_path) == [*range(1, 13)]


@pytest.mark.parametrize("folder", [None, Path("runs/named")])
def test_the_run_directory_survives_a_change_of_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: Path | None
) -> None:
    """Hydra leaves its output directory before the reporter is closed."""
    (tmp_path / "outputs").mkdir()
    monkeypatch.chdir(tmp_path / "outputs")
    reporter = Reporter(folder, 0, 1)
    reporter.report({"loss": 1.0}, 1, 1)
    monkeypatch.chdir(tmp_path)
    reporter.close(complete=True)
    assert len(list(tmp_path.glob("outputs/runs/*/summary.json"))) == 1
    assert not (tmp_path / "runs").exists()


def test_a_step_back_is_repeated_and_a_new_epoch_is_not(tmp_path: Path) -> None:
    train(tmp_path / "back", [1, 2, 3, 4, 3, 4, 5])
    assert steps_in(tmp_path / "back") == [1, 2, 3, 4, 5]
    train(tmp_path / "epochs", [0, 1, 2, 0, 1, 2, 0, 1, 2], of=3)
    assert steps_in(tmp_path / "epochs") == [0, 1, 2] * 3
    train(tmp_path / "epochs", [1, 2], of=3)
    assert steps_in(tmp_path / "epochs") == [0, 1, 2] * 3
    reporter = Reporter(tmp_path / "named", 0, 1)
    for epoch, step in ((0, 1), (0, 2), (1, 1), (1, 2)):
        reporter.report({"loss": 1.0}, step, 2, epoch)
    reporter.report({"test_loss": 1.0}, 2, 2, 1)
    reporter.close(complete=False)
    reporter = Reporter(tmp_path / "named", 0, 1)
    reporter.report({"loss": 1.0}, 2, 2, 1)
    reporter.close(complete=False)
    assert steps_in(tmp_path / "named") == [1, 2, 1, 2]


def test_metrics_may_have_a_count_of_their_own(tmp_path: Path) -> None:
    reporter = Reporter(tmp_path, 0, 1)
    for step in range(1, 31):
        reporter.report({"loss": 1.0}, step, 30)
        if step % 10 == 0:
            reporter.report({"test_loss": 1.0}, step // 10)
    reporter.close(complete=True)
    assert steps_in(tmp_path) == [*range(1, 31)]
    assert steps_in(tmp_path, "test_loss") == [1, 2, 3]
    assert json.loads((tmp_path / "summary.json").read_text())["steps"] == 30


def test_thousands_of_reports_are_few_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(report_recorder, "ALL_RECORDED", 10)
    monkeypatch.setattr(report_recorder, "PAUSE", 1000.0)
    monkeypatch.setattr(step_progress, "FIRST_PAUSE", 1000.0)
    monkeypatch.setattr(step_progress, "LONGEST_PAUSE", 1000.0)
    train(tmp_path, range(1, 5001), of=5000)
    assert steps_in(tmp_path) == [*range(1, 11), 5000]
    shown = capsys.readouterr().out.splitlines()
    assert len(shown) == 2
    assert shown[1].startswith("step 5000/5000  loss 0.0002")
    position = read_run_position(tmp_path)
    assert position is not None
    assert (position.step, position.steps) == (5000, 5000)


def test_the_length_need_be_given_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeat, "POSITION_INTERVAL", 0.0)
    monkeypatch.setattr(heartbeat, "INTERVAL", 1000.0)  # Only the first report writes one.
    reporter = Reporter(tmp_path, 0, 1)
    reporter.report({"loss": 1.0}, 2, 10)
    reporter.report({"test_loss": 1.0}, 3)
    write_queue.flush()
    position = read_run_position(tmp_path)
    assert position is not None
    assert (position.step, position.steps) == (3, 10)
    assert [beat.images_per_second for beat in read_heartbeats(tmp_path)] == [0.0]
    reporter.close(complete=False)


def test_status_shows_the_step_of_a_run_of_unknown_length(tmp_path: Path) -> None:
    reporter = Reporter(tmp_path, 0, 1)
    reporter.report({"loss": 1.0}, 1200)
    reporter.report({"accuracy": 1.0}, 1)  # Numbered by epoch.
    write_queue.flush()
    assert run_status.launched_status(tmp_path).progress == "step 1,200"
    reporter.report({"loss": 1.0}, 5, epoch=2)
    reporter.close(complete=True)
    assert run_status.launched_status(tmp_path).progress == "epoch 2, step 5"


def test_logs_explains_that_a_launched_run_has_no_log(tmp_path: Path) -> None:
    train(tmp_path, [1])
    done = CliRunner().invoke(main, ["logs", str(tmp_path)])
    assert done.exit_code == 2
    assert "has no log" in done.stderr
    assert "| tee" in done.stderr


def test_another_rank_0_continues_the_clock(tmp_path: Path) -> None:
    begin = time.monotonic() - 100
    ranks = [Reporter(tmp_path, rank, 2, begin) for rank in (0, 1)]
    for step in (1, 2):
        ranks[0].report({"loss": 1.0}, step)
    ranks[1].follow_ranks(0, 1)
    ranks[1].report({"loss": 1.0}, 3)
    for rank in ranks:
        rank.close(complete=False)
    assert [r["seconds"] for r in read_metrics(tmp_path / "metrics.jsonl")] == [
        pytest.approx(100, abs=10)
    ] * 3


def test_a_run_in_a_long_step_has_not_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reporter = Reporter(tmp_path, 0, 1)
    reporter.report({"loss": 1.0}, 1)
    now = time.time()
    for later, state in ((30, "running"), (3600, "stopped")):
        monkeypatch.setattr(run_status.time, "time", lambda later=later: now + later)
        status = run_status.launched_status(tmp_path)
        assert status.state == state
    assert status.message == "no heartbeat for 1 h"
    reporter.close(complete=False)


def test_trackers_get_steps_over_all_epochs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    got: list[int] = []
    monkeypatch.setattr(Trackers, "write", lambda _, record: got.append(record["step"]))
    for epochs in ((1, 2), (3,)):
        reporter = Reporter(tmp_path, 0, 1)
        for epoch in epochs:
            for step in (1, 2, 3):
                reporter.report({"loss": 1.0}, step, 3, epoch)
        reporter.close(complete=False)
    assert got == [*range(1, 10)]


def test_steps_alone_are_recorded_for_their_speed(tmp_path: Path) -> None:
    reporter = Reporter(tmp_path, 0, 1)
    for step in (1, 2):
        reporter.report({}, step)
        reporter.report(None, step)
    reporter.close(complete=False)
    assert steps_in(tmp_path, "seconds") == [1, 2]


def test_the_time_that_is_left_is_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(step_progress, "LONGEST_PAUSE", 0.0)
    train(tmp_path, [1, 2, 3], of=4)
    assert capsys.readouterr().out.splitlines()[-1].endswith(" left")


def test_other_ranks_write_heartbeats_and_look_at_no_value(tmp_path: Path) -> None:
    class Tensor:
        def __getattr__(self, name: str) -> Any:
            raise AssertionError(f"{name} was read")

    reporters = [Reporter(tmp_path, rank, 3) for rank in (2, 1)]
    for reporter in reporters:
        reporter.report({"loss": Tensor()}, 7, 10)
    assert [(beat.rank, beat.steps) for beat in read_heartbeats(tmp_path)] == [(1, 7), (2, 7)]
    for reporter in reporters:
        reporter.close(complete=True)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "wrong", [{"loss": "low"}, {"loss": [1.0, 2.0]}, {"step": -1}, {"of": 1.5}], ids=str
)
def test_wrong_reports_are_refused(tmp_path: Path, wrong: dict[str, Any]) -> None:
    position = {name: wrong.pop(name) for name in ("step", "of") if name in wrong}
    with pytest.raises(OptionError, match="expected a"):
        Reporter(tmp_path, 0, 1).report(wrong, **position)


SCRIPT = """
import sys
import hpc_dl.world as hvd
for step in range(1, 4):
    hvd.report(loss=1 / step, step=step, of=3)
print("no such package" if len(sys.argv) > 1 else "", file=sys.stderr)
sys.exit(len(sys.argv) - 1) if len(sys.argv) < 3 else [][1]
"""


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HPC_DL_RUN_DIR", raising=False)
    return tmp_path


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *command], capture_output=True, text=True, timeout=60, check=False
    )


def test_a_plain_script_makes_a_run_and_a_page_of_it(here: Path) -> None:
    (here / "my script.py").write_text(SCRIPT)
    done = run("my script.py")
    assert done.returncode == 0, done.stderr
    (folder,) = (here / "runs").iterdir()
    assert folder.name.startswith("my script-")
    assert json.loads((folder / "summary.json").read_text())["steps"] == 3
    assert run("my script.py", "a").returncode == 1
    assert run("my script.py", "a", "b").returncode == 1
    complete = [path.parent for path in (here / "runs").glob("*/summary.json")]
    assert complete == [folder], "a run that has failed is not complete"
    status = CliRunner().invoke(main, ["status", "--json"])
    states = {one["run"]: one["state"] for one in json.loads(status.output)}
    assert states.pop(f"runs/{folder.name}") == "finished"
    assert [*states.values()] == ["stopped", "stopped"]
    written = CliRunner().invoke(main, ["report", str(folder), "-o", "page.html"])
    assert written.exit_code == 0, written.output
    assert "<svg" in (here / "page.html").read_text()


@pytest.mark.parametrize("name", ["tensorboard", "mlflow", "wandb"])
def test_a_missing_tracker_is_reported_before_the_first_step(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, name, None)
    result = CliRunner().invoke(main, ["launch", "--track", name, __file__])
    assert result.exit_code == 1
    assert f"pip install 'hpc_dl[{name}]'" in result.output
    result = CliRunner().invoke(main, ["launch", "--track", "paper", __file__])
    assert "valid: tensorboard, mlflow, wandb" in result.output


@pytest.mark.parametrize(
    ("version", "mode", "runs"),
    [("0.9.7", "offline", 2), ("0.31.3", "offline", 1), ("0.22.0rc1", "online", 1)],
)
def test_a_wandb_that_cannot_resume_offline_overwrites_no_start(
    version: str, mode: str, runs: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wandb = mock.Mock(__version__=version)
    monkeypatch.setitem(sys.modules, "wandb", wandb)
    with mock.patch.dict("os.environ", WANDB_MODE=mode):
        for _ in range(2):
            WeightsAndBiases(tmp_path)
    assert len({call.kwargs["id"] for call in wandb.init.call_args_list}) == runs


def test_a_terminal_shows_a_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    from rich.console import Console

    screen = Console(file=io.StringIO(), force_terminal=True, width=100, color_system=None)
    progress = step_progress.StepProgress(screen)
    progress.show("step 1/2", 1, 2, None, lambda: {"loss": 0.5})
    progress.show("step 2/2", 2, 2, None, lambda: {"loss": 0.25})
    progress.close()
    assert isinstance(screen.file, io.StringIO)
    assert "loss 0.2500" in screen.file.getvalue()
    assert "100%" in screen.file.getvalue()


def test_a_restart_places_metrics_with_their_own_count(tmp_path: Path) -> None:
    for steps in (range(1, 31), range(15, 41)):
        reporter = Reporter(tmp_path, 0, 1)
        for step in steps:
            reporter.report({"loss": 1.0}, step, 40)
            if step % 10 == 0:
                reporter.report({"test_loss": 1.0}, step // 10)
        reporter.close(complete=steps[-1] == 40)
    assert steps_in(tmp_path) == [*range(1, 41)]
    assert steps_in(tmp_path, "test_loss") == [1, 2, 3, 4]
    assert json.loads((tmp_path / "summary.json").read_text())["steps"] == 40


def test_a_reported_tensor_may_be_overwritten_as_by_a_cuda_graph(tmp_path: Path) -> None:
    import torch

    reporter, loss = Reporter(tmp_path, 0, 1), torch.tensor(0.5)
    reporter.report({"loss": loss}, 1, 1)
    loss.fill_(9.0)
    reporter.close(True)
    assert json.loads((tmp_path / "summary.json").read_text())["loss"] == 0.5
