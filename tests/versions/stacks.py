"""Software stacks like those of supercomputing centres, with hpc_dl installed on top of them.

A conda environment stands in for the site's module. hpc_dl goes into a virtual environment above
it, by the recipe in docs/install.md.
"""

import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
#: What the core suite needs besides hpc_dl, the frameworks and MPI.
TEST_PACKAGES = (
    *("hypothesis", "pytest", "pytest-timeout", "safetensors"),
    *("matplotlib", "pillow", "scikit-learn", "numba"),
)
_HOROVOD_BUILD = {
    "HOROVOD_WITH_MPI": "1",
    "HOROVOD_WITH_TENSORFLOW": "1",
    "HOROVOD_WITHOUT_GLOO": "1",
    "HOROVOD_WITHOUT_PYTORCH": "1",
    "HOROVOD_WITHOUT_MXNET": "1",
    "HOROVOD_DEBUG": "1",  # It compiles faster without optimization.
    "MAKEFLAGS": "-j2",
    "OMPI_CXX": "g++",
}


@dataclass(frozen=True)
class Stack:
    """The packages of a module, each field as the arguments of its installer."""

    conda: str
    pip: str = ""
    has_horovod: bool = False
    #: What the manual tells users of this module to install with --no-deps.
    additions: str = ""


STACKS = {
    "tensorflow-2.15": Stack(
        conda="python=3.11 openmpi=4.1.6=hc5* mpi4py=3.1.6 setuptools<70 wheel",
        pip="tensorflow-cpu==2.15.1 numpy==1.26.4 cloudpickle psutil pyyaml cffi",
        has_horovod=True,
        additions="keras==3.3.2 tf_keras==2.15.1 namex optree",
    ),
    "torch-2.5": Stack(
        conda="python=3.12 mpich=4.3.2 mpi4py=4 numpy=1.26.4 pytorch=2.5.1=cpu_generic*"
    ),
    # The newest Python for which both frameworks have wheels. setup.cfg explains NumPy's cap.
    "newest": Stack(conda="python=3.14", pip="torch tensorflow-cpu keras numpy<2.6 mpi4py openmpi"),
}


class Installation:
    """A stack in a folder, which holds ``module`` and ``venv``."""

    def __init__(self, stack: Stack, folder: Path):
        self.stack = stack
        self.module = folder / "module"
        self.venv = folder / "venv"
        self.python = self.venv / "bin/python"
        self._pins = folder / "module.txt"
        self._installed = folder / "with-hpc-dl.txt"
        self._complete = folder / "complete"
        path = [str(self.venv / "bin"), str(self.module / "bin"), os.environ["PATH"]]
        # Under CI=true, the tests of a framework that this stack lacks would fail.
        hidden = ("CI", "PYTHONPATH", "PYTEST_ADDOPTS", "PYTHONDONTWRITEBYTECODE")
        self.environ = {name: value for name, value in os.environ.items() if name not in hidden}
        self.environ["PATH"] = os.pathsep.join(path)

    def create(self) -> None:
        """Create the module and the virtual environment, unless they exist."""
        if not self._pins.exists():
            self._create_module()
        if self._complete.exists():
            return
        venv = ["-m", "venv", "--clear", "--system-site-packages", self.venv]
        self.run(self.module / "bin/python", *venv)
        self._pins.write_text(self._list(self.venv))
        self._install(self.venv, "-c", self._pins, "-e", ROOT)
        self._installed.write_text(self._list(self.venv))
        self._install(self.venv, "-c", self._pins, *TEST_PACKAGES)
        if self.stack.additions:
            self._install(self.venv, "--no-deps", *self.stack.additions.split())
        self._complete.touch()

    def changed_packages(self) -> set[str]:
        """Return the packages that installing hpc_dl has replaced or hidden."""
        return set(self._pins.read_text().split()) - set(self._installed.read_text().split())

    def run(self, *command: str | Path, **variables: str) -> None:
        """Run a command in the project's folder, with the module loaded."""
        subprocess.run(command, cwd=ROOT, env=self.environ | variables, check=True, timeout=3600)

    def _create_module(self) -> None:
        shutil.rmtree(self.module, ignore_errors=True)
        create = ["create", "-qy", "-p", self.module, "--override-channels", "-c", "conda-forge"]
        self.run("micromamba", *create, "pip", *self.stack.conda.split())
        if self.stack.pip:
            self._install(self.module, *self.stack.pip.split())
        if self.stack.has_horovod:
            unpatched = ["--no-build-isolation", "--no-cache-dir", "horovod==0.28.1"]
            self._install(self.module, *unpatched, **_HOROVOD_BUILD)

    def _install(self, prefix: Path, *arguments: str | Path, **variables: str) -> None:
        pip = [prefix / "bin/python", "-m", "pip", "--disable-pip-version-check"]
        self.run(*pip, "install", "-q", "--no-compile", *arguments, **variables)

    def _list(self, prefix: Path) -> str:
        command = [prefix / "bin/python", "-m", "pip", "list", "--format=freeze"]
        return subprocess.check_output(command, env=self.environ, text=True, timeout=300)
