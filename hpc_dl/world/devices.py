"""Per-rank device selection, and unpickling of tensors onto the rank's own device."""

import io
import pickle
import sys
import threading
from dataclasses import dataclass
from typing import Any

from hpc_dl.cluster.signing import loads
from hpc_dl.core.arrays import gpu_module, gpu_type
from hpc_dl.core.arrays.gpus import has_context, used_device
from hpc_dl.core.patches import initialize_cuda_first, is_choosing_device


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
    elif (chosen := chosen_device(module)) is not None:
        module.set_device(chosen)
        _selection = _Selection(thread, chosen, is_applied=True)
    else:
        selection = _selection = _Selection(thread, local_rank % count, is_applied=False)

        def select() -> None:
            selection.index %= module.device_count()  # The script may have masked GPUs since.
            if is_choosing_device(module):
                # This only notes the device, for the seeds that torch has deferred, too. CUDA
                # itself stays on GPU 0, so it would not do for anything else.
                if hasattr(module, "_maybe_exchange_device"):
                    module._maybe_exchange_device(selection.index)
            else:
                module.set_device(selection.index)
            selection.is_applied = threading.current_thread() is thread

        getattr(module, "_lazy_call", lambda call: call())(select)
        if module is sys.modules["torch"].cuda and not module.is_initialized():
            initialize_cuda_first()


def chosen_device(module: Any) -> int | None:
    """Return the device that the script has set or put tensors on, if there is one."""
    if not module.is_initialized():
        return None
    # Querying a device's name or properties also initializes torch's module, but makes no context.
    index = used_device(module)
    return index if index != 0 or has_context(0) else None


def torch_device() -> Any:
    """Return the rank's accelerator as a ``torch.device``, in any thread; else the CPU."""
    torch, kind = sys.modules["torch"], gpu_type()
    if kind is None:
        return torch.device("cpu")
    module, selection = gpu_module(), _selection
    if selection is None:
        index = module.current_device() if hasattr(module, "current_device") else 0
        return torch.device(kind, index)
    if threading.current_thread() is selection.thread:
        index = module.current_device()  # which runs the deferred choice
        # If another thread was the first to use the accelerator, the choice ran there instead.
        if not selection.is_applied and index == 0:
            module.set_device(index := selection.index)
        selection.index, selection.is_applied = index, True
    return torch.device(kind, selection.index % module.device_count())


def load_object(data: bytes | memoryview) -> Any:
    """Unpickle an object from another rank of the job, with its GPU tensors on this rank's GPU.

    A pickled tensor names the sender's device, on which this rank would create a context.
    """
    return loads(data, lambda verified: _Unpickler(io.BytesIO(verified)).load())


class _Unpickler(pickle.Unpickler):  # noqa: TID251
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
