"""Initialize Horovod, and choose the communicator that suits its build."""

import ctypes
import functools
import importlib.util
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from hpc_dl.comm.base import warn_once
from hpc_dl.comm.choice import import_horovod, own_horovod_imports
from hpc_dl.comm.horovod.base import ONE_JOIN, Binding, OverHorovod, process_sets
from hpc_dl.comm.horovod.communicator import HorovodCommunicator
from hpc_dl.comm.horovod.key import agree_on_key
from hpc_dl.stopping.shutdown import at_clean_exit

#: Horovod's modules that were initialized on an MPI which this package may call too. If the script
#: initializes Horovod first, Horovod finalizes MPI on all ranks as soon as one of them exits.
_shares_mpi: set[Any] = set()
#: The frameworks for which `make_horovod` has been called.
_started: set[str] = set()


def make_horovod(framework: str) -> OverHorovod | None:
    """Initialize Horovod for ``torch`` or ``tensorflow``, and return the world communicator.

    Returns None if MPI turns out not to allow calls from Horovod's thread.
    """
    os.environ.setdefault("HOROVOD_DYNAMIC_PROCESS_SETS", "1")
    # Horovod's thread and an agreement both spin in MPI, and may have only one core between them.
    os.environ.setdefault("OMPI_MCA_mpi_yield_when_idle", "1")
    import_horovod(framework)
    was_imported = framework not in own_horovod_imports and framework not in _started
    _started.add(framework)  # A second init() does not warn again.
    binding: Binding
    if framework == "torch":
        from hpc_dl.comm.horovod.on_torch import TorchBinding

        binding = TorchBinding()
    else:
        from hpc_dl.comm.horovod.on_tensorflow import TensorFlowBinding

        binding = TensorFlowBinding()
    hvd = binding.hvd
    if not hvd.is_initialized():
        process_sets.clear()
        if _can_share_mpi(hvd):
            # The import initializes MPI, unless the script has opted out. No earlier call reveals
            # the thread level, and MPI cannot be initialized twice.
            from hpc_dl.comm.mpi.library import MPI

            level = MPI.Query_thread() if MPI.Is_initialized() else None
            if level == MPI.THREAD_MULTIPLE:
                _shares_mpi.add(hvd)
            elif level in (MPI.THREAD_SINGLE, MPI.THREAD_FUNNELED) and not was_imported:
                return None  # A script that calls Horovod itself gets Horovod's warning instead.
        with _ready_for_timeline():
            hvd.init()
    kind = _communicator_class(framework, hvd in _shares_mpi)
    world: OverHorovod = kind(binding, hvd.global_process_set, list(range(hvd.size())))
    at_clean_exit(world.quiesce)  # This runs before Horovod's own exit handler.
    if hvd not in _shares_mpi and world.size > 1:
        agree_on_key(world, framework)
    if was_imported and world.size > 1:
        warn_once(world.rank, f"the script also imports horovod.{framework}. {ONE_JOIN}")
        world.watch_for_mixed_join()
    return world


@functools.cache
def _communicator_class(framework: str, has_mpi: bool) -> type:
    """Combine the host and device collectives, importing only the libraries that they need."""
    on_host: type = HorovodCommunicator
    if has_mpi:
        from hpc_dl.comm.horovod.with_mpi import HorovodWithMpi

        on_host = HorovodWithMpi
    if framework != "torch":
        return on_host
    from hpc_dl.comm.horovod.devices import HorovodDeviceTensors

    return type(on_host.__name__, (HorovodDeviceTensors, on_host), {})


def _can_share_mpi(hvd: Any) -> bool:
    """Return whether Horovod will run on mpi4py's library, and ask it for threads."""
    return (
        hvd.mpi_built()
        and os.environ.get("HOROVOD_CONTROLLER", "").lower() != "gloo"
        and os.environ.get("HOROVOD_MPI_THREADS_DISABLE", "") in ("", "0")
        and _links_mpi_of_mpi4py(hvd)
    )


def _links_mpi_of_mpi4py(hvd: Any) -> bool:
    """Return whether mpi4py is installed for Horovod's MPI library, without initializing it.

    A site's Horovod may use another library than the wheel, and a process can initialize only one.
    """
    was_imported = "mpi4py" in sys.modules
    try:
        found = importlib.util.find_spec("mpi4py.MPI")
        if found is None:
            return False
        libraries = ctypes.CDLL(found.origin), hvd.mpi_ops._basics.MPI_LIB_CTYPES
        ours, theirs = (ctypes.cast(each.MPI_Init, ctypes.c_void_p).value for each in libraries)
    except (ImportError, OSError, RuntimeError, AttributeError):
        return False
    finally:
        if not was_imported:  # See `hpc_dl.comm.mpi.library`.
            sys.modules.pop("mpi4py", None)
    return ours == theirs


@contextmanager
def _ready_for_timeline() -> Iterator[None]:
    """Put Horovod's timeline in dynamic mode if the user has requested a timeline.

    Otherwise Horovod would write the file in ``HOROVOD_TIMELINE`` itself, with only its own events.
    """
    given = os.environ.get("HOROVOD_TIMELINE")
    if given:
        os.environ["HOROVOD_TIMELINE"] = "DYNAMIC"
    try:
        yield
    finally:
        if given:
            os.environ["HOROVOD_TIMELINE"] = given
