"""A worker process that runs an unguarded script again is told about the guard."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system


SCRIPT = """
import multiprocessing, pathlib
from hpc_dl.checkpoint.storage.lock import Lock

def work():
    Lock(pathlib.Path("own")).release()

if {guard}:
    with Lock(pathlib.Path("checkpoints")):
        worker = multiprocessing.get_context("spawn").Process(target=work)
        worker.start()
        worker.join()
"""


def errors(folder: Path, guard: str) -> str:
    (folder / "train.py").write_text(SCRIPT.format(guard=guard))
    command = [sys.executable, "train.py"]
    done = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=200, check=True
    )
    return done.stderr


def test_only_an_unguarded_script_is_refused(tmp_path: Path) -> None:
    assert 'under `if __name__ == "__main__":`' in errors(tmp_path, "True")
    assert errors(tmp_path, '__name__ == "__main__"') == ""
    assert (tmp_path / "own").is_dir()
