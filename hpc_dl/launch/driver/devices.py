"""Count the accelerators that ranks on this machine can use, without loading a framework here."""

import os
import sys

from hpc_dl.core.programs import program_output
from hpc_dl.health.devices import find_gpus
from hpc_dl.health.shared_gpus import count_visible

#: Seconds for ``import torch`` from a slow file system.
_TIMEOUT = 600.0
_QUERY = "import torch; print(getattr(torch, 'accelerator', torch.cuda).device_count())"


def count_gpus() -> int:
    """Return the number of GPUs as torchrun counts them, or as their driver does without torch."""
    gpus, problems = find_gpus()
    if gpus == [] and not problems:
        return 0
    # Only the framework knows about MIG slices, tiles and invalid entries of the variables below.
    *_, answer = ["", *program_output([sys.executable, "-P", "-c", _QUERY], _TIMEOUT).split()]
    if answer.isdecimal() and int(answer):
        return int(answer)
    return count_visible(len(gpus or ()), os.environ)
