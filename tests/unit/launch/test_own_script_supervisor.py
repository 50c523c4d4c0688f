"""The supervisor of a user's own batch script, beside a Slurm that is played."""

import math
import shlex
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner
from fake_slurm import Job, Outcome, ranks

from hpc_dl.cli import main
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


def supervise(job: Job, step: str, *options: str, variables: str = "") -> Outcome:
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
    return job.start_script(f"{variables} exec {line} >run/job.log 2>&1", step)


def awaits(condition: str) -> str:
    return f"for _ in $(seq 600); do {condition} && break; sleep 0.1; done; {condition} || exit 9; "


@pytest.mark.parametrize("limit", [3600, math.inf])
def test_a_shortened_limit_is_followed(job: Job, limit: float) -> None:
    job.answer("state", "JobState=RUNNING RunTime=00:00:00 TimeLimit=00:04:00")
    step = awaits("[ -s run/slurm/ranks/stop ]") + ranks("saved")
    batch_job = BatchJob("7", 0, time.time(), limit, True, "", None, False)
    ended = supervise(job, step, *supervised_run._supervisor_options(batch_job, job.run, 1))
    assert ended[:2] == (75, "saved; requeued")


def lose_a_gpu_node(job: Job, step: str, *options: str) -> str:
    """Run a job on a Slurm that must mark n2 down before a requeue, and return the job's log."""
    job.answer("config", "SlurmdTimeout = 300\nSLURM_VERSION = 22.05.8")
    job.answer("silent", "n2")
    ended = supervise(job, step, *options, variables="SLURM_JOB_GPUS=0")
    assert ended.reason.endswith("; requeued")
    return (job.run / "job.log").read_text()


def test_a_requeue_does_not_wait_for_a_node_that_a_spare_has_replaced(job: Job) -> None:
    step = f'[ "$HPC_DL_SUPERVISED_START" = 1 ] || exit 1; {ranks("saved")}'
    log = lose_a_gpu_node(job, step, "--spare-nodes=1")
    assert "training on n1,n3" in log
    assert "waiting for Slurm" not in log


def test_the_wait_for_a_dead_node_leaves_the_notice_to_the_requeue(job: Job) -> None:
    log = lose_a_gpu_node(job, "exit 1", f"--time-limit={time.time() + 200}", "--warn-seconds=300")
    assert "lost n2; requeued" in log
    assert "waiting for Slurm" not in log


def test_a_requeue_keeps_the_earlier_log(job: Job) -> None:
    copy = job.run / "all-starts.log"
    is_copied = awaits(f"grep -q first {copy}")  # The batch node could die now.
    supervise(job, f"echo first; {is_copied}{ranks('saved')}", "--copy-log")
    supervise(job, f"echo second; {ranks('finished')}", "--copy-log")
    assert "first" not in (job.run / "job.log").read_text()
    started = "hpc-dl: started on n[1-3]"
    expected = [started, "first", "hpc-dl: saved; requeued", started, "second", "hpc-dl: finished"]
    assert copy.read_text().splitlines() == expected
    record.Record(("7",), ("train.py",), "", record.OWN_SCRIPT, {}).write(job.run)
    assert str(copy) in CliRunner().invoke(main, ["logs", str(job.run)]).stderr


def test_a_second_supervisor_ends_the_job(job: Job) -> None:
    batch_job = BatchJob("7", 0, 0.0, 3600, True, "", None, False)
    supervised_run._claim_start(job.run, batch_job)
    with pytest.raises(OptionError, match="supervise bash SCRIPT"):
        supervised_run._claim_start(job.run, batch_job)
    ended = supervise(job, awaits('grep -q scancel "$BIN/calls"'))
    assert "scancel 7" in ended.calls
    assert record.outcome(job.run) == "failed"
    assert "supervise bash SCRIPT" in ended.reason


@pytest.mark.parametrize("code", [0, 3])
def test_a_run_has_not_finished_if_its_next_command_is_refused(job: Job, code: int) -> None:
    batch_job = BatchJob("7", 0, 0.0, 3600, True, "", None, False)
    supervised_run._claim_start(job.run, batch_job)
    supervise(job, f"exit {code}" if code else ranks("finished"))
    assert record.outcome(job.run) == ("failed" if code else "finished")
    with pytest.raises(OptionError, match="supervise bash SCRIPT"):
        supervised_run._claim_start(job.run, batch_job)
    ending = record.ending(job.run)
    assert ending is not None
    assert (ending.state, ending.code) == ("failed", code or 2)  # An earlier failure is the cause.


def test_a_stop_is_not_finished_if_a_full_disk_has_emptied_its_events(job: Job) -> None:
    (job.folder / "a.py").write_text("from hpc_dl.errors import Interrupted\nraise Interrupted('')")
    variables = "HPC_DL_MONITOR=0 SLURM_PROCID=0 SLURM_STEP_ID=0 SLURM_STEP_NUM_TASKS=1"
    worker = f"{variables} {shlex.quote(sys.executable)} -m hpc_dl.launch.worker a.py"
    began = "grep -q srun run/slurm/ranks/*.began.worker.jsonl"
    supervise(job, f"{worker} && {began} && truncate --size=0 run/slurm/ranks/1.[es]*")
    assert record.outcome(job.run) == "stopped"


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
