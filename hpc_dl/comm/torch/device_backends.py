"""Find and instantiate the ``torch.distributed`` backend of an accelerator, such as NCCL."""

from datetime import timedelta
from typing import Any

import torch

from hpc_dl.comm.choice import default_backend
from hpc_dl.comm.torch.store import dist
from hpc_dl.errors import MissingComponentError, OptionError


def check_backend(backend: str) -> None:
    """Validate the option ``backend`` of the communicator ``torch``.

    Raises:
        OptionError: it is neither ``auto``, ``gloo`` nor the backend of an accelerator.
        MissingComponentError: torch was built without it.
    """
    known = getattr(dist.Backend, "default_device_backend_map", {})
    of_accelerators = [name for kind, name in known.items() if kind != "cpu" and name != "fake"]
    valid = list(dict.fromkeys(("auto", "gloo", *of_accelerators)))
    if backend not in valid:
        raise OptionError.unknown("value for option backend", backend, valid)
    if backend != "auto" and not dist.is_backend_available(backend):
        there = [name for name in valid[1:] if dist.is_backend_available(name)]
        raise MissingComponentError(
            f"this torch ({torch.__version__}) was built without {backend}; it has "
            f"{', '.join(there)}. Install the build for your GPUs (https://pytorch.org), or use "
            "torch:backend=gloo, which copies their tensors through the host"
        )


def resolve_backend(backend: str, device_type: str) -> str:
    """Return the backend that the option ``backend`` selects for a device type."""
    return default_backend(device_type) if backend == "auto" else backend


def make_backend(name: str, store: Any, rank: int, size: int, timeout: timedelta | None) -> Any:
    """Create an accelerator's backend without registering a process group with torch.

    Args:
        name: a backend that is built into torch, or one that a vendor's package has registered.
        store: for the rendezvous of this group alone.
        timeout: of a collective; None keeps the backend's default.
    """
    if (kind := getattr(dist, f"ProcessGroup{name.upper()}", None)) is not None:
        options = kind.Options()
        if timeout is not None:
            options._timeout = timeout
        return kind(store, rank, size, options)
    plugin, timeout = dist.Backend._plugins[name.upper()], timeout or dist.default_pg_timeout
    if not plugin.extended_api:
        return plugin.creator_fn(store, rank, size, timeout)
    given = dist.distributed_c10d._DistributedBackendOptions()
    given.store, given.group_rank, given.group_size, given.timeout = store, rank, size, timeout
    return plugin.creator_fn(given, None)
