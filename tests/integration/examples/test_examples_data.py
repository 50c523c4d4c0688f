"""The example of data runs as its docstring says."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun")]

SCRIPT = Path(__file__).parents[3] / "examples" / "data" / "resume.py"
TIMEOUT = 180


def launch(ranks: int, folder: Path, *arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", str(ranks), str(SCRIPT), *arguments],
        cwd=folder,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_no_image_is_missed_when_two_ranks_become_three(tmp_path: Path) -> None:
    first = launch(2, tmp_path, "--stop-after", "10")
    assert "steps 1 to 10 on 2 ranks" in first
    assert "300 of 1437 images once, 0 more often" in first
    second = launch(3, tmp_path)
    assert "steps 11 to 48 on 3 ranks" in second
    assert "1437 of 1437 images once, 0 more often" in second
