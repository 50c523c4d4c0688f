"""Time the loaders of torch in any script, which need not know of this."""

import sys
import time
from functools import wraps
from typing import Any

from hpc_dl.core.step_clock import clock, on_training_thread


def time_torch_loaders() -> None:
    """Let all ``DataLoader`` report how long the training waits for a batch.

    Torch has no hook for that, so the method of its iterators is wrapped, if there is one.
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
