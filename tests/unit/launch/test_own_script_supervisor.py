"""The supervisor of a user's own batch script, beside a Slurm that is played."""

import shlex
import sys
import time
from pathlib import Path

import pytest
from fake_slurm import Job, Outcome, ranks

from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm import record, supervised_run, supervisor
from hpc_dl.launch.slurm.batch_job import BatchJob

pytestmark = pytest.mark.system


@pytest.fixture
def job(tmp_path: Path) -> Job:
    job = Job(tmp_path)
    (job.run / "slurm").mkdir(parents=True)
    start = job.bin / "start.py"
    hurry = "names.update(CANCEL_POLL_SECONDS=0.05, LIMIT_POLL_SECONDS=0.1, KILL_TIMEOUT=0.1)"
    start.write_text(start.read_text().replace("del sys", f"{hurry}\ndel sys"))
    return job


def supervise(job: Job, step: str, *options: str) -> Outcome:
    """Run a start whose output replaces ``job.log``, as it does without ``--open-mode``."""
    words = [
        supervisor.__file__,
        "--own-script",
        "--in-shell",
        *options,
        job.run,
        job.bin / "ranks",
    ]
    line = shlex.join(["python3", "-IS", *map(str, words)])
    return job.start_script(f"exec {line} >run/job.log 2>&1", step)


def awaits(condition: str) -> str:
    return f"for _ in $(seq 600); do {condition} && break; sleep 0.1; done; {condition} || exit 9; "


def test_a_shortened_limit_is_followed(job: Job) -> None:
    job.answer("state", "JobState=RUNNING RunTime=00:00:00 TimeLimit=00:04:00")
    step = awaits("[ -s run/slurm/ranks/stop ]") + ranks("saved")
    ended = supervise(job, step, f"--time-limit={time.time() + 3600}", "--warn-seconds=300")
    assert ended[:2] == (75, "saved; requeued")


def test_a_requeue_keeps_the_earlier_log(job: Job) -> None:
    copy = job.run / "all-starts.log"
    is_copied = awaits(f"grep -q first {copy}")  # The batch node could die now.
    supervise(job, f"echo first; {is_copied}{ranks('saved')}", "--copy-log")
    supervise(job, f"echo second; {ranks('finished')}", "--copy-log")
    assert "first" not in (job.run / "job.log").read_text()
    started = "hpc-dl: started on n[1-3]"
    expected = [started, "first", "hpc-dl: saved; requeued", started, "second", "hpc-dl: finished"]
    assert copy.read_text().splitlines() == expected


def test_a_second_supervisor_ends_the_job(job: Job) -> None:
    batch_job = BatchJob("7", 0, 0.0, 3600, True, "", None, False)
    supervised_run._claim_start(job.run, batch_job)
    with pytest.raises(OptionError, match="supervise bash SCRIPT"):
        supervised_run._claim_start(job.run, batch_job)
    ended = supervise(job, awaits('grep -q scancel "$BIN/calls"'))
    assert "scancel 7" in ended.calls
    assert record.outcome(job.run) == "failed"
    assert "supervise bash SCRIPT" in ended.reason


@pytest.mark.parametrize(("end", "code"), [("pass", 0), ("raise ValueError('s3cr3t')", 1)])
def test_a_wrapper_does_not_hide_the_error_of_a_training(job: Job, end: str, code: int) -> None:
    python = shlex.quote(sys.executable)
    (job.folder / "a.py").write_text(f"from hpc_dl import world\nworld.init_framework()\n{end}")
    (job.folder / "task.sh").write_text(f"{python} a.py &\nwait\n")
    variables = "HPC_DL_MONITOR=0 HPC_DL_COMM=serial HPC_DL_STOP_FILE=$PWD/run/slurm/ranks/stop"
    ended = supervise(job, f"{variables} {python} -m hpc_dl.launch.shell --forward task.sh")
    assert ended.code == code, (job.run / "job.log").read_text()
    assert ("s3cr3t" in ended.reason) == bool(code)
    assert "s3cr3t" not in (job.run / "slurm" / "history").read_text()
