"""After a restart, the metrics and the summary equal those of an uninterrupted run."""

import json

import pytest

from hpc_dl.observe import read_metrics
from hpc_dl.observe.reporter import Reporter

pytestmark = pytest.mark.system

STEPS = 12


def reports(validation):
    """Return the calls of a run with a loss in each step, and a validation in every third."""
    calls = []
    for step in range(1, STEPS + 1):
        calls.append(({"loss": 1 / step}, step, STEPS, None))
        if step % 3 == 0:
            calls.append(({"f1": step / STEPS}, *validation(step)))
    return calls


def start(folder, calls, complete, ranks=1):
    reporter = Reporter(folder, 0, ranks)
    for call in calls:
        reporter.report(*call, show=False)
    reporter.close(complete)


def summary_of(folder):
    return json.loads((folder / "summary.json").read_text())


def record_of(folder):
    names = ("epoch", "step", "steps", "loss", "f1")
    records = [*read_metrics(folder / "metrics.jsonl"), summary_of(folder)]
    return [{name: x[name] for name in names if name in x} for x in records]


@pytest.mark.parametrize(
    "validation",
    [
        lambda step: (step, None, step // 3),
        lambda step: (step, None, step // 3 - 1),
        lambda step: (step, None, None),
        lambda step: (step // 3, None, None),
    ],
    ids=["epochs from 1", "epochs from 0", "no epochs", "a count of its own"],
)
def test_a_restart_at_any_report_repeats_and_loses_nothing(tmp_path, monkeypatch, validation):
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr("hpc_dl.observe.reporter.record_start", lambda *_: None)
    calls = reports(validation)
    start(tmp_path / "control", calls, complete=True)
    for resumed in range(1, len(calls)):
        folder = tmp_path / str(resumed)
        start(folder, calls[: resumed + 7], complete=False)
        start(folder, calls[resumed:], complete=True)
        assert record_of(folder) == record_of(tmp_path / "control"), resumed


def test_a_rollback_returns_to_the_epoch_of_its_step(tmp_path):
    calls = reports(lambda step: (step, None, step // 3))
    start(tmp_path / "control", calls, complete=True)
    start(tmp_path / "run", calls[:13] + calls[5:], complete=True)
    assert record_of(tmp_path / "run") == record_of(tmp_path / "control")


def test_a_start_that_trains_nothing_only_adds_to_the_record(tmp_path):
    start(tmp_path, reports(lambda step: (step, None, step // 3)), complete=True, ranks=4)
    records = read_metrics(tmp_path / "metrics.jsonl")
    summary = summary_of(tmp_path)
    start(tmp_path, [({"test_f1": 0.5}, STEPS, None, None)], complete=True)
    assert summary_of(tmp_path) == summary | {"test_f1": 0.5}
    assert read_metrics(tmp_path / "metrics.jsonl")[:-1] == records
    start(tmp_path, [({"auroc": 0.7}, None, None, None)], complete=True)
    assert summary_of(tmp_path).items() >= {"f1": 1, "test_f1": 0.5, "auroc": 0.7}.items()
