"""The tasks of a sweep never share checkpoints, whichever code saves them."""

import logging
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from hpc_dl.checkpoint import Checkpointer, CheckpointError, Store

pytestmark = pytest.mark.system

#: Makes this process the task with an index and a learning rate.
Become = Callable[..., None]


@pytest.fixture
def become(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Become:
    monkeypatch.chdir(tmp_path)

    def start(index: int | None, lr: float | None = None, run: str = "sweep", *more: str) -> None:
        settings = [] if lr is None else [f"--lr={lr}"]
        folder = tmp_path / run / ("" if index is None else str(index))
        folder.mkdir(parents=True, exist_ok=True)
        monkeypatch.setattr(sys, "argv", ["train.py", *more, *settings])
        monkeypatch.setenv("HPC_DL_RUN_DIR", str(folder))
        monkeypatch.setenv("HPC_DL_TASK", "" if index is None else str(folder))
        monkeypatch.setenv("HPC_DL_TASK_SETTINGS", " ".join(settings))

    return start


def train(directory: str | Path, lr: float, **options: Any) -> tuple[int, float]:
    """Train for one more step; return the step that was resumed and the learning rate in use."""
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=lr)
    with Checkpointer(directory, **options).track(optimizer=optimizer) as checkpoint:
        done = checkpoint.restore() or 0
        checkpoint.save(done + 1)
    return done, optimizer.param_groups[0]["lr"]


@pytest.mark.slow
@pytest.mark.parametrize("named", ["relative", "absolute", "linked", "node-local", "plain array"])
def test_each_task_resumes_its_own_checkpoints(become: Become, tmp_path: Path, named: str) -> None:
    options = {"node_local": tmp_path / "disk"} if named == "node-local" else {}
    (tmp_path / "saved").mkdir()
    (tmp_path / "link").symlink_to("saved")
    second = {"absolute": tmp_path / "saved", "linked": "link"}.get(named, "saved")
    tasks = [(0, 0.1, "saved"), (1, 0.2, second), (2, 0.3, second)]
    # A restart, and then a new sweep, in which the tasks start in another order.
    for done, (run, order) in enumerate([("a", 1), ("a", -1), ("b", -1)]):
        for index, lr, directory in tasks[::order]:
            become(index, None if named == "plain array" else lr, run)
            assert train(directory, lr, **options) == (done, lr)


def test_a_directory_that_only_one_task_names_stays_where_it_is(become: Become) -> None:
    for index, lr in enumerate((0.1, 0.2)):
        become(index, lr)
        for directory in (f"saved/{lr}", f"sweep/{index}/checkpoints"):
            train(directory, lr)
            assert len(Store(Path(directory)).entries()) == 1


def test_a_sweep_of_an_earlier_release_resumes(
    become: Become, monkeypatch: pytest.MonkeyPatch
) -> None:
    become(None, 0.1)
    monkeypatch.delenv("HPC_DL_RUN_DIR")  # Its manifests name only their command.
    train("saved", 0.1)
    become(1, 0.2)
    assert train("saved", 0.2) == (0, 0.2)
    become(0, 0.1)
    assert train("saved", 0.1) == (1, 0.1)


def test_checkpoints_of_another_command_are_refused_unless_they_are_shared(
    become: Become, monkeypatch: pytest.MonkeyPatch
) -> None:
    become(None, None, "base", "--pretrain")
    train("saved", 0.5)
    become(0, 0.1)
    with pytest.raises(CheckpointError, match=r"differ in --lr, --pretrain,.*HPC_DL_RUN_DIR"):
        train("saved", 0.1)
    monkeypatch.setenv("HPC_DL_SHARED_PATHS", "other:saved")
    for index in range(2):
        become(index, 0.1)
        assert train("saved", 0.1) == (index + 1, 0.1)  # The task keeps its own rate.


def test_a_new_run_logs_whose_checkpoint_it_continues_from(
    become: Become, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: Any
) -> None:
    monkeypatch.setattr(logging.getLogger("hpc_dl"), "propagate", True)
    for done, run in enumerate(("first", "first", "second", "second")):
        become(None, 0.1, run)
        caplog.clear()
        assert train("saved", 0.1)[0] == done
        assert (f"by the run {tmp_path}/first" in caplog.text) == (done == 2)


@pytest.mark.slow
@pytest.mark.parametrize("marked", ["not slow", pytest.param("slow", marks=pytest.mark.slow)])
def test_the_files_of_a_script_are_guarded(marked: str, tmp_path: Path) -> None:
    """The cases need a process of their own, because an audit hook cannot be removed."""
    cases = Path(__file__).with_name("sweep_guard_cases.py")
    command = [sys.executable, "-m", "pytest", "-q", "-m", marked, f"--basetemp={tmp_path}", cases]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
