"""A wrapped rank attaches itself in the middle of its script."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from launcher_variables import LAUNCHER_VARIABLES

from hpc_dl.cluster.launcher_env import ATTACH, RUN_DIR, STARTED_BEFORE, SUPERVISED_JOB
from hpc_dl.runs import run_files, start_events, start_record

pytestmark = pytest.mark.system

SCRIPT = """
import pathlib, sys
from hpc_dl import world

pathlib.Path(sys.argv[1]).read_bytes()
world.init_framework()
pathlib.Path("last.pt").write_bytes(b"later")
"""


@pytest.mark.parametrize("read", ["last.pt", "data"])
def test_a_rank_may_load_its_checkpoint_in_any_way_before_it_attaches(
    read: str, tmp_path: Path
) -> None:
    run = tmp_path / "run"
    (run / "slurm" / run_files.RECORD).mkdir(parents=True)
    (tmp_path / "data").touch()
    os.utime(tmp_path / "data", (0, 0))
    saved = tmp_path.resolve() / "last.pt"
    saved.write_bytes(b"earlier")
    entry = {"event": "saved", "text": str(saved), "time": saved.stat().st_mtime}
    (run / run_files.SAVES).write_text(json.dumps(entry) + "\n")
    environ = {name: value for name, value in os.environ.items() if name not in LAUNCHER_VARIABLES}
    environ |= {RUN_DIR: str(run), STARTED_BEFORE: "1", "HPC_DL_MONITOR": "0"}
    environ[ATTACH] = str(run / "slurm" / run_files.OUTCOME)
    command = [sys.executable, "-c", SCRIPT, read]
    done = subprocess.run(
        command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=120
    )
    assert saved.read_bytes() == (b"later" if read == "last.pt" else b"earlier"), done.stderr
    assert ("started from scratch" in done.stderr) == (read == "data")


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
