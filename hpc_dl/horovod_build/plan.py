"""Plan a Horovod build: choose the frameworks and tools, and compute the cache key."""

import shlex
import sys
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from hpc_dl.errors import MissingComponentError, OptionError
from hpc_dl.horovod_build import source, toolchain
from hpc_dl.horovod_build.toolchain import Framework, Gpu, Mpi, Toolchain
from hpc_dl.horovod_build.wheel_cache import Key

Frameworks = Literal["auto", "torch", "tensorflow", "both"]


@dataclass(frozen=True)
class BuildRequest:
    """The user's options for a build.

    Args:
        frameworks: The frameworks to build for. ``auto`` selects the installed ones.
        gpu: The backend for GPU collectives. None selects ``nccl`` if a framework is built for
            CUDA, and otherwise ``none``.
        jobs: The number of parallel compile jobs, or None to choose by cores and memory.
        wheel_folder: The wheel cache.
        sdist: Horovod's source archive, if the user has it already.
        force: Build even if the wheel is cached.
        timeout: The time limit of the build, in seconds.
    """

    wheel_folder: Path
    frameworks: Frameworks = "auto"
    gpu: Gpu | None = None
    jobs: int | None = None
    sdist: Path | None = None
    force: bool = False
    timeout: float = 7200.0

    def __post_init__(self) -> None:
        if self.jobs is not None and self.jobs < 1:
            raise OptionError(f"--jobs {self.jobs}: the number of jobs must be 1 or more")
        if not self.timeout > 0:  # also rejects NaN
            raise OptionError(f"--timeout {self.timeout:g}: give a number of seconds above 0")


@dataclass(frozen=True)
class BuildPlan:
    """A build for this environment, and the key of its wheel in the cache."""

    frameworks: tuple[Framework, ...]
    gpu: Gpu
    tools: Toolchain
    mpi: Mpi
    key: Key

    @property
    def cuda_mismatch(self) -> str:
        """A warning if nvcc and a framework differ in their major CUDA version, or ""."""
        if self.tools.cuda is None:
            return ""
        major = self.tools.cuda.partition(".")[0]
        others = [f for f in self.frameworks if f.cuda and f.cuda.partition(".")[0] != major]
        if not others:
            return ""
        return (
            f"{self.tools.nvcc} belongs to CUDA {self.tools.cuda}, unlike "
            f"{' and '.join(map(str, others))}, so this Horovod may fail on GPUs. Set CUDA_HOME to "
            "a toolkit of the framework's major version, and select one with --framework if the "
            "frameworks differ"
        )


def select_frameworks(wanted: Frameworks, installed: list[Framework]) -> tuple[Framework, ...]:
    """Return the frameworks to build for.

    Raises:
        MissingComponentError: A requested framework is not installed, or none is.
    """
    names = {"auto": [f.name for f in installed], "both": ["torch", "tensorflow"]}
    chosen = []
    for name in names.get(wanted, [wanted]):
        found = next((framework for framework in installed if framework.name == name), None)
        if found is None:
            raise MissingComponentError(
                f"--framework {wanted}: {name} is not installed in {sys.prefix}; "
                f"`pip install 'hpc_dl[{name}]'`, or name another framework"
            )
        chosen.append(found)
    if not chosen:
        raise MissingComponentError(
            "neither torch nor tensorflow is installed, and Horovod is compiled against them; "
            "`pip install 'hpc_dl[torch]'` or `pip install 'hpc_dl[tensorflow]'`"
        )
    return tuple(chosen)


def plan_build(request: BuildRequest, environ: Mapping[str, str]) -> BuildPlan:
    """Plan a build. Tools needed only for compiling are listed in ``tools.problems`` if missing.

    Raises:
        MissingComponentError: A framework is missing, or a tool whose version is part of the key.
    """
    installed = [f for f in (toolchain.find_torch(), toolchain.find_tensorflow()) if f]
    frameworks = select_frameworks(request.frameworks, installed)
    for_amd = [framework for framework in frameworks if framework.rocm]
    if for_amd and request.gpu != "none":
        raise MissingComponentError(
            f"{' and '.join(map(str, for_amd))} use AMD's GPUs, and this builds Horovod for those "
            "of NVIDIA only. PyTorch needs no Horovod: the default communicator, 'torch', uses "
            "RCCL. TensorFlow can use HPC_DL_COMM=mpi. For a Horovod without GPUs, pass --gpu none"
        )
    gpu = request.gpu or _default_gpu(frameworks, environ)
    if gpu != "none" and not any(framework.cuda for framework in frameworks):
        raise OptionError(
            f"--gpu {gpu}: {' and '.join(map(str, frameworks))} are CPU builds; install CUDA "
            "builds, or pass --gpu none"
        )
    tools = toolchain.find_toolchain(gpu, environ, Path(tempfile.gettempdir()), frameworks)
    # A wheel from the cache needs no compiler, only the tools that its key names.
    if (
        tools.mpi is None
        or (gpu != "none" and not tools.nvcc)
        or (gpu == "nccl" and not tools.nccl)
    ):
        tools.require()
    if tools.mpi is None:
        raise MissingComponentError("no MPI was found")
    key = _make_key(frameworks, gpu, tools, tools.mpi, _compiler_settings(environ, tools))
    return BuildPlan(frameworks, gpu, tools, tools.mpi, key)


#: Variables that cmake reads, besides Horovod's own HOROVOD_BUILD_*.
_COMPILER_VARIABLES = (
    *("CC", "CXX", "CFLAGS", "CXXFLAGS", "CPPFLAGS", "LDFLAGS"),
    *("CUDACXX", "CUDAFLAGS", "CUDAHOSTCXX"),
)


def _compiler_settings(environ: Mapping[str, str], tools: Toolchain) -> str | None:
    set_here = [
        f"{name}={value}"
        for name, value in sorted(environ.items())
        if value and (name.startswith("HOROVOD_BUILD_") or name in _COMPILER_VARIABLES)
    ]
    set_here += [f"-Wl,-rpath,{path}" for path in tools.run_paths]
    return shlex.join(set_here) or None


def _default_gpu(frameworks: tuple[Framework, ...], environ: Mapping[str, str]) -> Gpu:
    for_cuda = [framework for framework in frameworks if framework.cuda]
    if not for_cuda:
        return "none"
    if toolchain.find_nvcc(environ) is None:
        # A Horovod built without CUDA would slow down training on GPUs, with no warning.
        raise MissingComponentError(
            f"{' and '.join(map(str, for_cuda))} use GPUs, but there is no CUDA compiler (nvcc) to "
            "build Horovod for them: `module load cuda` or set CUDA_HOME; or pass --gpu none"
        )
    return "nccl"


def _make_key(
    frameworks: tuple[Framework, ...],
    gpu: Gpu,
    tools: Toolchain,
    mpi: Mpi,
    settings: str | None = None,
) -> Key:
    versions = {framework.name: _full_version(framework) for framework in frameworks}
    nccl = f", NCCL {toolchain.nccl_version(tools.nccl)}" if tools.nccl else ""
    return Key(
        horovod=source.VERSION,
        patches=source.patches_digest(),
        python=toolchain.python_tag(),
        machine=toolchain.machine(),
        torch=versions.get("torch"),
        tensorflow=versions.get("tensorflow"),
        mpi=f"{mpi.version} ({mpi.place})",
        gpu=gpu,
        cuda=f"CUDA {tools.cuda}{nccl}" if gpu != "none" else None,
        settings=settings,
    )


def _full_version(framework: Framework) -> str:
    local = "+" in framework.version or framework.cuda is None
    return framework.version if local else f"{framework.version}+cuda{framework.cuda}"
