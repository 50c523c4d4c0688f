"""The programs, builds and packages that tests need, and how to install each.

A missing component fails a test in continuous integration, and skips it elsewhere.
"""

import functools
import importlib.util
import os
import platform
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from importlib import metadata
from pathlib import Path
from typing import NamedTuple, NoReturn

import pytest

ROOT = Path(__file__).parents[2]
CUDA_PYTHON = ROOT / ".venv-cuda/bin/python"
MOCK_GPUS = ROOT / "tests/support/mock_gpus"
ECOSYSTEM = ROOT / ".venv-cuda/ecosystem"
TRACKERS = ROOT / ".venv/external/trackers"
OPEN_MPI_4 = ROOT / ".venv/external/open-mpi-4"
#: Where the Makefile puts Horovod's NCCL build, within a Python environment.
_NCCL_HOROVOD = "lib/horovod-nccl/site-packages"
MOCK_HOROVOD = ROOT / ".venv-cuda" / _NCCL_HOROVOD
GPU_HOROVOD = Path(sys.prefix, _NCCL_HOROVOD)
#: Likewise for its build for TensorFlow.
_TENSORFLOW_HOROVOD = "lib/horovod-tensorflow/site-packages"
MOCK_TENSORFLOW_HOROVOD = ROOT / ".venv-cuda" / _TENSORFLOW_HOROVOD
GPU_TENSORFLOW_HOROVOD = Path(sys.prefix, _TENSORFLOW_HOROVOD)
TENSORFLOW_GPU_WHEEL = ROOT / ".venv-cuda/tensorflow-gpu"
_WITH_MOCK_TENSORFLOW = (MOCK_GPUS / "tensorflow_gpu/run.sh", CUDA_PYTHON)

#: Begins the reason of every skip that is due to this machine, and not to the test.
MISSING = "missing component: "

#: The optional packages that `make venv` installs, by the names under which they are imported.
PACKAGES = (
    *("accelerate", "cmake", "elftools", "h5py", "imagecodecs", "jax", "keras", "lightning"),
    *("matplotlib", "mkdocs", "mpi4py", "mypy", "netCDF4", "numba", "patch_ng", "peft", "PIL"),
    *(
        "psutil",
        "pyarrow",
        "safetensors",
        "sklearn",
        "tensorflow",
        "tf_keras",
        "tifffile",
        "tokenizers",
    ),
    *("torch", "transformers", "yaml", "zarr", "zfec"),
)
#: The packages that core tests may use, but that a stack of tests/versions may lack.
FRAMEWORKS = ("keras", "tensorflow", "torch")
#: A component may also be a release of a package, such as ``torch>=2.7``.
_RELEASE = re.compile(r"(\w+)>=(\d+)\.(\d+)")
#: The errors of tests that use a name which an older, supported framework lacks.
_NEWER_NAMES = {
    "module 'torch.optim' has no attribute 'Muon'": "torch>=2.9",
}


class Environment(NamedTuple):
    """An installation that other tests must not see, so that its tests get their own session."""

    python: tuple[str | Path, ...] = (sys.executable,)
    path: Path | None = None


ENVIRONMENTS = {
    "mock_gpus": Environment((MOCK_GPUS / "run.sh", CUDA_PYTHON)),
    "mock_horovod": Environment((MOCK_GPUS / "run.sh", CUDA_PYTHON), MOCK_HOROVOD),
    "gpu_horovod": Environment(path=GPU_HOROVOD),
    "mock_tensorflow": Environment(_WITH_MOCK_TENSORFLOW),
    "mock_tensorflow_horovod": Environment(_WITH_MOCK_TENSORFLOW, MOCK_TENSORFLOW_HOROVOD),
    "gpu_tensorflow_horovod": Environment(path=GPU_TENSORFLOW_HOROVOD),
    "ecosystem": Environment((CUDA_PYTHON,), ECOSYSTEM),
    "trackers": Environment(path=TRACKERS),
}


def in_ci() -> bool:
    """Return whether this is continuous integration."""
    return os.environ.get("CI", "").lower() not in ("", "0", "false")


def _package(name: str) -> str:
    return "" if importlib.util.find_spec(name) else f"{name} is not installed; run `make venv`"


def _programs(advice: str, *names: str) -> str:
    absent = [name for name in names if shutil.which(name) is None]
    return f"{', '.join(absent)} not found on PATH; {advice}" if absent else ""


def _file(path: Path, advice: str) -> str:
    return "" if path.exists() else f"{path.relative_to(ROOT)} does not exist; {advice}"


def _mpirun() -> str:
    from hpc_dl.errors import HpcDlError
    from hpc_dl.launch.driver.mpirun import find_mpirun

    try:
        find_mpirun()
    except HpcDlError as error:
        return str(error)
    return ""


def _horovod() -> str:
    from hpc_dl.comm.choice import installed_horovod

    build = installed_horovod()
    installed = {name for name in ("torch", "tensorflow") if importlib.util.find_spec(name)}
    if build is None or not installed <= build.frameworks:
        return "Horovod is not built for PyTorch and TensorFlow; run `make horovod`"
    return ""


def _gpu_horovod(framework: str, folder: Path) -> str:
    from hpc_dl.comm.choice import installed_horovod

    build = installed_horovod()
    if (folder / "horovod").exists() or (build and build.nccl and framework in build.frameworks):
        return ""
    return f"{sys.prefix} has no Horovod with NCCL; run `make gpu-horovod` with the same GPU_PYTHON"


def _hosts() -> str:
    from network_hosts import unavailable

    return unavailable()


def _users() -> str:
    if os.geteuid() != 0:
        return "acting as other users needs root"
    return _programs("install util-linux", "unshare", "mount", "setpriv")


def _arm_emulator() -> str:
    if platform.machine() != "x86_64":
        return "ARM is emulated only on x86-64"
    problem = _programs("the emulator comes from Debian's packages", "apt-get", "dpkg")
    return problem or _programs("install it from conda-forge", "micromamba", "uv")


def _slurm() -> str:
    programs = ("slurmctld", "slurmd", "munged", "nsenter", "unshare", "setpriv")
    return _programs("install Slurm (as root on Debian: `make components`)", *programs) or _hosts()


def _gpu(framework: str, question: str, advice: str) -> str:
    if importlib.util.find_spec(framework) is None:
        return f"{framework} is not installed in {sys.prefix}; install {advice}"
    # In another process, so that this one holds no GPU.
    command = [sys.executable, "-c", f"import {framework}; assert {framework}.{question}"]
    variables = os.environ | {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}
    done = subprocess.run(command, env=variables, capture_output=True, timeout=600, check=False)
    if done.returncode:
        return f"{framework} in {sys.prefix} sees no GPU; run this on a GPU node, with {advice}"
    return ""


_CHECKS: dict[str, Callable[[], str]] = {
    "mpirun": _mpirun,
    "horovod": _horovod,
    "hosts": _hosts,
    "slurm": _slurm,
    "users": _users,
    "arm_emulator": _arm_emulator,
    "simulator": lambda: _programs("install g++ 11 or newer", os.environ.get("CXX", "g++")),
    "mock_gpus": lambda: _file(MOCK_GPUS / "build/libmockgpu.so", "run `make mock-gpus`"),
    "mock_horovod": lambda: _file(
        MOCK_HOROVOD / "horovod", "install nvcc of CUDA 13, and run `make mock-horovod`"
    ),
    "gpu_horovod": lambda: _gpu_horovod("torch", GPU_HOROVOD),
    "mock_tensorflow": lambda: _file(
        TENSORFLOW_GPU_WHEEL / "mock-libraries/libmocktfkernels.so", "run `make mock-tensorflow`"
    ),
    "mock_tensorflow_horovod": lambda: _file(
        MOCK_TENSORFLOW_HOROVOD / "horovod",
        "install nvcc of CUDA 13, and run `make mock-tensorflow-horovod`",
    ),
    "gpu_tensorflow_horovod": lambda: _gpu_horovod("tensorflow", GPU_TENSORFLOW_HOROVOD),
    "ecosystem": lambda: _file(ECOSYSTEM / "stamp", "run `make ecosystem`"),
    "trackers": lambda: _file(TRACKERS / "stamp", "run `make components`"),
    "open_mpi_4": lambda: _file(
        OPEN_MPI_4 / "bin/mpiexec", "install micromamba, and run `make components`"
    ),
    "gpu": lambda: _gpu("torch", "accelerator.is_available()", "a GPU build of torch"),
    "tensorflow_gpu": lambda: _gpu(
        "tensorflow", "config.list_physical_devices('GPU')", "the extra tensorflow-cuda"
    ),
    "jax_gpu": lambda: _gpu("jax", "default_backend() == 'gpu'", "the extra jax-cuda"),
    "micromamba": lambda: _programs("install it from conda-forge", "micromamba"),
    "apptainer": lambda: _programs("install it from conda-forge", "apptainer"),
    "uv": lambda: _programs("install it from conda-forge", "uv"),
    **{
        name: functools.partial(_programs, f"on Debian: apt-get install {name}", name)
        for name in ("chromium", "gcc", "git", "make", "shellcheck")
    },
    **{name: functools.partial(_package, name) for name in PACKAGES},
}


def check_names(names: Iterable[str]) -> None:
    """Raise ``ValueError`` for an unknown component, which would otherwise skip its tests."""
    for name in names:
        if name not in _CHECKS and not _RELEASE.fullmatch(name):
            raise ValueError(f"unknown component {name!r}; choose from {', '.join(_CHECKS)}")


@functools.cache
def _problem(name: str) -> str:
    if wanted := _RELEASE.fullmatch(name):
        return _package(wanted[1]) or _release(wanted[1], int(wanted[2]), int(wanted[3]))
    return _CHECKS[name]()


def _release(package: str, major: int, minor: int) -> str:
    version = metadata.version(package)
    if tuple(map(int, re.findall(r"\d+", version)[:2])) >= (major, minor):
        return ""
    return f"{package} {version} is older than {major}.{minor}"


def releases_named_in(error: str) -> list[str]:
    """Return the releases that a failure asks for, as when hpc_dl refuses a feature."""
    refusals = re.findall(r"Error: .* needs? (?:Py)?(Torch|Keras) (\d+\.\d+) or newer", error)
    named = [f"{package.lower()}>={release}" for package, release in refusals]
    return named + [release for text, release in _NEWER_NAMES.items() if text in error]


def problem(*names: str) -> str:
    """Return what to do about the first component that is missing, or "" if none is."""
    check_names(names)
    return next(filter(None, map(_problem, names)), "")


def missing(reason: str) -> NoReturn:
    """End a test that this machine cannot run. ``reason`` says what to install."""
    __tracebackhide__ = True
    pytest.skip(MISSING + reason, allow_module_level=True)


def require(*names: str) -> None:
    """Do in a fixture or helper what the marker ``needs`` does for a test."""
    __tracebackhide__ = True
    if reason := problem(*names):
        missing(reason)
