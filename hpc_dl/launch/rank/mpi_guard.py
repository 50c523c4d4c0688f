"""Notice a rank that initializes MPI although no mpirun has started it.

Each rank would be rank 0 of a world of its own. An error would fail another library's import, so
the rank warns then, and fails once its script has ended, as it does under the wrong mpirun.
"""

import sys
from types import ModuleType

from hpc_dl.cluster.launcher_env import NO_MPIRUN_REMEDY, runs_as_horovod
from hpc_dl.core.import_hooks import warn_on_first_rank, when_imported
from hpc_dl.errors import LaunchError


def warn_at_import() -> None:
    """Warn as soon as the script imports a module that initializes MPI."""

    def warn(module: ModuleType) -> None:
        warn_on_first_rank(
            f"the script imports {module.__name__}, but {NO_MPIRUN_REMEDY}. If it initializes "
            "MPI, each rank runs alone, and the job fails at its end"
        )

    for name in _modules():
        when_imported(name, warn)


def check(size: int) -> None:
    """Raise a `LaunchError` if this one of ``size`` ranks has initialized MPI or Horovod."""
    for name in _modules():
        module = sys.modules.get(name)
        if module is None or module.__name__ != name:  # The script may have made it an alias.
            continue
        is_started = module.Is_initialized() if name == "mpi4py.MPI" else module.is_initialized()
        if is_started:
            raise LaunchError(
                f"{size} ranks were started, but {name} sees a world of 1: {NO_MPIRUN_REMEDY}"
            )


def _modules() -> tuple[str, ...]:
    if runs_as_horovod():  # Horovod's names then belong to our own adapters.
        return ("mpi4py.MPI",)
    return "mpi4py.MPI", "horovod.torch", "horovod.tensorflow"
