"""Time PyTorch's data loaders without changes to the script.

This patches a private class of torch, and is tested on torch 2.6 to 2.16. It is not in
``hpc_dl.torch.patches`` because the step monitor of every adapter installs it, from a lower layer.
"""

import sys
import time
from functools import wraps
from typing import Any

from hpc_dl.core.step_clock import clock, on_training_thread


def time_torch_loaders() -> None:
    """Make every ``DataLoader`` report how long training waits for each batch.

    Torch has no hook for this, so the iterators' ``__next__`` is wrapped, if torch is loaded.
    """
    module: Any = sys.modules.get("torch.utils.data.dataloader")
    kind = getattr(module, "_BaseDataLoaderIter", None)
    load = getattr(kind, "__next__", None)
    if kind is None or load is None or hasattr(load, "__wrapped__"):
        return

    @wraps(load)
    def timed_load(self: Any) -> Any:
        if not on_training_thread():
            return load(self)
        before, begin = clock.data, time.perf_counter()
        try:
            return load(self)
        finally:
            clock.end_loading(before, begin)

    kind.__next__ = timed_load
