"""A user sees how jobs are going, and ends them, without reading a log."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from disturbances import TRAINING, hold, log_of
from slurm_cluster import TIMEOUT, Cluster
from waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

PLAIN = ("--set", "preflight=false")

#: Waits for the file ``go``, says so, and ends well.
WAITS = """\
import pathlib, time
print("waiting", flush=True)
while not pathlib.Path("go").exists():
    time.sleep(0.1)
print("gone", flush=True)
"""


def status(cluster: Cluster, folder: Path, run: str) -> dict[str, object]:
    done = cluster.hpc_dl(folder, "status", run, "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)[0]  # type: ignore[no-any-return]


def reaches(cluster: Cluster, folder: Path, run: str, state: str) -> bool:
    return wait_until(lambda: status(cluster, folder, run)["state"] == state, TIMEOUT)


def start(cluster: Cluster, folder: Path, run: str, *more: object) -> None:
    (folder / "waits.py").write_text(WAITS)
    cluster.submit(folder, "waits.py", *PLAIN, "--run-dir", run, *more)


def test_logs_follow_a_job_to_its_end(cluster: Cluster, tmp_path: Path) -> None:
    start(cluster, tmp_path, "runs/a")
    follower = subprocess.Popen(
        [sys.executable, "-m", "hpc_dl.cli", "logs", "-f"],
        cwd=tmp_path,
        env=cluster.environment,
        stdout=subprocess.PIPE,
        text=True,
    )
    with follower:
        assert follower.stdout is not None
        lines = iter(follower.stdout.readline, "")
        assert any("waiting" in line for line in lines)
        (tmp_path / "go").touch()
        assert any("gone" in line for line in lines)
        assert any("hpc-dl: finished" in line for line in lines)
        assert follower.wait(TIMEOUT) == 0


@pytest.mark.slow
def test_one_waits_for_another_and_both_are_cancelled(cluster: Cluster, tmp_path: Path) -> None:
    start(cluster, tmp_path, "a")
    start(cluster, tmp_path, "b", "--after", "a")
    assert reaches(cluster, tmp_path, "a", "running")
    waiting = status(cluster, tmp_path, "b")
    assert (waiting["state"], waiting["said"]) == ("pending", "waiting for another job")
    for run in ("a", "b"):
        assert cluster.hpc_dl(tmp_path, "cancel", run).returncode == 0
        assert reaches(cluster, tmp_path, run, "cancelled")
    again = cluster.hpc_dl(tmp_path, "cancel", "a")
    assert again.returncode == 2
    assert "nothing to cancel" in again.stderr


@pytest.mark.slow
def test_a_cancelled_training_stays_so_until_it_is_resumed(
    cluster: Cluster, tmp_path: Path
) -> None:
    run = tmp_path / "run"
    held = hold(run)
    cluster.submit(tmp_path, TRAINING, *PLAIN, "--run-dir", "run", "--", 100, 0.1)
    assert wait_until(lambda: any(run.glob("checkpoints/*/manifest.json")), TIMEOUT)
    assert cluster.hpc_dl(tmp_path, "cancel", "run").returncode == 0
    assert reaches(cluster, tmp_path, "run", "cancelled")
    held.unlink()
    assert cluster.hpc_dl(tmp_path, "resume", "run", "--wait").returncode == 0
    log = (run / "job.log").read_text()
    assert log.count("begins at step") == 2
    assert log.count("begins at step 0 ") == 1


@pytest.mark.slow
def test_a_run_directory_belongs_to_one_job(cluster: Cluster, tmp_path: Path) -> None:
    """Of the tool, which asks first, and of a script that was handed in twice."""
    start(cluster, tmp_path, "run")
    assert reaches(cluster, tmp_path, "run", "running")
    # Slurm says so before the job has claimed the directory.
    assert wait_until(lambda: "waiting" in log_of(tmp_path / "run"), TIMEOUT)
    owner = json.loads((tmp_path / "run" / "submit.json").read_text())["jobs"][0]
    refused = cluster.hpc_dl(tmp_path, "submit", "waits.py", *PLAIN, "--run-dir", "run")
    assert refused.returncode == 2
    assert f"job {owner} (running) uses" in refused.stderr
    second = cluster.run(["sbatch", "--wait", "--output=second", "run/job.sbatch"], folder=tmp_path)
    assert second.returncode == 2
    assert f"job {owner} uses" in (tmp_path / "second").read_text()
    (tmp_path / "go").touch()
    assert reaches(cluster, tmp_path, "run", "finished")


@pytest.mark.slow
def test_the_controller_goes_away_and_comes_back(cluster: Cluster, tmp_path: Path) -> None:
    start(cluster, tmp_path, "run")
    log = tmp_path / "run" / "job.log"
    assert wait_until(lambda: log.exists() and "waiting" in log.read_text(), TIMEOUT)
    cluster.stop_controller()
    try:
        done = cluster.hpc_dl(tmp_path, "status", "run")
        assert done.returncode == 1
        assert "check it with `scontrol ping`" in done.stderr
        (tmp_path / "go").touch()
        assert wait_until(lambda: "gone" in log.read_text(), TIMEOUT)
    finally:
        cluster.start_controller()
    assert wait_until(lambda: cluster.run(["scontrol", "ping"]).returncode == 0, TIMEOUT)
    assert reaches(cluster, tmp_path, "run", "finished")


@pytest.mark.slow
def test_a_full_disk_ends_the_job_with_its_reason(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "fill.py").write_text(
        "import os, pathlib\n"
        "folder = pathlib.Path(os.environ['HPC_DL_RUN_DIR'])\n"
        "(folder / 'large').write_bytes(bytes(1 << 20))\n"
    )
    run = cluster.small_disk / "run"
    done = cluster.hpc_dl(tmp_path, "submit", "fill.py", *PLAIN, "--run-dir", run, "--wait")
    assert done.returncode == 1
    assert "No space left on device" in done.stderr, done.stderr
