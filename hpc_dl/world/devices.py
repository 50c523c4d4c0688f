"""Per-rank device selection, and unpickling of tensors onto the rank's own device."""

import io
import pickle
import sys
import threading
from dataclasses import dataclass
from typing import Any

from hpc_dl.core.arrays import gpu_module, gpu_type


@dataclass
class _Selection:
    """The rank's device. torch keeps a current device for each thread, and new ones start on 0."""

    thread: threading.Thread
    """The thread that called ``init``."""
    index: int
    is_applied: bool
    """Whether the device has been made current in that thread."""


_selection: _Selection | None = None


def select_torch_device(local_rank: int) -> None:
    """Make the local rank's device current in torch, unless the script has chosen one.

    Setting a CUDA device creates a context on it, so the choice is deferred until the script first
    uses the accelerator: a CPU-only script creates none.
    """
    global _selection
    module, thread = gpu_module(), threading.current_thread()
    # With one visible device, as under Slurm's --gpus-per-task, it is current already.
    if module is None or (count := module.device_count()) < 2:
        _selection = None
    elif _has_chosen(module):
        _selection = _Selection(thread, module.current_device(), is_applied=True)
    else:
        selection = _selection = _Selection(thread, local_rank % count, is_applied=False)

        def select() -> None:
            # Unlike set_device, this creates no context: the script may only be asking for a
            # device's name, or be about to choose another device.
            getattr(module, "_maybe_exchange_device", module.set_device)(selection.index)
            selection.is_applied = threading.current_thread() is thread

        getattr(module, "_lazy_call", lambda call: call())(select)


def _has_chosen(module: Any) -> bool:
    """Return whether the script has set a device, or put tensors on the default one."""
    if not module.is_initialized():
        return False
    # Querying a device's name or properties also initializes torch's module, but makes no context.
    has_context = getattr(sys.modules["torch"]._C, f"_{gpu_type()}_hasPrimaryContext", None)
    return module.current_device() != 0 or has_context is None or bool(has_context(0))


def torch_device() -> Any:
    """Return the rank's accelerator as a ``torch.device``, in any thread; else the CPU."""
    torch, kind = sys.modules["torch"], gpu_type()
    if kind is None:
        return torch.device("cpu")
    module, selection = gpu_module(), _selection
    if selection is None:
        return torch.device(kind, getattr(module, "current_device", int)())
    if threading.current_thread() is selection.thread:
        index = module.current_device()  # which runs the deferred choice
        # If another thread was the first to use the accelerator, the choice ran there instead.
        if not selection.is_applied and index == 0:
            module.set_device(index := selection.index)
        selection.index, selection.is_applied = index, True
    return torch.device(kind, selection.index)


def load_object(data: bytes) -> Any:
    """Unpickle an object from another rank of the job, with its GPU tensors on this rank's GPU.

    A pickled tensor names the sender's device, on which this rank would create a context.
    """
    return _Unpickler(io.BytesIO(data)).load()


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        is_storage = (module, name) == ("torch.storage", "_load_from_bytes")
        return _load_storage if is_storage and gpu_type() is not None else found


def _load_storage(data: bytes) -> Any:
    torch = sys.modules["torch"]

    def place(storage: Any, location: str) -> Any:
        if location.partition(":")[0] == gpu_type():
            location = str(torch_device())
        return torch.serialization.default_restore_location(storage, location)

    return torch.load(io.BytesIO(data), map_location=place, weights_only=False)
