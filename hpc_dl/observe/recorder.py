"""Measure the peak memory use of this process, for the summary of a run."""

import resource
import sys


def peak_memory() -> dict[str, int]:
    """Return the peak resident memory and, if PyTorch uses a GPU, its peak allocation, in bytes."""
    unit = 1 if sys.platform == "darwin" else 1024
    peaks = {"peak_host_memory": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit}
    torch = sys.modules.get("torch")
    for name in ("cuda", "xpu"):
        device = getattr(torch, name, None)
        if device is not None and device.is_initialized():
            peaks["peak_device_memory"] = int(device.max_memory_allocated())
    return peaks
