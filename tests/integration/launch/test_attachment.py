"""A wrapped rank attaches itself in the middle of its script."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from launcher_variables import LAUNCHER_VARIABLES

from hpc_dl.cluster.launcher_env import ATTACH, RUN_DIR, SUPERVISED_JOB
from hpc_dl.launch.restarts.evidence import read_reports
from hpc_dl.runs import run_files, start_events, start_record

pytestmark = pytest.mark.system


@pytest.mark.slow
def test_a_wrapped_script_reports_its_training_without_becoming_a_rank(tmp_path: Path) -> None:
    environ = {name: value for name, value in os.environ.items() if name not in LAUNCHER_VARIABLES}
    environ |= {RUN_DIR: str(tmp_path), SUPERVISED_JOB: "7", ATTACH: str(tmp_path / "outcome")}
    command = [sys.executable, "-c", "import torch; torch.optim.SGD([torch.ones(1)]).step()"]
    subprocess.run(command, env=environ, timeout=120, check=True)
    assert read_reports(str(tmp_path), 0).has_trained


@pytest.mark.parametrize(
    ("end", "code"), [("sys.exit(3)", 3), ("with suppress(SystemExit): sys.exit(3)", 0)]
)
def test_an_exit_code_is_recorded_unless_it_is_caught(end: str, code: int, tmp_path: Path) -> None:
    record = tmp_path / run_files.RECORD
    start_record.create(record)
    environ = {name: value for name, value in os.environ.items() if name not in LAUNCHER_VARIABLES}
    environ |= {ATTACH: str(tmp_path / run_files.OUTCOME), "HPC_DL_MONITOR": "0"}
    script = "import sys; from contextlib import suppress; from hpc_dl import world\n"
    command = [sys.executable, "-c", f"{script}world.init_framework()\n{end}"]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, timeout=120)
    last = start_record.read(record)[-1]
    assert (done.returncode, last.code) == (code, code), done.stderr
    assert last.kind == (start_events.CRASHED if code else start_events.ENDED)


@pytest.mark.parametrize(("preempted", "code"), [("2027-01-08T10:00:00", 75), ("None", 0)])
def test_no_later_training_starts_in_a_grace_time(
    preempted: str, code: int, tmp_path: Path
) -> None:
    """Slurm has terminated the first one, without a signal to the supervisor."""
    record = tmp_path / run_files.RECORD
    start_record.create(record)
    start_record.add(record, start_events.Event(start_events.BEGAN, start_events.RANK))
    scontrol = tmp_path / "scontrol"
    scontrol.write_text(f"#!/bin/sh\necho JobId=7 JobState=RUNNING PreemptTime={preempted}\n")
    scontrol.chmod(0o755)
    environ = {name: value for name, value in os.environ.items() if name not in LAUNCHER_VARIABLES}
    environ |= {ATTACH: str(tmp_path / run_files.OUTCOME), "HPC_DL_MONITOR": "0"}
    environ |= {"SLURM_JOB_ID": "7", SUPERVISED_JOB: "7", "PATH": f"{tmp_path}:{environ['PATH']}"}
    command = [sys.executable, "-c", "from hpc_dl import world; world.init_framework()"]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, timeout=120)
    assert done.returncode == code, done.stderr
    assert start_record.has(record, start_events.STOPPED) == bool(code)
