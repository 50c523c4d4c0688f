"""A job that is killed, or told to stop, goes on when it is called again, and ends alike."""

import os
import signal
from pathlib import Path

import pytest
from job_runs import FRAMEWORKS, TIMEOUT, RunJob

from hpc_dl.checkpoint.storage.lock import Lock
from hpc_dl.observe import read_metrics
from hpc_dl.observe.divergence import read_divergence

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

OPTIONS = ("--epochs", 2, "--checkpoint-every", 5, "--compression", "topk:ratio=0.05")
SIGNALLED = Path(__file__).with_name("signalled.py")


@pytest.mark.timeout(5 * TIMEOUT)
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.slow
def test_goes_on_to_the_same_bits(framework: str, run_job: RunJob, tmp_path: Path) -> None:
    call = ("digits", *OPTIONS, "--framework", framework)
    straight = run_job(*call)
    folder = tmp_path / "interrupted"
    killed = run_job(*call, folder=folder, by=[SIGNALLED, 7, int(signal.SIGKILL)])
    assert killed.code == 128 + signal.SIGKILL, killed.out + killed.err
    told = run_job(*call, folder=folder, by=[SIGNALLED, 21, int(signal.SIGTERM)])
    assert told.code == os.EX_TEMPFAIL, told.out + told.err
    assert "resumes after step 5 of" in told.out
    assert "run the same command again to resume" in told.out + told.err
    resumed = run_job(*call, folder=folder)
    assert "resumes after step" in resumed.out
    for same in ("weights_digest", "bytes_sent", "bytes_dense"):
        assert resumed.summary[same] == straight.summary[same]
    for one, other in zip(
        read_metrics(folder / "metrics.jsonl"),
        read_metrics(straight.folder / "metrics.jsonl"),
        strict=True,
    ):
        assert one["test_accuracy"] == other["test_accuracy"]
        assert one["loss"] == pytest.approx(other["loss"], rel=1e-6)
    again = run_job(*call, folder=folder, ranks=0)
    assert again.code == 0
    assert "is complete" in again.out


def test_a_folder_that_is_used_is_one_clear_message(run_job: RunJob, tmp_path: Path) -> None:
    with Lock(tmp_path / "checkpoints"):
        refused = run_job("digits", ranks=0, folder=tmp_path)
    assert refused.code == 1
    assert f"is used by process {os.getpid()}" in refused.err
    assert "Traceback" not in refused.err


@pytest.mark.slow
def test_saves_on_its_node_first(run_job: RunJob, tmp_path: Path) -> None:
    local = ("--checkpoint-local", tmp_path / "disk")
    done = run_job("digits", "--epochs", 1, "--checkpoint-every", 10, *local)
    assert done.code == 0, done.err
    manifests = done.folder.glob("checkpoints/step-*/manifest.json")
    newest = max(int(path.parent.name[5:14]) for path in manifests)
    assert [p.name[5:14] for p in (tmp_path / "disk").glob("*/step-*")] == [f"{newest:09d}"]


@pytest.mark.slow
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_job_that_diverges_fails_and_can_start_again(framework: str, run_job: RunJob) -> None:
    call = ("digits", "--epochs", 1, "--checkpoint-every", 5, "--framework", framework)
    diverged = run_job(*call, "--lr", 1e30)
    assert diverged.code == 1, diverged.out + diverged.err
    assert "Error: training has diverged" in diverged.err
    assert "Traceback" not in diverged.err
    assert read_divergence(diverged.folder) is not None
    assert not (diverged.folder / "summary.json").exists()
    assert run_job(*call, folder=diverged.folder).code == 0
    assert read_divergence(diverged.folder) is None
