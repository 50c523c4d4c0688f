"""A simulated accelerator, ``sim``, on which the package's GPU code runs without a GPU.

See README.md in this directory. Importing this package changes nothing; ``install()`` registers
the device with torch, which cannot be undone.
"""

import importlib.util
import os
import sys

from simulator.counts import Counts, Report, contexts, counted, read_reports, take_faults

__all__ = [
    "Counts",
    "Report",
    "contexts",
    "counted",
    "install",
    "is_installed",
    "read_reports",
    "take_faults",
]

#: Environment variable: the accelerator of the tests, ``sim`` or ``gpu``.
DEVICE = "HPC_DL_TEST_DEVICE"
#: Environment variable: how many simulated devices a node has (default: 4).
DEVICES = "HPC_DL_TEST_DEVICE_COUNT"
#: Environment variable: if it is not empty, the simulated devices lack bfloat16.
NO_BF16 = "HPC_DL_TEST_DEVICE_NO_BF16"
#: Environment variable: the directory into which each process writes its counts at exit.
REPORTS = "HPC_DL_TEST_DEVICE_REPORTS"


def is_installed() -> bool:
    """Return whether this process has the simulated accelerator."""
    return "torch.sim" in sys.modules


def install() -> None:
    """Register the device ``sim``, the module ``torch.sim`` and the backend ``simccl``."""
    import torch  # noqa: F401  (loads the libraries that the extension needs)

    if is_installed():
        return
    from simulator.build import library

    spec = importlib.util.spec_from_file_location("simulator._C", library())
    sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[spec.name])
    from simulator import counts, device_module, kernels, simccl, threads

    for module in (threads, device_module, kernels, simccl):
        module.register()
    counts.report_at_exit(os.environ.get(REPORTS))
    # Keras looks for accelerators by name.
    os.environ.setdefault("KERAS_TORCH_DEVICE", "sim")
