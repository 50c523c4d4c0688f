"""``hpc-dl launch`` without ``--run-dir`` continues the run that its checkpoint names."""

import json
import os
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.cli import launch as launch_command
from hpc_dl.cli import main
from hpc_dl.core.step_clock import clock
from hpc_dl.launch.driver.job_result import JobResult
from hpc_dl.runs import default_run, resuming
from hpc_dl.world import reports

pytestmark = pytest.mark.system


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.delenv("HPC_DL_RUN_DIR", raising=False)
    Path("train.py").touch()


def launch(stop, *options, code=0, script=None):
    """Run the command, with this process as its rank, which trains up to step ``stop``."""

    def train():
        with Checkpointer("checkpoints").track(state={"loss": 1.0}) as checkpoint:
            for step in range(checkpoint.restore() or 0, stop):
                reports.report(score=step, step=step + 1)
                checkpoint.step()

    def run(request, *_):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(clock, "run_folder", None)
            for name, value in request.environment.items():
                patch.setenv(name, value)
            resuming.report("test")
            try:
                (script or train)()
            finally:
                reports.close(complete=code == 0)
        return JobResult(code)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(launch_command, "launch_with_restarts", run)
        patch.setattr(launch_command, "new_run_name", lambda _: Path("runs", os.urandom(4).hex()))
        done = CliRunner().invoke(main, ["launch", *options, "train.py"], catch_exceptions=False)
    assert done.exit_code == code, done.output
    return done.output


def steps(run):
    return [json.loads(line)["step"] for line in (run / "metrics.jsonl").read_text().splitlines()]


def runs():
    return list(Path("runs").iterdir())


@pytest.mark.parametrize("options", [[], ["--run-dir=runs/named"]])
def test_the_same_command_continues_its_run(options):
    launch(2, *options, code=75)
    (run,) = runs()
    for stop in (3, 4):
        launch(stop)
        assert runs() == [run]
        assert steps(run) == [*range(1, stop + 1)]
        assert json.loads((run / "end.json").read_text())["code"] == 0
    assert (run / "saves.jsonl").read_text().count('"test"') == 3


def test_a_copied_project_continues_its_own_run(monkeypatch):
    launch(2, code=75)
    original = runs()[0].absolute()
    monkeypatch.chdir(shutil.copytree(".", "../copy"))
    launch(3)
    assert [steps(run) for run in (original, *runs())] == [[1, 2], [1, 2, 3]]


@pytest.mark.parametrize("kind", ["another project", "another user", "a Slurm job"])
def test_a_run_that_is_not_this_launcher_s_stays_as_it_is(kind, monkeypatch):
    launch(2, "--run-dir=../outside" if kind == "another project" else "--run-dir=first", code=75)
    first = Path("../outside" if kind == "another project" else "first")
    if kind == "another user":
        monkeypatch.setattr(default_run, "is_own_folder", lambda _: False)
    elif kind == "a Slurm job":
        (first / "slurm").mkdir()
    launch(3)
    assert [steps(run) for run in (first, *runs())] == [[1, 2], [3]]


def test_a_finished_run_may_repeat_its_only_report():
    def script():
        with Checkpointer("checkpoints").track(state={"loss": 1.0}) as checkpoint:
            checkpoint.restore()
            checkpoint.save(5)
        reports.report(score=1, step=5)

    for _ in range(2):
        launch(0, script=script)
    assert [steps(run) for run in runs()] == [[5]]


def test_another_value_of_env_is_refused_and_leaves_the_run_alone():
    launch(2, "--env=SEED=1", "--env=NCCL_DEBUG=INFO", code=75)
    (run,) = runs()
    assert "differs in environment.SEED." in launch(3, "--env=SEED=2", code=1)
    assert json.loads((run / "end.json").read_text())["code"] == 75
    launch(3, "--env=SEED=1")
    assert steps(run) == [1, 2, 3]
