"""The private records of a run have summaries without secrets, which follow the umask."""

import json
import os
import shlex
from pathlib import Path

import pytest
from fake_slurm import Job, ranks

from hpc_dl.health.restarts import read_restarts
from hpc_dl.launch.restarts.diagnosis import Failure
from hpc_dl.launch.restarts.ending import (
    FAILED,
    HANG,
    Ending,
    forget_ending,
    read_ending,
    write_ending,
)
from hpc_dl.launch.restarts.policy import END, record_restart
from hpc_dl.launch.slurm import record
from hpc_dl.runs.run_files import PRIVATE_HISTORY

pytestmark = pytest.mark.system

SECRET = "s3cr3t"


def write_records(run: Path) -> None:
    settings = {"environment": {"A": SECRET}}
    record.Record(("7",), ("a.py", SECRET), "site", "array", settings, ({"x": SECRET},)).write(run)
    record_restart(str(run), Failure(HANG, SECRET, "n1", 3), END, {"n1": SECRET})
    write_ending(str(run), Ending(FAILED, 70, SECRET, HANG, 3, "n1"))


@pytest.mark.parametrize("umask", [0o002, 0o027, 0o077])
def test_records_are_private_and_summaries_follow_the_umask(tmp_path: Path, umask: int) -> None:
    before = os.umask(umask)
    try:
        write_records(tmp_path)
    finally:
        os.umask(before)
    assert len(list(tmp_path.iterdir())) == 6
    for path in tmp_path.iterdir():
        is_summary = ".summary." in path.name
        assert path.stat().st_mode & 0o777 == (0o666 & ~umask if is_summary else 0o600)
        assert (SECRET in path.read_text()) != is_summary
    forget_ending(str(tmp_path))
    assert not list(tmp_path.glob("end.*"))


def test_another_user_reads_the_summaries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_records(tmp_path)
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    ending = read_ending(str(tmp_path))
    (restart,) = read_restarts(tmp_path)
    submitted = record.read_summary(tmp_path)
    assert ending == Ending(FAILED, 70, restart.message, HANG, 3, "n1")
    assert (restart.cause, restart.action) == (HANG, END)
    assert (submitted.jobs, submitted.template) == (("7",), "array")
    assert SECRET not in json.dumps([ending, restart, vars(submitted)])


@pytest.mark.parametrize(("outcome", "code"), [(f"'end {SECRET}'", 3), ("''", 143)])
def test_only_the_owner_reads_errors_in_the_history(
    tmp_path: Path, outcome: str, code: int
) -> None:
    report = json.dumps({"rank": 1, "node": "n1", "summary": f"KeyError: {SECRET}"})
    fails = f'cd "$HPC_DL_RUN_DIR/slurm"; ln -s 3 failure; echo {shlex.quote(report)} >error; '
    job = Job(tmp_path)
    assert SECRET in job.start(fails * (code == 143) + ranks(outcome, code)).reason
    assert SECRET not in (job.run / "slurm" / "history").read_text()
    private = job.run / "slurm" / PRIVATE_HISTORY
    assert private.stat().st_mode & 0o777 == 0o600
    private.unlink()
    assert record.history(job.run)[-1].words.endswith("only the run's owner can read the message")
