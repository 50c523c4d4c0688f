"""Run Horovod for one turn of a benchmark.

Horovod's thread spins in MPI and slows everything else in its process, so it must not outlive its
turn. Horovod can start again, with another cycle time, if something else has initialized MPI.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from unittest.mock import patch

#: hpc_dl sets this when it runs over Horovod, whose thread shares the rank's core. Plain Horovod
#: gets the same advantage.
YIELD = {"OMPI_MCA_mpi_yield_when_idle": "1"}
#: The cycle times with the lowest latency. Which is better depends on the call.
CYCLES_MS = (0.0, 0.1)


@contextmanager
def plain_horovod(cycle_ms: float) -> Iterator[ModuleType]:
    """Yield ``horovod.torch``, initialized with the given cycle time."""
    import horovod.torch as horovod

    with patch.dict(os.environ, HOROVOD_CYCLE_TIME=str(cycle_ms)):
        horovod.init()
        yield horovod
        horovod.shutdown()


@contextmanager
def hpc_dl_over(communicator: str) -> Iterator[ModuleType]:
    """Yield ``hpc_dl.torch``, and leave neither Horovod nor our settings for it behind."""
    import hpc_dl.torch as hvd

    with patch.dict(os.environ):
        hvd.init(communicator)
        yield hvd
        hvd.shutdown()
    if communicator == "horovod":
        import horovod.torch as horovod

        horovod.shutdown()
