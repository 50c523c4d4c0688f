"""An interrupted job continues by itself, and ends with bitwise the same weights."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from disturbances import (
    LOSING,
    SHORT,
    STEPS,
    TRAINING,
    Disturbed,
    digest,
    first_steps,
    hold,
    log_of,
    wait_for_the_end,
)
from slurm_cluster import DIGITS, TIMEOUT, Cluster
from waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

SLOWLY = Path(__file__).with_name("slowly.py")
#: Runs on until it is preempted; the second time it finishes.
PREEMPTED = """\
import os, time
print("start", "HPC_DL_STARTED_BEFORE" in os.environ, flush=True)
if "HPC_DL_STARTED_BEFORE" not in os.environ:
    time.sleep(1000)
"""


@pytest.fixture(scope="module")
def weights(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the digest of the weights of a training on two ranks that nothing disturbs."""
    run = tmp_path_factory.mktemp("undisturbed")
    command = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "2"]
    command += [f"--env=HPC_DL_RUN_DIR={run}", str(TRAINING), str(STEPS), "0"]
    subprocess.run(command, timeout=TIMEOUT, check=True)
    return digest(run)


@pytest.mark.parametrize("name", SHORT)
@pytest.mark.promise(
    "Slurm jobs resume", "requeues the job after time limits, preemption and node failures"
)
def test_the_end_of_its_time(disturbed: Disturbed, weights: str, name: str) -> None:
    """A job that goes back into the queue, and jobs that follow each other."""
    run = disturbed.folder / name
    wait_for_the_end(run)
    assert digest(run) == weights
    first, second, *_ = first_steps(run)
    assert first == 0 < second


def test_ranks_that_ignore_the_signal_to_save(disturbed: Disturbed) -> None:
    run = disturbed.folder / "ignoring"
    wait_for_the_end(run)
    assert "reached its time limit before it had saved; requeued" in log_of(run)


@pytest.mark.parametrize("name", LOSING)
@pytest.mark.promise(
    "Slurm jobs resume", "requeues the job after time limits, preemption and node failures"
)
def test_a_node_loses_its_power(disturbed: Disturbed, weights: str, name: str) -> None:
    run = disturbed.folder / name
    lost = disturbed.lost.result(2 * TIMEOUT)[name]
    wait_for_the_end(run)
    assert digest(run) == weights
    assert first_steps(run)[-1] > 0
    assert set((run / "slurm" / "excluded").read_text().split()) == set(lost)


def test_a_spare_node_steps_in(disturbed: Disturbed) -> None:
    """In the same job: only when it loses its first node does it go back into the queue."""
    run = disturbed.folder / "elastic"
    second, first = disturbed.lost.result(2 * TIMEOUT)["elastic"]
    wait_for_the_end(run)
    before, after = log_of(run).split(f"lost {second}; continuing on the other nodes")
    assert before.count("hpc-dl: started on") == 1
    goes_on, _ = after.split("hpc-dl: started on", 1)
    assert "begins at step" in goes_on
    assert first in before


@contextmanager
def preempted(cluster: Cluster, job: str) -> Iterator[None]:
    """Preempt a job, enter during its grace time, and then wait for the urgent job to end."""
    urgent = ("srun", "--partition=high", "--nodes=4", "--exclusive", "true")
    with subprocess.Popen(urgent, env=cluster.environment) as other:
        assert wait_until(
            lambda: "PreemptTime=None" not in cluster.slurm("scontrol", "show", "job", job), TIMEOUT
        )
        yield
        assert other.wait(TIMEOUT) == 0


@pytest.mark.promise(
    "Slurm jobs resume", "requeues the job after time limits, preemption and node failures"
)
def test_a_preempted_job_saves_and_resumes(cluster: Cluster, tmp_path: Path, weights: str) -> None:
    run = tmp_path / "run"
    held = hold(run)
    options = ("--nodes=2", "--set=preflight=false", "--sbatch-arg=--exclusive", "--run-dir=run")
    cluster.submit(tmp_path, TRAINING, *options, "--", STEPS, 0.05)
    (job,) = json.loads((run / "submit.json").read_text())["jobs"]
    assert wait_until(lambda: any(run.glob("checkpoints/*/manifest.json")), TIMEOUT), log_of(run)
    with preempted(cluster, job):
        held.unlink()
    wait_for_the_end(run)
    assert "hpc-dl: saved; requeued" in log_of(run)
    first, second = first_steps(run)
    assert first == 0 < second
    assert digest(run) == weights


@pytest.mark.slow
def test_another_job_needs_its_nodes(cluster: Cluster, tmp_path: Path, digits: Path) -> None:
    script, *size = DIGITS.before
    options = (*size, "--sbatch-arg=--exclusive", "--run-dir", "run")
    # Else it might be through before the signal has reached its ranks.
    cluster.submit(tmp_path, SLOWLY, *options, "--", script, *DIGITS.after[1:])
    run = tmp_path / "run"
    (job,) = json.loads((run / "submit.json").read_text())["jobs"]
    assert wait_until((run / "position.json").exists, TIMEOUT), log_of(run)
    # It holds still until the other job is there, or it might be through before.
    cluster.slurm("scancel", "--signal=STOP", job)
    with preempted(cluster, job):
        cluster.slurm("scancel", "--signal=CONT", job)
    wait_for_the_end(run)
    assert "hpc-dl: saved; requeued" in log_of(run)
    assert digest(run) == digest(digits)


@pytest.mark.slow
def test_preemption_without_a_grace_time(cluster: Cluster, tmp_path: Path) -> None:
    """With PreemptMode=CANCEL, Slurm does not requeue the job."""
    (tmp_path / "preempted.py").write_text(PREEMPTED)
    options = ("--partition", "cancel", "--set", "preflight=false", "--run-dir", "run")
    cluster.submit(tmp_path, "preempted.py", *options)
    run = tmp_path / "run"
    assert wait_until(lambda: "start False" in log_of(run), TIMEOUT), log_of(run)
    cluster.slurm("srun", "--partition=high", "--nodes=4", "--exclusive", "true")
    wait_for_the_end(run)
    assert "; requeued" in log_of(run)
    assert "start True" in log_of(run)
