"""What others see of a script of one's own: its reports while it runs, and its time line."""

import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner
from launches import TIMEOUT, WAIT_FOR_GO, Start
from waiting import wait_until

from hpc_dl.cli import main
from hpc_dl.observe import read_metrics

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

#: Seconds by which the clock of rank 1 is ahead, as on a host that was started a day earlier.
AHEAD = 86_400
#: Stands still after three of its four steps.
SCRIPT = f"""
true_clock = time.perf_counter
time.perf_counter = lambda: true_clock() + {AHEAD} * RANK

import hpc_dl.world as hvd
from hpc_dl.observe import heartbeat
from hpc_dl.tracing import timed

heartbeat.INTERVAL = heartbeat.POSITION_INTERVAL = 0.0
hvd.init_framework()
for step in timed(range(1, 5)):
    hvd.report(loss=RANK + 1 / step, step=step, of=4)
    if step == 3:
        ready()
        {WAIT_FOR_GO}
"""


def hpc_dl(*arguments: object) -> str:
    done = CliRunner().invoke(main, [*map(str, arguments)], env={"COLUMNS": "200"})
    assert done.exit_code == 0, done.output
    return done.stdout


@pytest.mark.timeout(3 * TIMEOUT)
def test_reports_are_shown_and_the_variable_writes_a_time_line_with_one_clock(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, trace, scripts = tmp_path / "my run", tmp_path / "ranks.json", tmp_path / "my jobs"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOROVOD_TIMELINE", trace.name)
    job = start(SCRIPT, options=("--run-dir", run.name))
    try:
        wait_until(lambda: job.poll() is not None or len([*scripts.glob("ready.*")]) == 2, TIMEOUT)
        assert job.poll() is None, job.communicate()
        (status,) = json.loads(hpc_dl("status", run, "--json"))
        top = hpc_dl("top", run, "--once")
        so_far = read_metrics(run / "metrics.jsonl")
    finally:
        (scripts / "go").touch()
    _, errors = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 0, errors

    assert status["state"] == "running"
    # The script stands still, and an estimate that has run out is not shown.
    assert re.fullmatch(r"75 %(, \d.* left)?", status["progress"])
    assert "steps/s" in top
    ranks_and_steps = re.findall(r"^ *(\d) +\S+ +(\d) ", top, re.MULTILINE)
    assert ranks_and_steps == [("0", "3"), ("1", "3")]
    records = read_metrics(run / "metrics.jsonl")
    assert [(r["step"], r["loss"]) for r in records] == [(n, 1 / n) for n in (1, 2, 3, 4)]
    assert so_far == records[:3]
    (status,) = json.loads(hpc_dl("status", run, "--json"))
    assert (status["state"], status["progress"]) == ("finished", "100 %")
    assert not Path("runs").exists()

    # The script has neither started nor stopped the time line. A fifth batch was asked for.
    loads = [event for event in json.loads(trace.read_text()) if event["name"] == "data"]
    assert sorted(event["pid"] for event in loads) == [0] * 5 + [1] * 5
    for rank in range(2):
        assert 0 < max(event["ts"] for event in loads if event["pid"] == rank) < 1e6 * AHEAD / 2
