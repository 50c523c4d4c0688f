"""Time work that the host enqueues on a GPU."""

import time
from collections.abc import Callable

import torch


def synchronize() -> None:
    """Wait until this rank's GPU is idle."""
    torch.get_device_module().synchronize()


def seconds_per_call(call: Callable[[], object], calls: int = 1) -> float:
    """Return the mean time of some calls, including their work on the GPU.

    The host does not wait between the calls, so a call that stalls the GPU is slower.
    """
    synchronize()
    start = time.perf_counter()
    for _ in range(calls):
        call()
    synchronize()
    return (time.perf_counter() - start) / calls
