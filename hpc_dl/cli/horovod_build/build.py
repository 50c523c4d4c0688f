"""Build Horovod's wheel, once for each combination of frameworks, MPI and GPU libraries."""

import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from hpc_dl.cli.horovod_build import environment, toolchain, wheel_cache, wheel_contents
from hpc_dl.cli.horovod_build import source as horovod_source
from hpc_dl.cli.horovod_build.compilation import Progress, compile_wheel
from hpc_dl.cli.horovod_build.plan import BuildPlan, BuildRequest
from hpc_dl.cli.horovod_build.toolchain import Mpi
from hpc_dl.cli.horovod_build.wheel_cache import CachedWheel
from hpc_dl.errors import BuildError


def build(
    request: BuildRequest, plan: BuildPlan, environ: Mapping[str, str], progress: Progress
) -> CachedWheel:
    """Return the wheel of this plan from the cache, or build it.

    Args:
        request: what the user asked for.
        plan: what `plan_build` made of it.
        environ: the present environment.
        progress: called with the percentage that is done.

    Raises:
        MissingComponentError: tools for the build are missing; all are listed.
        BuildError: the build failed; the message has the first error and the likely remedy.
    """
    folder, key = request.wheel_folder, plan.key
    # Without the lock, which needs write access: a shared cache may be read-only.
    found = None if request.force else wheel_cache.find_wheel(folder, key)
    if found is not None:
        return found
    plan.tools.require()
    try:
        return _build_locked(request, plan, environ, progress)
    except OSError as error:
        raise BuildError(
            f"the build could not read or write its files in {tempfile.gettempdir()} and {folder}: "
            f"{error}; set TMPDIR and --wheel-dir to where about 1 GB is free"
        ) from error


def _build_locked(
    request: BuildRequest, plan: BuildPlan, environ: Mapping[str, str], progress: Progress
) -> CachedWheel:
    folder, key = request.wheel_folder, plan.key
    waiting = f"another build of {key.name} is under way; waiting for it"
    with wheel_cache.lock_key(folder, key, waiting):
        found = wheel_cache.find_wheel(folder, key)
        if found is not None and not request.force:  # built by the process that held the lock
            return found
        archive = horovod_source.fetch(folder, request.sdist)
        with (
            tempfile.TemporaryDirectory(prefix="horovod-") as scratch,
            build_paths(plan.mpi, folder) as paths,
        ):
            source = horovod_source.unpack(archive, Path(scratch))
            horovod_source.apply_patches(source)
            settings = build_environment(request, plan, paths, environ, folder)
            log = folder / key.name / wheel_cache.LOG
            start = time.monotonic()
            built = compile_wheel(source, paths.python, settings, log, request.timeout, progress)
            wheel_contents.check_contents(built, plan, environ, log)
            return wheel_cache.store_wheel(folder, key, built, time.monotonic() - start)


def build_environment(
    request: BuildRequest,
    plan: BuildPlan,
    paths: "BuildPaths",
    environ: Mapping[str, str],
    cache: Path,
) -> dict[str, str]:
    """Return the environment variables that configure Horovod's build."""
    names = {framework.name for framework in plan.frameworks}
    settings = {
        **{
            name: value
            for name, value in environ.items()
            # Of Horovod's own variables the user sets only those that the plan leaves open, such as
            # compute capabilities.
            if not name.startswith("HOROVOD_")
            or name.startswith("HOROVOD_BUILD_")
            or name == "HOROVOD_CMAKE"
        },
        "PATH": os.pathsep.join([*map(os.fspath, paths.path), environ.get("PATH", os.defpath)]),
        "MAKEFLAGS": f"-j{request.jobs or toolchain.default_jobs()}",
        # CMake 4 refuses the old policy version that Gloo asks for.
        "CMAKE_POLICY_VERSION_MINIMUM": "3.5",
        "HOROVOD_WITH_MPI": "1",
        "HOROVOD_WITH_GLOO": "1",
        "HOROVOD_WITHOUT_MXNET": "1",
        "HOROVOD_WITH_PYTORCH" if "torch" in names else "HOROVOD_WITHOUT_PYTORCH": "1",
        "HOROVOD_WITH_TENSORFLOW" if "tensorflow" in names else "HOROVOD_WITHOUT_TENSORFLOW": "1",
        "TF_CPP_MIN_LOG_LEVEL": "2",
        # Read by the patch that sets the libraries' run path.
        "HPC_DL_RUN_PATHS": ";".join(wheel_contents.site_paths(plan)),
    }
    tools = plan.tools
    if tools.nvcc is not None:
        home = os.fspath(tools.nvcc.parent.parent)
        settings |= {"HOROVOD_GPU_OPERATIONS": plan.gpu.upper(), "HOROVOD_CUDA_HOME": home}
        settings["CUDA_HOME"] = home
    if tools.nccl is not None:
        linked = _linkable_nccl(tools.nccl, cache)
        settings |= {"HOROVOD_NCCL_HOME": os.fspath(linked), "HOROVOD_NCCL_LINK": "SHARED"}
    return settings


def _linkable_nccl(home: Path, cache: Path) -> Path:
    """Return a folder with ``libnccl.so``, which NVIDIA's wheel has only as ``libnccl.so.2``."""
    libraries = [home / name / "libnccl.so" for name in ("lib", "lib64")]
    versioned = home / "lib" / "libnccl.so.2"
    if any(library.exists() for library in libraries) or not versioned.exists():
        return home
    linked = cache / f"nccl-{environment.nccl_version(home)}"
    (linked / "lib").mkdir(parents=True, exist_ok=True)
    for link, target in (
        (linked / "include", home / "include"),
        (linked / "lib" / "libnccl.so", versioned),
    ):
        link.unlink(missing_ok=True)
        link.symlink_to(target)
    return linked


_WRAPPER_SCRIPT = """\
#!/bin/bash
export OPAL_PREFIX={prefix}
exec -a "$(basename "$0")" {prefix}/bin/{program} "$@"
"""
#: cmake uses the compiler wrappers beside the mpiexec that it finds.
_WRAPPED_PROGRAMS = {"mpicc": "opal_wrapper", "mpicxx": "opal_wrapper", "mpiexec": "mpiexec"}


@dataclass(frozen=True)
class BuildPaths:
    """Paths for a build, none of which holds a space.

    Args:
        python: the interpreter of this environment.
        path: folders to put first on the PATH.
    """

    python: Path
    path: tuple[Path, ...]


@contextlib.contextmanager
def build_paths(mpi: Mpi, cache: Path) -> Iterator[BuildPaths]:
    """Yield paths of Python and of the MPI's compiler wrapper that hold no space.

    TensorFlow's flags, Horovod's cmake files and Open MPI's compiler wrapper all split paths at
    spaces. A symbolic link gives this environment another path: Python finds its packages, and
    cmake its headers, relative to the path by which they were called.

    Args:
        mpi: the MPI to build with.
        cache: the wheel cache. The link is made there, as linked libraries may contain its path.
    """
    own = Path(sys.executable).parent
    if " " not in sys.prefix and " " not in os.fspath(mpi.mpicxx):
        # The MPI in use goes first; tools of this environment (cmake) before the system's.
        yield BuildPaths(Path(sys.executable), (mpi.mpicxx.parent, own))
        return
    if mpi.place != "environment" and " " in os.fspath(mpi.mpicxx):
        raise BuildError(
            f"build tools cannot handle the spaces in the path of the MPI ({mpi.mpicxx})"
        )
    parent = None if " " in os.fspath(cache) else cache
    with tempfile.TemporaryDirectory(prefix="env-", dir=parent) as name:
        folder = Path(name)
        if " " in name:
            raise BuildError(
                f"this environment ({sys.prefix}), the wheel cache and the folder for temporary "
                "files all have spaces in their paths, which TensorFlow's build flags cannot "
                "handle: set TMPDIR to a path without"
            )
        alias = folder / "env"
        alias.symlink_to(sys.prefix, target_is_directory=True)
        path = [alias / "bin"]
        if mpi.place == "environment":
            path.insert(0, _write_wrappers(folder, alias))
        else:
            path.insert(0, mpi.mpicxx.parent)
        yield BuildPaths(alias / "bin" / Path(sys.executable).name, tuple(path))


def _write_wrappers(folder: Path, alias: Path) -> Path:
    wrappers = folder / "mpi" / "bin"
    wrappers.mkdir(parents=True)
    for name, program in _WRAPPED_PROGRAMS.items():
        script = wrappers / name
        script.write_text(_WRAPPER_SCRIPT.format(prefix=alias, program=program))
        script.chmod(0o755)
    return wrappers
