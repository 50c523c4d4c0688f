"""The Makefile works in a folder with a space, and does a second time only what is to be done."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = [pytest.mark.system, pytest.mark.needs("make")]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Make a folder with what the recipes need, and programs that only note their arguments."""
    copy = tmp_path / "a copy of it"
    for name in (
        *("Makefile", "setup.cfg", "pyproject.toml", "tests/constraints.txt"),
        *(".python-version", "benchmarks/benchmarks.mk"),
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
    outer = ("MAKE", "PYTEST_ARGS")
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


@pytest.mark.slow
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


def test_the_core_suite_installs_less_than_the_others(folder: Path) -> None:
    assert not re.search(r"\[all]|horovod|cuda", commands(prepared(folder), "test"))
    assert "pip" not in commands(folder, "test")
    assert "[all]" in commands(folder, "venv")


def test_a_python_without_tensorflow_runs_the_demo_and_names_the_one_for_tests(
    folder: Path,
) -> None:
    (prepared(folder) / "python.sh").write_text("echo Python 3.15.1")
    assert "jobs/digits.py" in commands(folder, "demo")
    for target in ("test", "venv"):
        done = make(folder, target, "PYTHON=sh python.sh")
        assert done.returncode != 0
        assert "Install python3.14" in done.stderr
    assert log(folder) == ["pip", "hpc-dl"]


@pytest.mark.parametrize(("code", "expected"), [(0, "python3.14"), (127, "python3")])
def test_the_tested_python_is_preferred_if_it_runs(folder: Path, code: int, expected: str) -> None:
    (folder / "python3.14").write_text(f"#!/bin/sh\nexit {code}\n")
    (folder / "python3.14").chmod(0o755)
    environ = {"PATH": f"{folder}:{os.environ['PATH']}"}
    command = ["make", "--dry-run", "demo"]
    planned = subprocess.check_output(command, cwd=folder, env=environ, text=True, timeout=60)
    assert f'"{expected}" -m venv' in planned


@pytest.mark.parametrize("target", ["test-system", "test-all"])
@pytest.mark.parametrize("failing", ["ruff", "mypy", "pytest", "nothing"])
def test_a_suite_fails_with_lint_or_tests_but_not_with_a_component(folder, target, failing):
    """No component can be installed in this folder. Its tests report that."""
    (folder / "python.sh").write_text(f'case "$*" in *{failing}*) exit 1;; esac')
    done = make(prepared(folder), target, "PYTHON=sh python.sh", "PYTHON3=false", "OPEN_MPI_4=")
    assert (done.returncode == 0) == (failing == "nothing"), done.stderr


def test_a_benchmark_runs_by_its_name_and_by_its_own_target(folder: Path) -> None:
    assert "benchmarks/ddp.py" in commands(prepared(folder), "bench", "NAME=ddp")
    assert "benchmarks/ddp.py" in commands(folder, "bench-ddp")
    assert re.search(r"^  ddp +step time", make(folder, "bench", NAME="host").stdout, re.MULTILINE)
    unknown = make(folder, "bench", "NAME=dpp")
    assert unknown.returncode != 0
    assert "no benchmark 'dpp'" in unknown.stderr


def test_the_gpu_tests_install_nothing_into_another_environment(folder: Path) -> None:
    (folder / "python.sh").chmod(0o755)
    done = make(folder, "test-gpu", f"GPU_PYTHON={folder / 'python.sh'}")
    assert done.returncode == 0, done.stderr
    assert log(folder) == ["python"]


@pytest.mark.parametrize("target", ["test-system", "test-all"])
def test_horovod_is_built_with_nccl_except_for_ci(folder: Path, target: str) -> None:
    planned = make(folder, "--dry-run", target).stdout
    assert "-m pytest" in planned
    assert ("--gpu nccl" in planned) == (target != "test-system")


def test_every_target_is_explained(folder: Path) -> None:
    text = (folder / "Makefile").read_text().replace("\\\n", " ")
    phony = next(line for line in text.splitlines() if line.startswith(".PHONY:"))
    shown = make(folder, "help").stdout
    assert len(shown.splitlines()) <= 24
    for target in set(phony.split()[1:]) - {"help"}:
        assert target in shown, f"`make help` says nothing of {target}"
