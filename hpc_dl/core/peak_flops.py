"""The peak FLOP/s of accelerators, the denominator of model FLOPs utilization (MFU)."""

import math
import os
import re
import sys
from contextlib import suppress

from hpc_dl.errors import OptionError

#: Overrides the peak of one rank's device, in TFLOP/s.
PEAK_TFLOPS = "HPC_DL_PEAK_TFLOPS"
#: The vendors' dense bfloat16 TFLOP/s by device name; the first match wins. NVIDIA's data sheets
#: since Hopper print twice these values, for sparse matrices.
_PEAKS = {
    "H[12]00 NVL": 835.5,
    "H100 PCIe": 756.0,
    "H100|H200|GH200": 989.5,
    "GB200": 2500.0,
    "B200": 2250.0,
    "A100": 312.0,
    "A40": 149.7,
    "L40S": 362.0,
    "V100-SXM2": 125.0,  # float16; it has no bfloat16
    "V100-PCIE": 112.0,
    "MI300X|MI325X": 1307.4,
    "MI300A": 980.6,
    # Each of the two dies is a device. ROCm may call either model "MI250X/MI250".
    "MI250X": 383.0 / 2,
    "MI250": 362.1 / 2,
}


def peak_of(name: str) -> float | None:
    """Return the dense bfloat16 FLOP/s of a device, or None if its name is unknown.

    >>> peak_of("NVIDIA A100-SXM4-80GB"), peak_of("NVIDIA RTX A1000")
    (312000000000000.0, None)
    """
    if "MIG" in name:  # A partition has only a part of the peak.
        return None
    found = (peak for model, peak in _PEAKS.items() if re.search(rf"\b({model})\b", name))
    return next((peak * 1e12 for peak in found), None)


def peak_flops() -> float | None:
    """Return the peak FLOP/s of this rank's GPU, or None if it is unknown or not in use yet.

    Raises:
        OptionError: ``HPC_DL_PEAK_TFLOPS`` is not a positive number.
    """
    if (given := positive_variable(PEAK_TFLOPS)) is not None:
        return given * 1e12
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    # A node's GPUs are identical, and reading a name creates no context on that device.
    if cuda and cuda.is_initialized():
        return peak_of(cuda.get_device_name(0))
    return None


def positive_variable(name: str) -> float | None:
    """Return the number in an environment variable, or None if it is not set.

    Raises:
        OptionError: It is not a positive number.
    """
    if not (text := os.environ.get(name)):
        return None
    with suppress(ValueError):
        if 0 < (value := float(text)) < math.inf:
            return value
    raise OptionError(f"{name}={text!r}: expected a positive number")
