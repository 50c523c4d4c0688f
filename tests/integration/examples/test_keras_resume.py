"""``fit`` resumes exactly, and metrics and layers are right across ranks, in each Keras."""

import os
import subprocess
import sys
from pathlib import Path

import in_turn
import pytest
from harness.components import require
from in_turn import Script

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

SUPPORT = Path(__file__).parents[2] / "support"
DIFFERENTIAL, ACROSS_RANKS = SUPPORT / "keras_differential.py", SUPPORT / "keras_across_ranks.py"
VARIABLES = {
    "torch": {"KERAS_BACKEND": "torch", "TF_USE_LEGACY_KERAS": "0"},
    "tensorflow": {"KERAS_BACKEND": "tensorflow", "TF_USE_LEGACY_KERAS": "0"},
    "tf_keras": {"KERAS_BACKEND": "tensorflow", "TF_USE_LEGACY_KERAS": "1"},
    "jax": {"KERAS_BACKEND": "jax", "TF_USE_LEGACY_KERAS": "0"},
}


def run(folder: Path, package: str, mode: str, timeout: float, *cases: str, ranks: int = 2) -> None:
    require(package)
    scripts = {} if cases or package == "jax" else {"ranks": Script(folder, [ACROSS_RANKS])}
    scripts[mode] = Script(folder, [DIFFERENTIAL, mode, *cases])
    said = in_turn.run(scripts, ranks, timeout, **VARIABLES[package])
    assert list(said) == list(scripts), said
    for output in said.values():
        assert "passed " in output, output
        assert "FAILED" not in output, output
        assert "Traceback" not in output, output


@pytest.mark.promise("on TensorFlow, JAX or PyTorch, and in Keras 2")
@pytest.mark.parametrize(
    ("package", "cases"),
    [
        ("torch", ["attributes", "a_script_may_restore_by_itself"]),
        pytest.param("jax", ["dropout in one epoch"], marks=pytest.mark.slow),
        pytest.param("tf_keras", ["repeated dataset", "unknown length"], marks=pytest.mark.slow),
    ],
    ids=["torch", "jax", "tf_keras"],
)
def test_a_selection(tmp_path: Path, package: str, cases: list[str]) -> None:
    run(tmp_path, package, "all", 280, *cases)


@pytest.mark.slow
def test_a_restart_knows_its_fit_its_data_and_its_process(tmp_path: Path) -> None:
    cases = ("another_fit_is_refused", "unseeded_fits_resume", "workers", "initial values")
    run(tmp_path, "torch", "all", 280, *cases, "a_start_time_belongs_to_its_process", ranks=1)


@pytest.mark.slow
@pytest.mark.timeout(4600)
def test_every_case_with_xla(tmp_path: Path) -> None:
    """XLA compiles the step again after each of the restarts."""
    run(tmp_path, "tensorflow", "xla", 4500)


@pytest.mark.slow
@pytest.mark.timeout(3100)
@pytest.mark.parametrize("package", VARIABLES)
def test_every_case(tmp_path: Path, package: str) -> None:
    run(tmp_path, package, "all", 3000)


def launch(folder: Path, mode: str, package: str, ranks: int) -> subprocess.CompletedProcess[str]:
    require(package)
    command = ["-m", "hpc_dl.cli", "launch", "-n", str(ranks), DIFFERENTIAL, mode, folder]
    return subprocess.run(
        [sys.executable, *command],
        cwd=folder,
        env=os.environ | VARIABLES[package],
        capture_output=True,
        text=True,
        timeout=140,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_run_moves_between_jax_and_tensorflow_and_between_sizes(tmp_path: Path) -> None:
    for package, ranks in (("tensorflow", 1), ("jax", 1), ("jax", 2), ("tensorflow", 1)):
        part = launch(tmp_path, "part", package, ranks)
        assert part.returncode == 0, part
    assert "equals the control" in part.stdout


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("package", ["torch", "jax"])
def test_signals_stop_each_fit_and_other_ranks_resume_it(tmp_path: Path, package: str) -> None:
    starts = [launch(tmp_path, "signal", package, ranks) for ranks in (2, 1, 2)]
    assert [start.returncode for start in starts] == [75, 75, 0], starts
    assert starts[-1].stdout.count("epochs [[0], [0]]") == 2
    assert starts[-1].stderr.count("not reproducible") == 1
