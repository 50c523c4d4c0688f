"""A run whose loss or parameters are not finite is shown as diverged, and no other run is."""

import json
import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner

from hpc_dl.cli import main
from hpc_dl.observe import Run, read_metrics
from hpc_dl.observe.divergence import Divergence, describe_divergence, record_divergence
from hpc_dl.observe.reporter import Reporter
from hpc_dl.observe.write_queue import write_queue
from unit.cli.test_report_page import page_of
from unit.launch.test_slurm_submission import here, hpc_dl, write_history  # noqa: F401

pytestmark = pytest.mark.system


NAN, INF = float("nan"), float("inf")


def train(run: Path, reports: list[dict[str, Any]], first: int = 1) -> Reporter:
    reporter = Reporter(run, 0, 1)
    for step, values in enumerate(reports, first):
        reporter.report(values, step, first + len(reports) - 1)
    write_queue.flush()
    return reporter


def status(run: Path) -> tuple[str, str]:
    (found,) = json.loads(CliRunner().invoke(main, ["status", str(run), "--json"]).output)
    return found["state"], found["said"]


def top(run: Path) -> str:
    return CliRunner().invoke(main, ["top", str(run), "--once"]).output


@pytest.mark.parametrize(
    ("reports", "reason"),
    [
        ([{"loss": 1}, {"loss": NAN}, {"loss": INF}], "loss became nan at step 2"),
        ([{"train/loss": np.float32(INF)}, {"accuracy": 0}], "train/loss became inf at step 1"),
        ([{"loss": np.array([-INF])}], "loss became -inf at step 1"),
        ([{"box_loss": NAN, "class_loss": 1}], "box_loss became nan at step 1"),
        ([{"val_loss": NAN}], "val_loss became nan at step 1"),
        ([{"loss": INF}, {"loss": 1}], ""),  # An overflow that loss scaling has skipped.
        ([{"loss": 1}, {"loss": None}], ""),
        ([{"loss": 1, "val_loss": NAN, "aux_loss": NAN, "grad_norm": INF}], ""),
        ([{"best_loss": INF, "loss_scale": INF}], ""),
    ],
    ids=str,
)
def test_which_metrics_mean_divergence(
    tmp_path: Path, reports: list[dict[str, Any]], reason: str
) -> None:
    train(tmp_path, reports).close(complete=True)
    assert status(tmp_path) == ("diverged" if reason else "finished", reason)


def test_every_view_says_diverged_until_the_steps_are_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("hpc_dl.observe.heartbeat.ENDED_INTERVALS", 10**6)
    run, reason = tmp_path / "run", "loss became nan at step 3"
    reporter = train(run, [{"loss": loss} for loss in (0.5, 0.4321, NAN, NAN)])
    assert "step 4/4  loss nan  diverged" in capsys.readouterr().out
    assert status(run) == ("running", f"diverged: {reason}")
    assert f"diverged: {reason}" in top(run)
    reporter.close(complete=True)
    assert f"diverged: {reason}" in top(run)
    page = page_of(run)
    assert f"diverged · {reason}" in page
    assert "loss: nan" in page
    assert "complete" not in page
    assert read_metrics(run / "metrics.jsonl")[-1]["loss"] is None
    train(run, [{"loss": 0.3}, {"loss": 0.2}], first=3).close(complete=True)
    assert status(run) == ("finished", "")


def test_the_epochs_of_a_bundled_job(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with Run(tmp_path, epochs=2, steps=1) as run:
        for loss in (1.0, NAN):
            run.record({"loss": loss})
        run.load_state_dict(json.loads(json.dumps(run.state_dict(), allow_nan=False)))
        run.finish({})
    assert capsys.readouterr().out.count("diverged") == 2
    assert status(tmp_path) == ("diverged", "loss became nan at epoch 2")


def test_the_parameters_of_a_slurm_job(here: Path) -> None:  # noqa: F811
    run, divergence = here / "run", Divergence(25, 25, "[/weight]")
    hpc_dl("submit", "train.py", "--run-dir", "run")
    write_history(run, "finished", "finished")
    record_divergence(run, divergence)
    assert status(run) == ("diverged", str(divergence))
    assert "[/weight]" in hpc_dl("status", "run").output
    assert f"diverged · {divergence}" in page_of(run)


def test_reading_the_tail_finds_the_same_step_as_reading_everything(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hpc_dl.core.json_lines._TAIL_BYTES", 150)
    generator = random.Random(0)
    for _ in range(100):
        losses = generator.choices((1.0, NAN), k=20) + [NAN] * generator.choice((0, 1, 5, 60))
        lines = [json.dumps({"step": n, "loss": loss}) + "\n" for n, loss in enumerate(losses)]
        (tmp_path / "metrics.jsonl").write_text("".join(lines) + '{"step": 9')
        first = max((n + 1 for n, loss in enumerate(losses) if loss == 1), default=0)
        expected = f"loss became nan at step {first}" if first < len(losses) else ""
        assert describe_divergence(tmp_path) == expected
