"""Warn about a single-GPU script on several ranks, each of which trains a model of its own.

One rank is enough to tell: the ranks of a job connect collectively.
"""

import atexit
import os
import sys
import time
from contextlib import suppress

from hpc_dl.health import instrumentation, probe
from hpc_dl.health.instrumentation import observed

#: A script may warm up before it connects, so it must train for this many steps and seconds.
_STEPS = 10
_SECONDS = 20.0
#: Modules that a script imports only in order to communicate.
_COMMUNICATORS = ("hpc_dl.comm", "horovod", "mpi4py.MPI", "torch_xla", "cupyx.distributed")
#: Attributes of other modules that are set once they have connected. Unlike ``is_initialized()``,
#: torch's stay set after the process group has been destroyed.
_CONNECTIONS = (
    ("torch.distributed.distributed_c10d", "_default_pg_init_method"),
    ("torch.distributed.rpc", "_init_counter"),
    ("tensorflow.python.eager.context", "_context._collective_ops_server_def"),
    ("tensorflow.python.eager.context", "_context._server_def"),
    ("jax._src.distributed", "global_state.coordinator_address"),
)


def may_be_connected() -> bool:
    """Return whether this process has connected to other ranks; True if that is unknown."""
    for name, path in _CONNECTIONS:
        found: object = sys.modules.get(name)
        for attribute in path.split("."):
            if found is not None:
                found = getattr(found, attribute, True)
        if found:
            return True
    return any(name in sys.modules for name in _COMMUNICATORS)


class IndependenceCheck:
    """Prints one warning if this rank trains without a connection to the others."""

    def __init__(self) -> None:
        self.is_settled = False
        """Whether there is nothing left to say. Set it after a more specific warning."""
        self._size = 0
        self._process = 0
        self._began: float | None = None

    def start(self, rank: int, size: int) -> None:
        """Begin to check on rank 1, since rank 0 alone may well fit a small model of its own."""
        if rank == 1 and size > 1:
            self._size, self._process = size, os.getpid()
            instrumentation.watch_keras()
            probe.samplers["the connection between the ranks"] = self._poll
            atexit.register(self._finish)

    def _poll(self) -> None:
        if observed.steps >= _STEPS or observed.has_uncounted_steps:
            self._began = self._began or time.monotonic()
            if time.monotonic() >= self._began + _SECONDS:
                self._settle()

    def _finish(self) -> None:
        has_failed = hasattr(sys, "last_value")  # It might have connected later.
        has_trained = observed.steps or observed.has_uncounted_steps
        if has_trained and not has_failed and os.getpid() == self._process:
            self._settle()

    def _settle(self) -> None:
        was_settled, self.is_settled = self.is_settled, True
        if was_settled or may_be_connected():
            return
        text = (
            f"hpc-dl: warning: the {self._size} ranks train without connecting to each other, so "
            "each trains its own model, and they may overwrite each other's files. To train one "
            "model, use DistributedDataParallel or hvd.DistributedOptimizer; to run a single-GPU "
            "script, start one rank. Ignore this if the ranks are meant to be independent\n"
        )
        with suppress(OSError):
            os.write(2, text.encode())


check = IndependenceCheck()
