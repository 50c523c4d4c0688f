"""Install a Horovod wheel, and check that the installed Horovod works with the frameworks."""

import json
import os
import subprocess
import sys
import zipfile
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path

from hpc_dl.core.framework_versions import horovod_compiled_for
from hpc_dl.core.programs import run_program
from hpc_dl.errors import BuildError, HpcDlError
from hpc_dl.horovod_build import source, toolchain, wheel_cache
from hpc_dl.horovod_build.plan import BuildRequest, Frameworks, plan_build
from hpc_dl.horovod_build.toolchain import Gpu
from hpc_dl.horovod_build.wheel_cache import CachedWheel, Key

_FRAMEWORK_MODULES = {"torch": "horovod.torch", "tensorflow": "horovod.tensorflow"}
_PROBE_TIMEOUT = 180
_INSTALL_TIMEOUT = 300
#: Prints Horovod's build options for one framework. It runs in a subprocess, because an
#: incompatible library crashes and the caller should not have to load a framework.
_PROBE = """
import importlib, json, sys
hvd = importlib.import_module(sys.argv[1])
names = ("mpi", "gloo", "nccl", "cuda", "rocm")
print("built " + json.dumps({name: bool(getattr(hvd, name + "_built")()) for name in names}))
"""
_REBUILD = "`hpc-dl horovod build`"


def install_wheel(wheel: Path) -> bool:
    """Install a wheel into this environment, unless identical files are installed already.

    Returns:
        Whether anything was installed.

    Raises:
        BuildError: pip failed.
    """
    if is_installed(wheel):
        return False
    command = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "--quiet"]
    command += ["--no-deps", "--no-index", "--force-reinstall", os.fspath(wheel)]
    try:
        answer = run_program(command, _INSTALL_TIMEOUT)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BuildError(f"pip could not install {wheel}: {error}") from error
    if answer.returncode != 0:
        raise BuildError(f"pip could not install {wheel}: {answer.stderr.strip()[-500:]}")
    return True


def is_installed(wheel: Path) -> bool:
    """Return whether the compiled libraries in this environment are those of the wheel."""
    home = toolchain.module_folder("horovod")
    if home is None:
        return False
    with zipfile.ZipFile(wheel) as content:
        for name in content.namelist():
            if name.endswith((".so", "metadata.json")):
                placed = home.parent / name
                if not placed.is_file() or placed.read_bytes() != content.read(name):
                    return False
    return True


@dataclass(frozen=True)
class Probe:
    """The result of loading Horovod with one framework.

    Args:
        error: The last line of the error, or "" if it loads.
        built: Whether ``mpi``, ``gloo``, ``nccl``, ``cuda`` and ``rocm`` are built in.
    """

    error: str = ""
    built: dict[str, bool] = field(default_factory=dict)


def probe(framework: str) -> Probe:
    """Load Horovod with one framework in a subprocess."""
    command = [sys.executable, "-c", _PROBE, _FRAMEWORK_MODULES[framework]]
    environ = {**os.environ, "TF_CPP_MIN_LOG_LEVEL": "3"}
    try:
        answer = run_program(command, _PROBE_TIMEOUT, environ)
    except subprocess.TimeoutExpired:
        return Probe(f"loading it took more than {_PROBE_TIMEOUT} s")
    for line in answer.stdout.splitlines():
        if line.startswith("built "):
            return Probe(built=json.loads(line.removeprefix("built ")))
    errors = answer.stderr.strip().splitlines()
    return Probe(errors[-1] if errors else f"loading it ended with exit code {answer.returncode}")


def compiled_versions() -> dict[str, str]:
    """Return the version of each framework that the installed Horovod was compiled against."""
    return horovod_compiled_for(toolchain.module_folder("horovod"))


@dataclass(frozen=True)
class FrameworkState:
    """Horovod's status for one framework.

    Args:
        installed: The installed version of the framework, or None.
        built_for: The version that the installed Horovod was compiled against, or None.
        probe: The result of loading both together, or None if that was not tried.
        problem: The problem and its remedy, or "" if there is none or nothing is built.
    """

    installed: str | None
    built_for: str | None
    probe: Probe | None = None
    problem: str = ""

    @property
    def works(self) -> bool:
        """Whether Horovod can be used with this framework."""
        return self.probe is not None and not self.problem


@dataclass(frozen=True)
class InstallStatus:
    """The status of the installed Horovod and of the wheel cache.

    Args:
        version: The installed Horovod version, or None.
        frameworks: Its status for each framework.
        wheels: The cached wheels.
        folder: The cache directory.
        origin: The installed wheel, if it is in the cache. Its key records how it was built.
        differences: The ways in which the key of a new build would differ.
    """

    version: str | None
    frameworks: Mapping[str, FrameworkState] = field(default_factory=dict)
    wheels: tuple[CachedWheel, ...] = ()
    folder: Path = Path()
    origin: CachedWheel | None = None
    differences: tuple[str, ...] = ()

    @property
    def problems(self) -> list[str]:
        """The problems of the installed Horovod."""
        return [state.problem for state in self.frameworks.values() if state.problem]


def find_status(folder: Path, environ: Mapping[str, str], *, load: bool = True) -> InstallStatus:
    """Return the status of Horovod in this environment.

    Args:
        folder: The wheel cache.
        environ: The environment variables.
        load: Also load Horovod with each framework, which takes seconds.
    """
    present = {f.name: f for f in (toolchain.find_torch(), toolchain.find_tensorflow()) if f}
    is_installed_here = toolchain.module_folder("horovod") is not None
    version = toolchain.module_version("horovod") if is_installed_here else None
    compiled = compiled_versions()
    states = {}
    for name in ("torch", "tensorflow"):
        framework = present.get(name)
        installed = framework.version if framework else None
        states[name] = _framework_state(name, installed, compiled.get(name), load=load)
    wheels = tuple(wheel_cache.list_wheels(folder))
    origin = next((wheel for wheel in wheels if is_installed(wheel.path)), None)
    differences = _key_differences(origin.key, folder, environ) if origin else ()
    return InstallStatus(version, states, wheels, folder, origin, differences)


def _framework_state(
    name: str, installed: str | None, built: str | None, *, load: bool
) -> FrameworkState:
    if built is None or installed is None:
        return FrameworkState(installed, built)
    # Horovod records `tf.__version__`, which lacks the label of a vendor's distribution ("+nv25").
    if installed != built and (name != "tensorflow" or installed.partition("+")[0] != built):
        problem = (
            f"Horovod was compiled for {name} {built}, but {name} {installed} is installed: "
            f"{_REBUILD}"
        )
        return FrameworkState(installed, built, problem=problem)
    if not load:
        return FrameworkState(installed, built)
    found = probe(name)
    problem = f"Horovod does not load with {name}: {found.error}: {_REBUILD}" if found.error else ""
    return FrameworkState(installed, built, found, problem)


def _key_differences(then: Key, folder: Path, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Compare a key with the key that the same build would have now."""
    frameworks: Frameworks = "both"
    if then.torch is None or then.tensorflow is None:
        frameworks = "torch" if then.torch else "tensorflow"
    gpu: Gpu = "none"
    if then.gpu == "nccl":
        gpu = "nccl"
    elif then.gpu == "mpi":
        gpu = "mpi"
    try:
        now = plan_build(BuildRequest(folder, frameworks, gpu), environ).key
    except HpcDlError as error:
        return (f"it could not be built here now: {error}",)
    return tuple(
        f"{part.name}: it was built with {getattr(then, part.name) or 'none'}, now there is "
        f"{getattr(now, part.name) or 'none'}"
        for part in fields(Key)
        if getattr(then, part.name) != getattr(now, part.name)
    )


def status_json(state: InstallStatus) -> dict[str, object]:
    """Return the status as JSON-serializable data."""
    return {
        "horovod": state.version,
        "source": f"{source.VERSION} + patches {source.patches_digest()}",
        "frameworks": {
            name: {
                "installed": framework.installed,
                "built_for": framework.built_for,
                "built_with": framework.probe.built if framework.probe else {},
                "works": framework.works,
                "problem": framework.problem,
            }
            for name, framework in state.frameworks.items()
        },
        "installed_wheel": _wheel_json(state.origin) if state.origin else None,
        "differences": list(state.differences),
        "wheel_folder": str(state.folder),
        "wheels": [_wheel_json(wheel) for wheel in state.wheels],
    }


def _wheel_json(wheel: CachedWheel) -> dict[str, object]:
    key = wheel.key
    return {"path": str(wheel.path), "seconds": wheel.seconds, "digest": key.digest, **vars(key)}
