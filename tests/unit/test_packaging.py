"""What is in the source tree is there after an installation."""

import configparser
import importlib.metadata
import importlib.util
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from harness.components import missing
from packaging.requirements import Requirement
from packaging.version import Version

from hpc_dl import __version__

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]

#: The package that each folder of the source tree is installed as.
FOLDERS = {"hpc_dl": "hpc_dl", "jobs": "hpc_dl/jobs", "slurm": "hpc_dl/slurm"}


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Copy what a distribution is made of into a folder with a space."""
    copy = tmp_path_factory.mktemp("a source")
    for name in FOLDERS:
        ignore = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / name, copy / name, symlinks=True, ignore=ignore)
    for name in ("setup.cfg", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, copy / name)
    return copy


def pip(*arguments: str | Path) -> None:
    for needed, least in (("pip", "21"), ("setuptools", "77"), ("wheel", "0.40")):
        if importlib.util.find_spec(needed) is None:
            missing(f"{needed} is not installed; run `make venv`")
        if Version(importlib.metadata.version(needed)) < Version(least):
            missing(f"{needed} is older than {least}; upgrade it with pip")
    options = ("--no-deps", "--no-build-isolation", "--no-index", "--disable-pip-version-check")
    command = [sys.executable, "-m", "pip", *map(str, arguments), *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="module")
def installed(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a wheel and install it into a folder of its own."""
    wheels = tmp_path_factory.mktemp("wheels")
    pip("wheel", source, "-w", wheels)
    (wheel,) = wheels.glob("*.whl")
    site = tmp_path_factory.mktemp("a site")
    pip("install", "--target", site, wheel)
    return site


def run(site: Path, folder: Path, *arguments: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )


def test_the_wheel_holds_every_file(source: Path, installed: Path) -> None:
    for folder, package in FOLDERS.items():
        for path in (source / folder).rglob("*"):
            if path.is_file() and "__pycache__" not in path.parts:
                inside = installed / package / path.relative_to(source / folder)
                assert inside.is_file(), f"{inside.relative_to(installed)} is not in the wheel"


def test_the_wheel_holds_nothing_else(installed: Path) -> None:
    there = {path.name.partition("-")[0] for path in installed.iterdir()}
    assert there == {"hpc_dl", "bin"}
    assert [path.name for path in (installed / "bin").iterdir()] == ["hpc-dl"]


def test_the_program_runs_from_the_wheel(installed: Path, tmp_path: Path) -> None:
    done = subprocess.run(
        [installed / "bin" / "hpc-dl", "--version"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(installed)},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert __version__ in done.stdout


def test_only_one_tensorflow_is_asked_for() -> None:
    """Both builds hold the same files: a second one overwrites the first."""
    extras = configparser.ConfigParser()
    extras.read(ROOT / "setup.cfg")
    section = dict(extras["options.extras_require"])
    wanted = {
        name: re.findall(r"^tensorflow[\w-]*", text.strip(), re.MULTILINE)
        for name, text in section.items()
    }
    assert wanted["tensorflow"] == ["tensorflow"]
    (together,) = re.findall(r"hpc_dl\[(.*)\]", section["all"])
    assert {"tensorflow", "tensorflow-cpu"} & set(together.split(",")) == {"tensorflow-cpu"}
    assert set(together.split(",")) < set(section)


@pytest.mark.parametrize(("machine", "has_cuda"), [("x86_64", True), ("aarch64", False)])
def test_cuda_libraries_come_only_with_wheels_that_use_them(machine: str, has_cuda: bool) -> None:
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    listed = setup["options.extras_require"]["tensorflow-cuda"].strip().splitlines()
    where = {"platform_machine": machine, "sys_platform": "linux"}
    chosen = [x for x in map(Requirement, listed) if not x.marker or x.marker.evaluate(where)]
    (tensorflow,) = (x for x in chosen if x.name == "tensorflow")
    assert ("and-cuda" in tensorflow.extras) == has_cuda
    assert any(x.name == "torch" for x in chosen) == has_cuda


def test_the_tests_versions_are_of_packages_that_are_installed() -> None:
    constraints = (ROOT / "tests" / "constraints.txt").read_text().splitlines()
    pinned = {Requirement(line).name for line in constraints if not line.startswith("#")}
    assert {"torch", "tensorflow-cpu", "tensorflow", "numpy", "mypy"} <= pinned
    missing = set()
    for name in pinned:
        try:
            importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            missing.add(name)
    assert missing < {"tensorflow", "tensorflow-cpu"}  # one of them, by the kind of processor


@pytest.mark.slow
def test_jobs_run_from_the_wheel(installed: Path, tmp_path: Path) -> None:
    pytest.importorskip("torch")
    done = run(installed, tmp_path, "-m", "hpc_dl.jobs.digits", "--epochs", "1", "--comm", "serial")
    assert done.returncode == 0, done.stdout + done.stderr
    (folder,) = (tmp_path / "runs").iterdir()
    assert (folder / "summary.json").is_file()
    where = run(installed, tmp_path, "-c", "import hpc_dl.jobs as j; print(j.__file__)")
    assert where.stdout.startswith(str(installed))


@pytest.mark.slow
def test_jobs_are_found_in_an_editable_installation(
    source: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    site = tmp_path_factory.mktemp("an editable site")
    pip("install", "--target", site, "-e", source)
    # Only a site folder has its .pth files read; the tests' own installation must not answer.
    script = (
        "import site, sys; "
        "own = lambda finder: 'Editable' in getattr(finder, '__name__', ''); "
        "sys.meta_path[:] = [finder for finder in sys.meta_path if not own(finder)]; "
        f"site.addsitedir({str(site)!r}); "
        # A folder without __init__.py would add a hook for namespace packages to every process.
        "assert not any('__editable__.hpc_dl' in entry for entry in sys.path), sys.path; "
        "import hpc_dl.jobs.digits, hpc_dl.slurm; "
        "print(hpc_dl.jobs.__file__); print(hpc_dl.slurm.__file__)"
    )
    done = run(site, site, "-c", script)
    assert done.returncode == 0, done.stderr
    assert [Path(line).resolve() for line in done.stdout.splitlines()] == [
        source / "jobs" / "__init__.py",
        source / "slurm" / "__init__.py",
    ]
