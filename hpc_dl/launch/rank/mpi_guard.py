"""Stop a rank that initializes MPI although no mpirun has started it.

Each rank would be rank 0 of a world of its own, and overwrite the files of the others. Any library
may initialize MPI at any time, so a thread looks for that.
"""

import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from hpc_dl.core.launcher_env import NO_MPIRUN_REMEDY
from hpc_dl.errors import LaunchError

_POLL_INTERVAL = 0.25


def check(size: int) -> None:
    """Raise a `LaunchError` if this one of ``size`` ranks has initialized MPI or Horovod."""
    for name in ("mpi4py.MPI", "horovod.torch", "horovod.tensorflow"):
        module = sys.modules.get(name)
        # Under --as-horovod, Horovod's names belong to our own adapters.
        if module is None or module.__name__ != name:
            continue
        with suppress(AttributeError):  # The script is still importing it.
            if module.Is_initialized() if name == "mpi4py.MPI" else module.is_initialized():
                raise LaunchError(
                    f"{size} ranks were started, but {name} sees a world of 1: {NO_MPIRUN_REMEDY}"
                )


def start(size: int, end_rank: Callable[[LaunchError], object]) -> None:
    """Repeat `check` in the background, and pass its error to ``end_rank``."""

    def watch() -> None:
        try:
            while True:
                time.sleep(_POLL_INTERVAL)
                check(size)
        except LaunchError as error:
            end_rank(error)

    threading.Thread(target=watch, name="hpc_dl.mpi_guard", daemon=True).start()
