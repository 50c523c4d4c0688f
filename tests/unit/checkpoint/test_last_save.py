"""However a script ends, its steps are saved, or its exit code says that they are not."""

import shutil
import subprocess
import sys
import textwrap

import pytest

from hpc_dl.checkpoint import Checkpointer, CheckpointError, Store
from hpc_dl.checkpoint.storage.lock import Lock

pytestmark = pytest.mark.system

START = """
import resource, sys
import numpy as np
from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer

world.init_framework(None)
checkpoint = Checkpointer("checkpoints").track(model={"weight": np.ones(500_000)})

def train():
    for _ in range(checkpoint.restore() or 0, 3):
        checkpoint.step()
    if "full" in sys.argv:
        resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, 1_000_000))
"""
NORMAL_ENDS = {
    "exit in the block": "with checkpoint:\n    train()\n    sys.exit(0)",
    "no close": "train()",
    "save without close": "train()\ncheckpoint.save()",
    "exit without close": "train()\nsys.exit()",
    "shutdown without close": "train()\nworld.shutdown()",
}
FAILURES = {
    "exception without close": "train()\nraise ValueError",
    "exit code without close": "train()\nsys.exit(1)",
    "SystemExit without close": "train()\nraise SystemExit('failed')",
    "close in finally": "try:\n    train()\n    raise ValueError\nfinally:\n    checkpoint.close()",
}
WORKER = ["-m", "hpc_dl.launch.worker"]
TWO_RANKS = ["-m", "hpc_dl.cli", "launch", "-n", "2"]


def run(folder, ending, *arguments, starter=()):
    """Return the finished process, and the steps that it has saved."""
    (folder / "train.py").write_text(textwrap.dedent(START) + ending)
    command = [sys.executable, *starter, "train.py", *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120)
    return done, steps_of(folder / "checkpoints")


def steps_of(root):
    return [entry.step for entry in Store(root).entries()]


CASES = [*((name, []) for name in NORMAL_ENDS), ("no close", WORKER), ("no close", TWO_RANKS)]


@pytest.mark.parametrize(("name", "starter"), CASES)
def test_a_normal_end_saves_once(tmp_path, name, starter):
    done, steps = run(tmp_path, NORMAL_ENDS[name], starter=starter)
    results = steps_of(Store(tmp_path / "checkpoints").named("end-of-training").root)
    # Without a save or a block, nothing tells that the final state is that of the last step.
    is_of_step = name in ("exit in the block", "save without close")
    assert done.returncode == 0, done.stderr
    assert (steps, results) == (([3], []) if is_of_step else ([], [3]))


@pytest.mark.parametrize(("name", "starter"), CASES)
def test_a_failed_last_save_fails_the_process(tmp_path, name, starter):
    done, steps = run(tmp_path, NORMAL_ENDS[name], "full", starter=starter)
    assert (done.returncode, steps) == (1, [])
    assert "File too large" in done.stderr


@pytest.mark.parametrize("name", FAILURES)
def test_a_failure_saves_no_half_finished_step(tmp_path, name):
    done, steps = run(tmp_path, FAILURES[name])
    assert (done.returncode, steps) == (1, [])


def test_a_training_within_an_exception_handler_saves(tmp_path):
    try:
        raise MemoryError
    except MemoryError:
        with Checkpointer(tmp_path).track(values={}) as checkpoint:
            checkpoint.step()
    assert steps_of(tmp_path) == [1]


def test_a_start_that_trains_nothing_saves_nothing(tmp_path):
    values = {}
    for _ in range(2):
        with Checkpointer(tmp_path).track(values=values) as checkpoint:
            for _ in range(checkpoint.restore() or 0, 3):
                checkpoint.step()
    assert steps_of(tmp_path) == [3]


@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.parametrize("way", ["chdir", "removed", "emptied", "renamed"])
def test_the_last_save_goes_to_the_directory_that_was_opened(tmp_path, monkeypatch, way, is_saved):
    monkeypatch.chdir(tmp_path)
    root = tmp_path / "checkpoints"
    with Checkpointer("checkpoints").track(values={}) as checkpoint:
        checkpoint.step()
        if is_saved:
            checkpoint.save()
            checkpoint.wait()
        if way == "chdir":
            monkeypatch.chdir(root)
        elif way == "renamed":
            root.rename("old")
        else:
            shutil.rmtree(root)
        if way == "emptied":
            root.mkdir()
    assert steps_of(root) == [1]


def test_a_removed_directory_that_another_job_has_locked_is_left_to_it(tmp_path):
    root = tmp_path / "checkpoints"
    checkpoint = Checkpointer(root).track(values={})
    checkpoint.step()
    shutil.rmtree(root)
    with Lock(root), pytest.raises(CheckpointError, match="lost the lock"):
        checkpoint.close()
    assert steps_of(root) == []
