"""What users have from the first release goes on working: a copied job, and a run of it."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

pytest.importorskip("torch")
pytest.importorskip("sklearn")

GOLDEN = Path(__file__).parents[2] / "golden" / "release_92707bf"


def test_a_copied_job_goes_on_with_a_run_that_was_killed(tmp_path: Path) -> None:
    shutil.copy(GOLDEN / "digits.py", tmp_path)
    shutil.copytree(GOLDEN / "run", tmp_path / "runs" / "digits")
    command = "digits.py --epochs 3 --run-dir runs/digits --comm serial --checkpoint-every 60"
    done = subprocess.run(
        [sys.executable, *command.split()],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "after step 60" in done.stderr
    run = tmp_path / "runs" / "digits"
    lines = (run / "metrics.jsonl").read_text().splitlines()
    epochs = [json.loads(line)["epoch"] for line in lines]
    assert epochs == [1, 2, 3]
    assert json.loads((run / "summary.json").read_text())["test_accuracy"] > 0.9
