"""Each kind of distribution installs outside the checkout, and runs the README's scripts."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("mpirun", "torch", "tensorflow"),
    pytest.mark.timeout(900),
]

ROOT = Path(__file__).parents[3]

WHERE = """
import shutil, sys, hpc_dl
assert hpc_dl.__file__.startswith(sys.prefix), hpc_dl.__file__
print("py-spy:", shutil.which("py-spy") is not None)
"""
HANG = """import time
from hpc_dl import world
world.init_framework()
if world.rank() == 1:
    time.sleep(600)
world.allgather_object(0)
"""


def run(folder: Path, *command: str | Path, code: int = 0, **variables: str) -> str:
    done = subprocess.run(
        command,
        cwd=folder,
        env=os.environ | {"PYTHONPATH": ""} | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def distribution(kind: str, folder: Path) -> str:
    """Return the argument of ``pip install`` for the last commit."""
    if kind == "git":
        return f"git+{ROOT.as_uri()}"
    run(folder, "git", "clone", "--quiet", ROOT, "clone")
    build = f"from setuptools import build_meta; build_meta.build_{kind}('../dist')"
    run(folder / "clone", sys.executable, "-c", build)
    shutil.rmtree(folder / "clone")
    (built,) = (folder / "dist").iterdir()
    return str(built)


def create_environment(prefix: Path, has_py_spy: bool) -> None:
    """Create a virtual environment with links to the tests' packages, except for hpc_dl."""
    run(prefix.parent, sys.executable, "-m", "venv", "--without-pip", prefix)
    left_out = "hpc.dl|__pycache__" if has_py_spy else "hpc.dl|__pycache__|py.spy"
    packages = Path(sysconfig.get_path("purelib")).relative_to(sys.prefix)
    # The wheel of Open MPI keeps its programs and libraries outside site-packages.
    for folder in (packages, "bin", "lib"):
        for path in Path(sys.prefix, folder).iterdir():
            link = prefix / folder / path.name
            if not re.search(left_out, path.name) and not link.exists():
                link.symlink_to(path)


@pytest.mark.parametrize("has_py_spy", [True, False], ids=["complete", "without_py_spy"])
@pytest.mark.parametrize("kind", ["wheel", "sdist", "git"])
def test_the_readme_runs_after_an_installation(kind: str, has_py_spy: bool, tmp_path: Path) -> None:
    programs = tmp_path / "environment/bin"
    create_environment(programs.parent, has_py_spy)
    options = ["--no-index", "--no-build-isolation", "--no-compile", "--no-cache-dir"]
    if not has_py_spy:
        options.append("--no-deps")
    source = distribution(kind, tmp_path)
    run(tmp_path, programs / "python", "-m", "pip", "install", *options, source)

    path = f"{programs}:{os.defpath}"
    launch = [programs / "hpc-dl", "launch", "-n", "2", "--timeout", "240"]
    readme = (ROOT / "README.md").read_text()
    scripts = re.findall(r"<!-- run on [^>]*>\n```python\n(.*?)```", readme, re.DOTALL)
    for script in scripts:
        (tmp_path / "train.py").write_text(script + WHERE)
        output = run(tmp_path, *launch, "train.py", PATH=path)
        assert output.count(f"py-spy: {has_py_spy}") == 2, output
    assert list(tmp_path.glob("checkpoints/step-*/manifest.json"))

    if kind == "wheel" and not has_py_spy:
        (tmp_path / "hang.py").write_text(HANG)
        options = ["--hang-timeout", "10", "--max-restarts", "0"]
        assert "hang.py:5" in run(tmp_path, *launch, *options, "hang.py", code=70, PATH=path)
