"""``fit`` resumes exactly, and metrics and layers are right across ranks, in each Keras."""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import in_turn
import pytest
from in_turn import Script

SUPPORT = Path(__file__).parents[2] / "support"
DIFFERENTIAL, ACROSS_RANKS = SUPPORT / "keras_differential.py", SUPPORT / "keras_across_ranks.py"
VARIABLES = {
    "torch": {"KERAS_BACKEND": "torch", "TF_USE_LEGACY_KERAS": "0"},
    "tensorflow": {"KERAS_BACKEND": "tensorflow", "TF_USE_LEGACY_KERAS": "0"},
    "tf_keras": {"KERAS_BACKEND": "tensorflow", "TF_USE_LEGACY_KERAS": "1"},
}


def run(folder: Path, package: str, mode: str, timeout: float) -> None:
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    scripts = {"ranks": Script(folder, [ACROSS_RANKS]), mode: Script(folder, [DIFFERENTIAL, mode])}
    said = in_turn.run(scripts, 2, timeout, **VARIABLES[package])
    assert list(said) == list(scripts), said
    for output in said.values():
        assert "passed " in output, output
        assert "FAILED" not in output, output
        assert "Traceback" not in output, output


@pytest.mark.parametrize("package", ["torch", "tf_keras"])
def test_a_selection(tmp_path: Path, package: str) -> None:
    run(tmp_path, package, "quick", 280)


@pytest.mark.slow
@pytest.mark.timeout(1900)
@pytest.mark.parametrize("package", VARIABLES)
def test_every_case(tmp_path: Path, package: str) -> None:
    run(tmp_path, package, "all", 1800)


@pytest.mark.slow
def test_signals_stop_each_fit_and_other_ranks_resume_it(tmp_path: Path) -> None:
    def launch(ranks: int) -> subprocess.CompletedProcess[str]:
        command = ["-m", "hpc_dl.cli", "launch", "-n", str(ranks), DIFFERENTIAL, "signal", tmp_path]
        return subprocess.run(
            [sys.executable, *command],
            cwd=tmp_path,
            env=os.environ | VARIABLES["torch"],
            capture_output=True,
            text=True,
            timeout=140,
            check=False,
        )

    starts = [launch(ranks) for ranks in (2, 1, 2)]
    assert [start.returncode for start in starts] == [75, 75, 0], starts
    assert starts[-1].stdout.count("epochs [[0], [0]]") == 2
    assert starts[-1].stderr.count("not reproducible") == 1
