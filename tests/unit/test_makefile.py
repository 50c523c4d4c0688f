"""The Makefile works in a folder with a space, and does a second time only what is to be done."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed"),
]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Make a folder with what the recipes need, and programs that only note their arguments."""
    copy = tmp_path / "a copy of it"
    for name in (
        *("Makefile", "setup.cfg", "pyproject.toml", "tests/constraints.txt"),
        *("tools/parts.py", "benchmarks/benchmarks.mk"),
    ):
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, copy / name)
    for name in ("pip", "hpc-dl", "python"):
        (copy / f"{name}.sh").write_text(
            f'#!/bin/sh\necho "{name} $*" >>log\nexit "${{CODE_OF_{name.upper()[:3]}:-0}}"\n'
        )
    return copy


def make(folder: Path, *arguments: str, **variables: str) -> "subprocess.CompletedProcess[str]":
    # A make that runs this test exports its flags, and the variables on its command line.
    outer = ("MAKE", "PYTEST_ARGS", "ALL", "SUITE")
    environ = {name: value for name, value in os.environ.items() if not name.startswith(outer)}
    replaced = ["PIP=sh pip.sh", "HPC_DL=sh hpc-dl.sh", f"PYTHON3={sys.executable}"]
    return subprocess.run(
        ["make", *replaced, *arguments],
        cwd=folder,
        env=environ | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )


def log(folder: Path) -> list[str]:
    """Return what was noted, each program by its first word, and forget it."""
    path = folder / "log"
    lines = path.read_text().splitlines() if path.exists() else []
    path.unlink(missing_ok=True)
    return [line.split()[0] for line in lines]


def test_the_demo_installs_once(folder: Path) -> None:
    done = make(folder, "demo")
    assert done.returncode == 0, done.stderr
    assert (folder / ".venv" / "bin" / "python").exists()
    assert "launch -n 2 jobs/digits.py" in (folder / "log").read_text()
    assert log(folder) == ["pip", "hpc-dl"]
    assert make(folder, "demo").returncode == 0
    assert log(folder) == ["hpc-dl"]
    later = (folder / "setup.cfg").stat().st_mtime + 1000
    os.utime(folder / "setup.cfg", (later, later))
    assert make(folder, "demo").returncode == 0
    assert log(folder) == ["pip", "hpc-dl"]


def prepared(folder: Path) -> Path:
    """Spare the time for a real environment."""
    (folder / ".venv").mkdir()
    (folder / ".venv" / "stamp-python").touch()
    return folder


def test_an_installation_that_failed_is_tried_again(folder: Path) -> None:
    prepared(folder)
    assert make(folder, "demo", CODE_OF_PIP="1").returncode != 0
    assert log(folder) == ["pip"]
    assert make(folder, "demo").returncode == 0
    assert log(folder) == ["pip", "hpc-dl"]


def test_after_the_tests_the_demo_has_all_it_needs(folder: Path) -> None:
    prepared(folder)
    assert make(folder, "horovod").returncode == 0
    assert log(folder) == ["pip", "pip", "hpc-dl"]
    assert make(folder, "demo").returncode == 0
    assert log(folder) == ["hpc-dl"]


def commands(folder: Path, *arguments: str) -> str:
    """Make a target that must succeed, and return the commands that it has run."""
    (folder / "log").unlink(missing_ok=True)
    done = make(folder, *arguments, "PYTHON=sh python.sh")
    assert done.returncode == 0, done.stdout + done.stderr
    return (folder / "log").read_text()


def test_test_needs_no_compiler_and_no_slurm(folder: Path) -> None:
    run = commands(prepared(folder), "test")
    for program in ("mypy", "tests/unit -m not system and not slow", "--comm mpi -m not system"):
        assert program in run
    assert not re.search("horovod|simulator|--device|cluster|cuda", run)


def test_test_system_runs_all_that_test_leaves_out(folder: Path) -> None:
    mock = folder / "tests/support/mock_gpus"
    mock.mkdir(parents=True)
    (mock / "build.sh").touch(0o755)
    for name in (
        "tests/ecosystem/requirements.txt",
        "tests/external/requirements.txt",
        ".venv-cuda/stamp",
        ".venv-cuda/ecosystem/stamp",
    ):
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).touch()
    (folder / "python.sh").chmod(0o755)
    stand_ins = "ON_MOCK_GPUS=sh python.sh", "CUDA_PYTHON=./python.sh"
    run = commands(prepared(folder), "test-system", *stand_ins)
    for program in (
        *("tests/unit -m system and not slow", "--comm mpi -m system and not slow"),
        *("horovod build", "--comm horovod", "--device sim", "--device gpu"),
        *("tests/scale", "tests/integration", "tests/cluster", "tests/cuda_jobs"),
        *("tests/ecosystem", "tests/external"),
    ):
        assert program in run


@pytest.mark.parametrize("keep_going", [[], ["-k"]])
def test_the_first_failure_ends_a_run_except_under_k(folder: Path, keep_going: list[str]) -> None:
    done = make(prepared(folder), *keep_going, "test", "PYTHON=sh python.sh", CODE_OF_HPC="1")
    assert done.returncode != 0
    assert re.search(r"^smoke +\d+ s$", done.stdout, re.MULTILINE), done.stdout
    assert "smoke FAILED" in done.stdout
    assert ("tests/unit" in (folder / "log").read_text()) == bool(keep_going)


def test_a_part_that_fails_beside_others_fails_the_run(folder: Path) -> None:
    (folder / "python.sh").write_text('case "$*" in *mypy*) exit 1;; esac')
    done = make(prepared(folder), "test", "PYTHON=sh python.sh")
    assert done.returncode != 0
    assert "lint FAILED" in done.stdout


def test_a_benchmark_runs_by_its_name_and_by_its_own_target(folder: Path) -> None:
    assert "benchmarks/ddp.py" in commands(prepared(folder), "bench", "NAME=ddp")
    assert "benchmarks/ddp.py" in commands(folder, "bench-ddp")
    assert re.search(r"^  ddp +step time", make(folder, "bench", NAME="host").stdout, re.MULTILINE)
    unknown = make(folder, "bench", "NAME=dpp")
    assert unknown.returncode != 0
    assert "no benchmark 'dpp'" in unknown.stderr


def test_the_quick_test_is_lint_what_is_near_and_a_job(folder: Path) -> None:
    prepared(folder)
    done = make(folder, "test-quick", "PYTHON=sh python.sh")
    assert done.returncode == 0, done.stdout + done.stderr
    run = (folder / "log").read_text()
    for program in ("mypy", "tools/nearest.py", "launch -n 2 jobs/digits.py --epochs 1"):
        assert program in run


@pytest.mark.parametrize("target", ["test-unit", "test-jobs", "test-parallel", "test-device"])
def test_runs_that_select_nothing_pass_only_if_tests_were_chosen(folder: Path, target: str) -> None:
    prepared(folder)
    fake = "PYTHON=sh python.sh"
    nothing = {"CODE_OF_PYT": "5"}
    assert make(folder, target, fake).returncode == 0
    assert make(folder, target, fake, **nothing).returncode != 0
    log(folder)
    assert make(folder, target, fake, "PYTEST_ARGS=-k 'adam or sgd'", **nothing).returncode == 0
    assert log(folder).count("python") == 1
    failing = make(folder, target, fake, "PYTEST_ARGS=-k adam", CODE_OF_PYT="1")
    assert failing.returncode != 0


def test_the_gpu_tests_install_nothing_into_another_environment(folder: Path) -> None:
    (folder / "python.sh").chmod(0o755)
    done = make(folder, "test-gpu", f"GPU_PYTHON={folder / 'python.sh'}")
    assert done.returncode == 0, done.stderr
    assert (folder / "log").read_text().split() == ["python", "tools/run_on_gpus.py"]


def test_every_target_is_explained(folder: Path) -> None:
    text = (folder / "Makefile").read_text().replace("\\\n", " ")
    phony = next(line for line in text.splitlines() if line.startswith(".PHONY:"))
    shown = make(folder, "help").stdout
    assert len(shown.splitlines()) <= 24
    for target in set(phony.split()[1:]) - {"help", "help-bench"}:
        assert target in shown, f"`make help` says nothing of {target}"


def test_the_list_of_slow_tests_names_tests_that_exist() -> None:
    lines = (ROOT / "tests" / "slow.txt").read_text().splitlines()
    for line in (line for line in lines if line and not line.startswith("#")):
        file, _, test = line.partition("::")
        name = test.partition("*")[0].partition("[")[0]
        assert f"def {name}" in (ROOT / "tests" / file).read_text(), line
