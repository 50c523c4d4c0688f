"""`hpc-dl status` names the last change of an elastic job's ranks."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from hpc_dl.cli import main
from hpc_dl.launch.elastic.size_changes import FILE, SizeChange
from hpc_dl.observe.reporter import Reporter
from unit.launch.test_slurm_submission import here, hpc_dl, write_history  # noqa: F401

pytestmark = pytest.mark.system


NOON = time.mktime((2026, 1, 15, 12, 0, 0, 0, 0, -1))
BEGUN = SizeChange(NOON, 2, 0, "the job has begun")
LOST = SizeChange(NOON + 5, 1, 40, "rank 1 (n2) is lost: no answer")
ADMITTED = SizeChange(NOON + 61, 2, 90, "rank 2 (n3) was admitted")
SAID = {
    LOST: "12:00:05 1 rank after step 40: rank 1 (n2) is lost: no answer",
    ADMITTED: "12:01:01 2 ranks after step 90: rank 2 (n3) was admitted",
}


def record(run: Path, *changes: SizeChange) -> None:
    """Write these changes, and the beginning of one more that is being written."""
    lines = [json.dumps(change._asdict()) + "\n" for change in changes]
    (run / FILE).write_text("".join(lines) + '{"time": 17')


def status(run: Path) -> tuple[str, str]:
    done = CliRunner().invoke(main, ["status", str(run), "--json"])
    assert done.exit_code == 0, done.output
    (found,) = json.loads(done.output)
    return found["state"], found["said"]


@pytest.fixture
def reporter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reporter]:
    """The rank of a launched run, whose heartbeat never gets old."""
    monkeypatch.setattr("hpc_dl.observe.heartbeat.ENDED_INTERVALS", 10**6)
    reporter = Reporter(tmp_path, 0, 1)
    reporter.report({"loss": 1.0}, 1)
    yield reporter
    reporter.close(complete=False)


def test_of_a_launched_run(tmp_path: Path, reporter: Reporter) -> None:
    record(tmp_path, BEGUN)
    assert status(tmp_path) == ("running", "")
    record(tmp_path, BEGUN, LOST)
    assert status(tmp_path) == ("running", SAID[LOST])
    record(tmp_path, BEGUN, LOST, ADMITTED)
    assert status(tmp_path) == ("running", SAID[ADMITTED])
    reporter.close(complete=True)
    assert status(tmp_path) == ("finished", SAID[ADMITTED])


def test_of_a_submitted_run_while_it_is_running(here: Path) -> None:  # noqa: F811
    run = here / "run"
    assert hpc_dl("submit", "train.py", "--run-dir", "run").exit_code == 0
    write_history(run, "", "started on n[1-2]")
    (here / "101").write_text("RUNNING\n")
    record(run, BEGUN)
    assert status(run) == ("running", "started on n[1-2]")
    record(run, BEGUN, LOST, ADMITTED)
    assert status(run) == ("running", SAID[ADMITTED])
    write_history(run, "", "started on n[1-2]", "failed with exit code 1")
    (here / "101").write_text("FAILED\n")
    assert status(run) == ("failed", "failed with exit code 1")
