"""The accelerator that torch reports on this machine, whatever its vendor."""

import sys
from typing import Any


def gpu_type() -> str | None:
    """Return the accelerator's device type, such as ``cuda`` (NVIDIA, AMD) or ``xpu`` (Intel).

    Returns None if there is no accelerator or torch has not been imported. This does not create a
    device context.
    """
    torch = sys.modules.get("torch")
    if torch is None:
        return None
    accelerator = getattr(torch, "accelerator", None)  # added in torch 2.6
    if accelerator is None:
        return "cuda" if torch.cuda.is_available() else None
    return accelerator.current_accelerator().type if accelerator.is_available() else None


def gpu_module(device: Any = None) -> Any:
    """Return the module of a torch device, such as ``torch.cuda``.

    Args:
        device: a ``torch.device``. By default it is this machine's accelerator, and the result is
            None if there is none.
    """
    kind = gpu_type() if device is None else device.type
    if kind is None:
        return None
    torch = sys.modules["torch"]
    if hasattr(torch, "get_device_module"):  # added in torch 2.4
        return torch.get_device_module(kind)
    return getattr(torch, kind)


def has_streams(device: Any) -> bool:
    """Return whether a ``torch.device`` runs its work asynchronously, in streams."""
    return device.type not in ("cpu", "meta") and hasattr(gpu_module(device), "current_stream")
