"""The runner of `make test-gpu` reports every stage, whether it fails, hangs or cannot run."""

import os
import signal
import sys

import check_gpus
import pytest
from check_gpus import Check, Stage

pytestmark = pytest.mark.system

#: Ignores the interrupt, as a process that waits for a hung kernel does.
HANGS = "trap '' INT; echo $$ > {file}; echo waiting; exec sleep 1000"


@pytest.fixture
def run(monkeypatch, tmp_path, capsys):
    """Run the program with these stages; return its exit code and its output."""

    def run(stages, *arguments):
        monkeypatch.setattr(check_gpus, "machine_stages", lambda *_: stages)
        monkeypatch.setattr(check_gpus, "describe_machine", lambda: "1 x GPU")
        monkeypatch.setattr(check_gpus, "GRACE", 0.1)
        monkeypatch.setattr(os, "environ", os.environ.copy())
        monkeypatch.setattr(signal, "signal", lambda *_: None)
        monkeypatch.setattr(sys, "argv", ["check_gpus.py", f"--output={tmp_path}", *arguments])
        return check_gpus.main(), capsys.readouterr().out

    return run


def shell(name, text, *needs):
    return Check(name, ["sh", "-c", text], needs)


def test_a_stage_that_hangs_fails_or_cannot_run_prevents_no_other(run, tmp_path):
    stages = {
        "hung": Stage(3, [shell("hangs", HANGS.format(file=tmp_path / "pid"))]),
        "mixed": Stage(60, [shell("fails", "exit 3"), shell("lacks", "true", "torch>=99.0")]),
        "last": Stage(60, [shell("reads", f"cat {tmp_path}/summary.txt; echo '= 4 passed in 1s'")]),
    }
    code, output = run(stages)
    assert code == 1
    title, *lines = (tmp_path / "summary.txt").read_text().splitlines()
    assert output.splitlines()[-5:] == [title, *lines]
    assert "minutes on 1 x GPU" in title
    verdicts = ["FAILED: hangs", "FAILED: fails", "not run: lacks", "passed: reads"]
    assert [line.partition(" (")[0] for line in lines] == verdicts
    for line, detail in zip(lines, ["after 3 s", "code 3", "than 99.0", "4 passed"], strict=True):
        assert detail in line
    assert (tmp_path / "hangs.log").read_text() == "waiting\n"
    assert "FAILED: fails" in (tmp_path / "reads.log").read_text()  # written as the run goes
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), 0)


def test_a_stage_runs_alone_and_outside_the_allocation(run, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    stages = {
        "first": Stage(60, [shell("fails", "exit 3")]),
        "second": Stage(60, [shell("passes", 'test -z "$SLURM_JOB_ID"')]),
    }
    code, output = run(stages, "second")
    assert (code, "fails" in output) == (0, False)


def test_an_unknown_stage_is_refused_with_the_choices(run, capsys):
    with pytest.raises(SystemExit):
        run({"first": Stage(60, [])}, "frist")
    assert "no stage 'frist'; choose from first" in capsys.readouterr().err


def test_the_scripts_are_those_of_the_readme():
    scripts = {check.name: check.script for check in check_gpus.script_checks()}
    assert "import hpc_dl.torch" in scripts["README, PyTorch"]
    assert "import hpc_dl.keras" in scripts["README, Keras on jax"]
