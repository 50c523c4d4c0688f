"""The same command finds the run that it resumes."""

import logging
import os
import time
from pathlib import Path
from typing import Any

import pytest

from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.checkpoint.storage.lock import Owner
from hpc_dl.errors import OptionError
from hpc_dl.jobs.training.session import CHECKPOINTS, find_run_folder

pytestmark = pytest.mark.system

OPTIONS = {"lr": 0.1, "epochs": 3}


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def begin(given: Path | None = None, resume: str = "auto", **options: Any) -> Path:
    """Find a folder and write a checkpoint there, like a run that was stopped."""
    folder = find_run_folder("job", {**OPTIONS, **options}, given, resume).folder
    with Checkpointer(folder / CHECKPOINTS) as checkpoint:
        checkpoint.restore()
        checkpoint.save(1)
    return folder


def test_without_a_folder_the_newest_run_with_the_same_options_is_resumed() -> None:
    first = begin()
    other = begin(lr=0.2)
    assert begin() == first
    assert begin(lr=0.2) == other
    assert begin(resume="never") not in (first, other)
    (first / "summary.json").write_text("{}")
    assert begin() != first


def test_a_submitted_job_resumes_a_named_folder_with_other_options(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HPC_DL_CONTINUE_FROM", "")
    for epochs in (3, 4):
        monkeypatch.setenv("HPC_DL_RUN_DIR", str(tmp_path / f"submitted-{epochs}"))
        monkeypatch.setattr("sys.argv", ["job.py", "--run-dir=out", f"--epochs={epochs}"])
        assert begin(Path("out"), epochs=epochs).samefile("out")


def test_a_run_that_another_job_uses_is_not_resumed() -> None:
    first = begin()
    with Checkpointer(first / CHECKPOINTS):
        assert find_run_folder("job", OPTIONS, None).folder != first


@pytest.mark.parametrize("restart", [0, 1])
def test_a_run_of_a_dead_host_is_resumed(restart: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """After an hour without a heartbeat, or at once if the scheduler has restarted the job."""
    first = begin()
    lock = first / CHECKPOINTS / "lock.7" / "owner.json"
    lock.parent.mkdir()
    lock.write_bytes(Owner.this("4711")._replace(host="node9", machine="another").encode())
    if restart:
        monkeypatch.setenv("SLURM_JOB_ID", "4711")
        monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    else:
        os.utime(lock, (time.time() - 3600,) * 2)
    assert find_run_folder("job", OPTIONS, None).folder == first


def test_the_folder_of_a_running_job_stays_as_it_is(tmp_path: Path) -> None:
    mine = begin(tmp_path / "mine")
    before = (mine / "options.json").read_bytes()
    with Checkpointer(mine / CHECKPOINTS), pytest.raises(CheckpointError, match="is used by"):
        find_run_folder("job", {**OPTIONS, "lr": 0.2}, mine)
    assert (mine / "options.json").read_bytes() == before


def test_an_extended_run_is_complete_only_at_its_new_end(tmp_path: Path) -> None:
    mine, longer = begin(tmp_path / "mine"), {**OPTIONS, "epochs": 9}
    (mine / "summary.json").write_text("{}")
    with pytest.raises(OptionError, match=r"--resume 7: .* available: 1$"):
        find_run_folder("job", longer, mine, "7")
    assert find_run_folder("job", OPTIONS, mine).complete
    assert not find_run_folder("job", longer, mine, "1").complete
    assert not find_run_folder("job", longer, mine).complete


def test_a_run_without_a_checkpoint_is_not_resumed() -> None:
    first = find_run_folder("job", OPTIONS, None).folder
    assert find_run_folder("job", OPTIONS, None).folder != first


def test_a_complete_run_is_not_run_again(tmp_path: Path) -> None:
    mine = tmp_path / "mine"
    assert begin(mine) == mine
    assert not find_run_folder("job", OPTIONS, mine).complete
    (mine / "summary.json").write_text("{}")
    assert find_run_folder("job", OPTIONS, mine).complete
    with pytest.raises(OptionError, match=r"lr=0.2 instead of 0.1"):
        find_run_folder("job", {**OPTIONS, "lr": 0.2}, mine)
    with pytest.raises(OptionError, match=r"holds the summary.json"):
        find_run_folder("job", OPTIONS, mine, "never")


def test_changed_options_are_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    begin(tmp_path / "mine")
    with caplog.at_level(logging.WARNING):
        begin(tmp_path / "mine", epochs=5)
        assert "resumes with epochs=5 instead of 3" in caplog.text
        caplog.clear()
        begin(tmp_path / "mine", epochs=5)
        assert caplog.text == ""
