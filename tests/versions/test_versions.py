"""Run ``smoke.py`` with the oldest and the newest supported dependencies.

Each gets a virtual environment of about 7 GB below ``.venv``, which is kept for the next run. The
oldest versions are the lower bounds in ``setup.cfg``, so that those stay true. The newest run on
the newest Python that the frameworks support. ``tensorflow-cuda`` is what that extra installs.
"""

import configparser
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
from harness.components import missing
from packaging.requirements import Requirement

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * 3600)]

ROOT = Path(__file__).resolve().parents[2]
EXTRAS = ("torch", "tensorflow-cpu", "mpi", "jobs", "lightning", "transformers")
#: The newest Python for which both PyTorch and TensorFlow have wheels.
NEWEST_PYTHON = "3.14"
#: The framework to test, and the communicator.
LAUNCHES = [
    *(("torch", "mpi"), ("torch", "torch"), ("trainers", "mpi")),
    *(("keras-torch", "mpi"), ("keras-tensorflow", "mpi")),
]
#: That extra has torch only as the transport of TensorFlow's tensors.
TENSORFLOW_CUDA_LAUNCHES = [("torch", "torch"), ("keras-tensorflow", "torch")]


def lower_bounds():
    """Return requirements for the latest patch of each dependency's minimum version."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    texts = [setup["options"]["install_requires"]]
    texts += [setup["options.extras_require"][extra] for extra in EXTRAS]
    requirements = [Requirement(line) for text in texts for line in text.splitlines() if line]
    return [
        f"{requirement.name}=={bound.version}.*"
        for requirement in requirements
        if requirement.name != "mpi4py"  # Version 4.0 has no wheels, and needs a compiler.
        if requirement.marker is None or requirement.marker.evaluate()
        for bound in requirement.specifier
        if bound.operator == ">="
    ]


def newest_python():
    """Return the interpreter of ``NEWEST_PYTHON``, from PATH or else from conda-forge."""
    if found := shutil.which(f"python{NEWEST_PYTHON}"):
        return found
    prefix = ROOT / ".venv" / "versions" / f"python{NEWEST_PYTHON}"
    if not prefix.exists():
        if not shutil.which("micromamba"):
            missing(f"the newest versions need python{NEWEST_PYTHON} or micromamba on PATH")
        create = ["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge"]
        subprocess.run([*create, f"python={NEWEST_PYTHON}"], check=True, timeout=1800)
    return prefix / "bin" / "python"


@cache
def install(which):
    """Create or update an environment, and return its interpreter."""
    base, extras, wanted = sys.executable, EXTRAS, []
    name = which
    if which == "oldest":
        wanted = lower_bounds()
    elif which == "newest":
        base, wanted = newest_python(), ["--upgrade", "torch", "keras"]
        name = f"newest-on-{NEWEST_PYTHON}"
    else:
        extras = (which, "mpi")
    folder = ROOT / ".venv" / "versions" / name
    if not folder.exists():
        subprocess.run([base, "-m", "venv", folder], check=True)
    python = folder / "bin" / "python"
    pip = [python, "-m", "pip", "--disable-pip-version-check", "install", "-q", "--no-compile"]
    subprocess.run([*pip, "-e", f"{ROOT}[{','.join(extras)}]", *wanted], check=True, timeout=3600)
    return python


@pytest.mark.parametrize(
    ("which", "framework", "comm"),
    [
        *((which, *launch) for which in ("oldest", "newest") for launch in LAUNCHES),
        *(("tensorflow-cuda", *launch) for launch in TENSORFLOW_CUDA_LAUNCHES),
    ],
)
def test_the_main_features_work(which, framework, comm, tmp_path):
    python = install(which)
    launch = [python, "-m", "hpc_dl.cli", "launch", "-n", "2", "--timeout", "900"]
    path = os.pathsep.join([str(python.parent), os.environ["PATH"]])
    subprocess.run(
        [*launch, Path(__file__).with_name("smoke.py"), framework],
        cwd=tmp_path,
        env=os.environ | {"PATH": path, "HPC_DL_COMM": comm},
        timeout=960,
        check=True,
    )
