"""Wait for MPI without taking the core from the training thread."""

import threading
import time

from hpc_dl.comm.mpi.library import MPI

#: How long a background thread busy-polls, and its longest sleep afterward, in seconds.
_SPIN_SECONDS, _LONGEST_SLEEP = 5e-5, 2.5e-4


def wait_beside_training(*requests: MPI.Request) -> None:
    """Wait for requests. Background threads sleep, as MPI's spinning would slow down training."""
    if threading.current_thread() is threading.main_thread():
        MPI.Request.Waitall(requests)
        return
    began = time.perf_counter()
    while not MPI.Request.Testall(requests):
        if (waited := time.perf_counter() - began) > _SPIN_SECONDS:
            time.sleep(min(waited / 8, _LONGEST_SLEEP))
