"""A job that has trained starts again only if it has declared that it resumes."""

import io
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from fake_slurm import Job, ranks, reports

from hpc_dl.launch.driver import request
from hpc_dl.launch.driver.job_result import JobResult
from hpc_dl.launch.restarts.diagnosis import Failure
from hpc_dl.launch.restarts.ending import (
    DEVICE_ERROR,
    ERROR,
    FAILED,
    HANG,
    NODE_FAILURE,
    PREEMPTION,
    STOPPED,
    TIME_LIMIT,
    Ending,
)
from hpc_dl.launch.restarts.evidence import Reports, read_reports
from hpc_dl.launch.restarts.policy import END, UNDECLARED, Restarts, decide
from hpc_dl.launch.slurm import record
from unit.launch.test_slurm_submission import here, hpc_dl, no_package_list  # noqa: F401

pytestmark = pytest.mark.system

TIMED_OUT = "JobState=COMPLETING Reason=TimeLimit"
PREEMPTED = "JobState=RUNNING Reason=None PreemptTime=2026-12-24T12:00:00"
TRAINS = reports("trained")
#: Slurm kills the supervisor with its node.
DIES = "kill -KILL $HPC_DL_SUPERVISOR"


@pytest.fixture
def job(tmp_path: Path) -> Job:
    return Job(tmp_path)


def requeued(job: Job, **settings: object) -> str:
    """Return the job script of a second start."""
    return job.render(**settings).replace("\n", "\nexport SLURM_RESTART_COUNT=1\n", 1)


def worker(job: Job, source: str) -> str:
    """Return a rank that runs a script, in which ``ask`` sends the time limit's warning."""
    prelude = (
        "import os, signal, sys, time\nfrom hpc_dl.health.instrumentation import note_training\n"
        "def ask(number): os.kill(int(os.environ['HPC_DL_SUPERVISOR']), number)\n"
    )
    (job.folder / "script.py").write_text(prelude + source)
    command = shlex.join([sys.executable, "-m", "hpc_dl.launch.worker", "script.py"])
    return f"SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=1 HPC_DL_MONITOR=0 exec {command}"


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize(
    ("state", "cause"),
    [
        *((STOPPED, cause) for cause in (TIME_LIMIT, PREEMPTION)),
        *((FAILED, cause) for cause in (HANG, DEVICE_ERROR, NODE_FAILURE, ERROR)),
    ],
)
def test_no_ending_restarts_an_undeclared_job(state: str, cause: str, in_place: bool) -> None:
    ending = Ending(state, 9, "why", cause)
    counts = Restarts(after_errors=True, in_place=in_place)
    assert decide(ending, counts).action != END
    decision = decide(ending, counts._replace(remedy="pass --resumes"))
    assert (decision.action, decision.exit_code) == (END, 9)
    assert decision.reason.endswith("pass --resumes")


def test_the_flag_is_not_named_where_it_would_not_help() -> None:
    counts = Restarts(remedy="pass --resumes")
    assert decide(Ending(FAILED, 1, "a bug", ERROR), counts).reason == "a bug"
    stop = Ending(STOPPED, 75, "stopped", TIME_LIMIT)
    assert "--resumes" not in decide(stop, counts._replace(may_requeue=False)).reason


@pytest.mark.parametrize(
    ("step", "resumes", "is_requeued"),
    [
        (f"{TRAINS}exit 143", False, False),
        (f"{TRAINS}{reports('saved')}exit 143", False, False),
        (f"{TRAINS}{ranks('stopped')}", False, False),  # in a handler for SIGTERM
        ("exit 143", False, True),
        (f"{TRAINS}exit 143", True, True),
        (f"{reports('resumes')}{TRAINS}exit 143", False, True),
        (f"{TRAINS}exit 75", False, True),
    ],
)
def test_what_declares(job: Job, step: str, resumes: bool, is_requeued: bool) -> None:
    job.answer("state", PREEMPTED)
    ended = job.start(step, resumes=resumes)
    assert ("scontrol requeue" in ended.calls) == is_requeued
    assert (f"`hpc-dl resume {job.run} --resumes`" in ended.reason) != is_requeued


def test_a_handler_that_has_taken_the_request_declares_for_later_starts(job: Job) -> None:
    source = "signal.signal(signal.SIGUSR1, lambda *_: sys.exit())\n"
    source += "note_training(); ask(signal.SIGUSR1); time.sleep(100)"
    assert job.start(worker(job, source)).reason.endswith("; requeued")
    job.answer("silent", "n2")
    assert job.start_script(requeued(job), f"{TRAINS}exit 1").reason == "lost n2; requeued"


def test_a_script_that_has_used_up_its_time_counts_as_trained(job: Job) -> None:
    job.answer("state", TIMED_OUT)
    assert UNDECLARED in job.start(worker(job, "os.kill(os.getpid(), signal.SIGTERM)")).reason


def test_a_declaration_does_not_pass_to_the_next_job(job: Job) -> None:
    assert job.start(f"{reports('resumes')}exit 3").code == 3
    job.answer("state", PREEMPTED)
    script = job.render().replace("\n", "\nexport SLURM_JOB_ID=8\n", 1)
    assert UNDECLARED in job.start_script(script, f"{TRAINS}exit 143").reason


@pytest.mark.parametrize("end", [DIES, "exit 143"])
@pytest.mark.parametrize(
    ("before", "runs"), [(TRAINS, False), ("", True), (reports("resumes") + TRAINS, True)]
)
def test_a_job_that_slurm_requeues_ends_before_its_script(
    job: Job, before: str, end: str, runs: bool
) -> None:
    job.start(before + end)
    ended = job.start_script(requeued(job), f"touch ran; {ranks('finished')}")
    assert (job.folder / "ran").exists() == runs
    assert ("--resumes" in record.ending(job.run).message) != runs
    assert ended.code == (0 if runs else 75)


def test_a_chain_ends_and_can_be_resumed(job: Job) -> None:
    job.answer("pending", "8")
    job.start(TRAINS + DIES, "chain")
    ended = job.start("touch ran", "chain")
    assert UNDECLARED in ended.reason
    assert "scancel --state=PENDING" in ended.calls
    assert not (job.folder / "ran").exists()
    assert job.start(ranks("finished"), "chain").reason == "finished"


@pytest.mark.parametrize(("declares", "times"), [("", 1), (reports("resumes"), 0)])
def test_the_job_says_so_once_while_it_trains(job: Job, declares: str, times: int) -> None:
    start = job.bin / "start.py"
    # Each round of the supervisor's loop leaves a line.
    counts = "names['KILL_TIMEOUT'] = 0.1\n"
    counts += "names['Supervisor'].keep_log = lambda _: print(file=open('rounds', 'a'))\n"
    start.write_text(start.read_text().replace("del sys", f"{counts}del sys"))
    waits = ': >rounds; until [ "$(wc -l <rounds)" -gt 3 ]; do sleep 0.02; done; '
    script = job.render().replace("\n", "\nexec >>log\n", 1)
    job.start_script(script, declares + TRAINS + waits + ranks("finished"))
    assert (job.folder / "log").read_text().count("--resumes") == times


@pytest.mark.parametrize(
    ("step", "gives_up"), [(reports("resumes") + TRAINS, True), (TRAINS, False), ("", True)]
)
def test_a_loop_without_progress_is_bounded(job: Job, step: str, gives_up: bool) -> None:
    """Of a script with its own save code, it is known only that it has trained."""
    (job.run / "slurm").mkdir(parents=True)
    (job.run / "slurm" / "unsaved").write_text("7 0\n" * 4)
    job.answer("silent", "n2")
    assert ("giving up" in job.start(f"{step}exit 1", resumes=True).reason) == gives_up


def test_a_save_on_sigterm_is_progress(job: Job) -> None:
    job.answer("state", TIMED_OUT)
    step = f"{reports('resumes')}exit 143"
    job.start(step)
    # The supervisor does not wait for the ranks at the time limit.
    subprocess.run(["sh", "-c", reports("saved")], cwd=job.folder, timeout=60, check=True)
    job.start(step)
    assert len((job.run / "slurm" / "unsaved").read_text().splitlines()) == 1


@pytest.mark.usefixtures("here")
def test_resume_adds_the_flag() -> None:
    Path("train.py").touch()
    assert hpc_dl("submit", "train.py", "--run-dir", "run").exit_code == 0
    assert "--resumes" not in Path("run/job.sbatch").read_text()
    done = hpc_dl("resume", "run", "--resumes")
    assert done.exit_code == 0, done.output
    assert " --resumes " in Path("run/job.sbatch").read_text()
    assert json.loads(Path("run/submit.json").read_text())["settings"]["resumes"]


@pytest.mark.parametrize(
    ("script", "is_writable", "starts"),
    [("train", True, 2), ("train", False, 1), ("hpc_dl.launch.program", True, 1)],
)
def test_launch_does_not_restart_a_job_that_cannot_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, is_writable: bool, starts: int
) -> None:
    hung = JobResult(70, "hung", failure=Failure(HANG, "hung"))
    launch = mock.Mock(side_effect=[hung, JobResult(0, "")])
    monkeypatch.setattr(request, "launch", launch)
    monkeypatch.setattr(request, "FIRST_PAUSE", 0)
    monkeypatch.setattr(os, "access", lambda *_: is_writable)
    given = request.Request(script, module=True, environment={"HPC_DL_RUN_DIR": str(tmp_path)})
    request.launch_with_restarts(given, 0, io.BytesIO(), io.BytesIO(), recoveries=3)
    assert launch.call_count == starts


TRAININGS = {
    "torch": "import torch; sgd = torch.optim.SGD([torch.ones(1)])\nbefore(); sgd.step()",
    "tensorflow": "import tensorflow as tf\nbefore()\n"
    "def step():\n    with tf.GradientTape(): pass\ntf.function(step)()",
    "jax": "import jax; step = jax.jit(jax.grad(lambda x: x * x))\nbefore(); step(1.0)",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TRAININGS)
def test_training_is_reported_at_its_first_step(job: Job, name: str) -> None:
    pytest.importorskip(name)
    before = "def before(): assert not os.path.exists('run/saves.jsonl')\n"
    assert job.start(worker(job, before + TRAININGS[name])).reason == "finished"
    assert read_reports(str(job.run), 0) == Reports(has_trained=True)
