"""hpc_dl in a Python for aarch64, which QEMU runs with the 64 KB pages of a GH200.

It needs neither root nor a binfmt handler: a script takes the place of the Python executable.
"""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from stacks import ROOT, TEST_PACKAGES

#: The last torch whose wheel for aarch64 on PyPI comes without gigabytes of CUDA libraries.
TORCH = "torch==2.10.0"
_DEBIAN = (
    "qemu-user-static",
    "libc6-arm64-cross",
    "libstdc++6-arm64-cross",
    "libgcc-s1-arm64-cross",
)
#: Without these, ``MPI_Init`` hangs between the host's mpirun and the emulated ranks.
_MPI = {
    "PMIX_MCA_gds": "hash",
    "PMIX_MCA_pmix_hwloc_hole_kind": "none",
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_btl": "self,sm",
    "OMPI_MCA_smsc": "^cma",
}


class EmulatedInstallation:
    """An installation in a folder, which holds Debian's packages and the ``environment``."""

    def __init__(self, folder: Path):
        self.folder = folder
        self.prefix = folder / "environment"
        self.python = self.prefix / "bin/python"
        self._debian = folder / "debian"
        # Under CI=true, the tests of a framework that is not installed here would fail.
        hidden = ("CI", "PYTHONPATH", "PYTEST_ADDOPTS", "PYTHONDONTWRITEBYTECODE")
        self.environ = {name: value for name, value in os.environ.items() if name not in hidden}
        self.environ |= _MPI | {"PATH": f"{self.prefix / 'bin'}:{os.environ['PATH']}"}

    def create(self) -> None:
        """Install the emulator, Python and the packages, unless that has been done."""
        if (self.folder / "complete").exists():
            return
        shutil.rmtree(self.folder, ignore_errors=True)
        self._debian.mkdir(parents=True)
        _on_host("apt-get", "download", *_DEBIAN, cwd=self._debian)
        for package in list(self._debian.glob("*.deb")):
            _on_host("dpkg", "-x", package, self._debian)
        conda = ("--platform=linux-aarch64", "--no-pyc", "--override-channels", "-c", "conda-forge")
        version = f"{sys.version_info.major}.{sys.version_info.minor}"
        _on_host("micromamba", "create", "-qy", "-p", self.prefix, *conda, f"python={version}")

        constraints = self.folder / "constraints.txt"
        pins = (ROOT / "tests/constraints.txt").read_text().splitlines()
        constraints.write_text("\n".join(TORCH if x.startswith("torch==") else x for x in pins))
        target = ("--prefix", self.prefix, "--python-platform=aarch64-manylinux_2_28")
        packages = ("-c", constraints, "-e", f"{ROOT}[torch,mpi]", *TEST_PACKAGES)
        _on_host("uv", "pip", "install", "-q", "--python", sys.executable, *target, *packages)
        # Bytecode is portable, and the emulator would take minutes. Some files are for other
        # versions of Python, and fail.
        compiler = [sys.executable, "-W", "ignore", "-m", "compileall", "-qq", "-x", "/tests?/"]
        subprocess.run([*compiler, self.prefix / "lib"], timeout=3600, check=False)

        executable = self.prefix / f"bin/python{version}"
        real = executable.rename(executable.with_name("python-aarch64"))
        qemu = (self._debian / "usr/bin/qemu-aarch64-static", "-cpu", "neoverse-n1", "-p", "65536")
        libraries = self._debian / "usr/aarch64-linux-gnu"
        _write_script(executable, *qemu, "-L", libraries, "-0", self.python, real)
        for name in ("mpirun", "mpiexec"):
            _write_script(self.prefix / "bin" / name, Path(sys.prefix, "bin", name))
        (self.folder / "complete").touch()

    def run(self, *arguments: str | Path, cwd: Path = ROOT) -> str:
        """Run the emulated Python, and return its output."""
        done = subprocess.run(
            [self.python, *arguments],
            cwd=cwd,
            env=self.environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=3600,
            check=False,
        )
        assert done.returncode == 0, done.stdout
        return done.stdout


def _on_host(*command: str | Path, cwd: Path = ROOT) -> None:
    subprocess.run(command, cwd=cwd, timeout=3600, check=True)


def _write_script(path: Path, *command: str | Path) -> None:
    path.unlink(missing_ok=True)  # It may be a hard link into a package cache.
    path.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    path.chmod(0o755)
