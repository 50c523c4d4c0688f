"""Find the communication backend that a training script will use, without running it."""

import ast
import importlib
import importlib.util
import os
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.cluster.launcher_env import COMM
from hpc_dl.comm.choice import horovod_problem, installed_horovod

#: Packages that communicate through ``torch.distributed``.
_TORCH = {"torch", "lightning", "pytorch_lightning", "transformers", "accelerate", "deepspeed"}
#: The parts of this package through which a script creates a communicator.
_ADAPTERS = {"torch", "tensorflow", "keras", "lightning", "transformers", "world", "jobs"}
#: The communicators that can be tested, and the package that each one needs.
_TESTED = {"mpi": "mpi4py", "torch": "torch", "horovod": "horovod"}


class Backend(NamedTuple):
    """A communicator's spec, and the framework that selects the build of Horovod."""

    spec: str = "auto"
    framework: str | None = None


#: MPI in host memory, for a training whose own backend cannot be tested.
HOST_MPI = Backend("mpi", "numpy")


def backend_of_script(script: str) -> Backend:
    """Return the backend of a script or module, or ``auto`` if its source does not reveal one."""
    backend = backend_of_source(_read_script(script) if script else "")
    name = backend.spec.partition(":")[0]
    if name == "horovod":
        horovod = installed_horovod()
        is_installed = horovod is not None and backend.framework in horovod.frameworks
    else:
        is_installed = name == "auto" or bool(importlib.util.find_spec(_TESTED[name]))
    # A script may import a library only if it is there.
    return backend if is_installed else backend._replace(spec="auto")


def _read_script(script: str) -> str:
    """Return the source of a file or module; an empty string if it cannot be found."""
    with suppress(OSError, ImportError, ValueError, SyntaxError):
        if not os.path.isfile(script):
            # find_spec() would run the parent packages, which may need the variables of a rank.
            first, *parts = script.split(".")
            found = importlib.util.find_spec(first)
            for part in parts:
                if found:
                    found = PathFinder.find_spec(part, found.submodule_search_locations or [])
            script = (found.origin or "").replace("__init__.py", "__main__.py") if found else ""
        return importlib.util.decode_source(Path(script).read_bytes())
    return ""


def backend_of_source(source: str) -> Backend:
    """Infer the backend from a script's imports, and from the literal arguments that select one.

    >>> backend_of_source("import torch.distributed as dist; dist.init_process_group()")
    Backend(spec='torch', framework='torch')
    """
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError):  # The training reports it.
        return Backend()
    modules = []
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            modules += [(prefix + alias.name).split(".") for alias in node.names]
    packages = {parts[0] for parts in modules}
    ours = {parts[1] for parts in modules if parts[0] in ("hpc_dl", "horovod") and parts[1:]}
    framework = None
    if (packages | ours) & _TORCH:
        framework = "torch"
    elif "tensorflow" in packages | ours or "horovod" in packages:
        framework = "tensorflow"
    groups = _first_arguments(nodes, "init_process_group", "backend")
    if groups:
        specs = {"gloo": "torch:backend=gloo", "mpi": "mpi", "hpc_dl": "auto"}
        return Backend(specs.get(groups.pop(), "torch") if len(groups) == 1 else "torch", "torch")
    if "hpc_dl" in packages and ours & _ADAPTERS:
        given = [text for text in _first_arguments(nodes, "init", "comm") if text]
        is_clear = len(given) == 1 and given[0].partition(":")[0] in _TESTED
        if not given and "keras" in ours and os.environ.get("KERAS_BACKEND") == "jax":
            return HOST_MPI
        return Backend(given[0] if is_clear else "auto", framework)
    if "horovod" in packages:
        return Backend("horovod", framework)
    if "mpi4py" in packages and packages & _TORCH <= {"torch"}:
        return Backend("mpi", framework)
    if framework != "torch" and packages & {"tensorflow", "jax"}:  # They have their own NCCL.
        return HOST_MPI
    return Backend("torch" if framework == "torch" else "auto", framework)


def _first_arguments(nodes: list[ast.AST], function: str, keyword: str) -> set[str]:
    """Return the first argument of each call of a function; "" unless it is a string literal."""
    found = set()
    for node in nodes:
        if isinstance(node, ast.Call) and ast.unparse(node.func).split(".")[-1] == function:
            given = [*node.args[:1], *(one.value for one in node.keywords if one.arg == keyword)]
            value = given[0].value if given and isinstance(given[0], ast.Constant) else ""
            found.add(value if isinstance(value, str) else "")
    return found


def resolve(backend: Backend, on_gpus: bool, fault_tolerant: bool) -> Backend:
    """Choose between the communicators as ``hvd.init()`` will on a healthy node.

    Unlike ``comm.choose``, this depends only on the installed packages. A node that has lost its
    GPUs would otherwise choose another communicator, and never reach the other nodes.

    Args:
        backend: The backend of the script, or the one that the user has named.
        on_gpus: Whether the job has GPUs.
        fault_tolerant: Whether the job is elastic or has parameter servers.
    """
    spec, framework = backend
    if spec == "auto":
        spec = os.environ.get(COMM) or "auto"
    has_torch = importlib.util.find_spec("torch") is not None
    if spec in ("tcp", "serial") or (fault_tolerant and spec == "auto"):
        # The communicator `tcp` needs the launcher's membership service. Gloo uses the same links.
        if not has_torch:
            # The template `server`, which names `tcp`, runs srun without an MPI plugin.
            has_mpi = backend.spec != "tcp" and importlib.util.find_spec("mpi4py")
            return Backend("mpi" if has_mpi else "", framework)
        return Backend("torch" if spec == "auto" else "torch:backend=gloo", framework)
    if spec == "auto" and on_gpus:
        horovod = installed_horovod()
        wanted = framework or "torch"
        has_nccl = horovod is not None and horovod.nccl and wanted in horovod.frameworks
        if has_nccl and not horovod_problem(wanted):
            return Backend("horovod", wanted)
        if has_torch and has_device_backend():
            return Backend("torch", framework)
    return Backend(spec, framework)


def has_device_backend() -> bool:
    """Return whether torch was built with NCCL, RCCL, XCCL or a vendor's backend."""
    dist: Any = importlib.import_module("torch.distributed")
    if not dist.is_available():
        return False
    known = getattr(dist.Backend, "default_device_backend_map", {"cuda": "nccl"})
    names = {name for kind, name in known.items() if kind != "cpu"} - {"gloo", "fake"}
    return any(dist.is_backend_available(name) for name in names)
