"""The gradients that a loop has accumulated at the end of an epoch, for an update in the next."""

import sys
from collections.abc import Mapping, Sequence
from typing import Any


def can_save_gradients(optimizer: Any) -> bool:
    """Return whether an optimizer's gradients are whole tensors, unlike those of ZeRO and FSDP."""
    torch = sys.modules["torch"]
    if getattr(getattr(optimizer, "_synchronizer", None), "sharded", None) is not None:
        return False
    return all(
        type(p) in (torch.Tensor, torch.nn.Parameter) and not hasattr(p, "_fsdp_flattened")
        for p in _parameters(optimizer)
    )


def read_gradients(optimizers: Mapping[str, Any]) -> dict[str, list[Any]]:
    """Return the gradients of each optimizer that has any, in the order of its parameters."""
    found = {name: [p.grad for p in _parameters(x)] for name, x in optimizers.items()}
    return {name: own for name, own in found.items() if any(x is not None for x in own)}


def write_gradients(optimizers: Mapping[str, Any], saved: Mapping[str, Sequence[Any]]) -> None:
    """Give the parameters the gradients of `read_gradients`."""
    for name, optimizer in optimizers.items():
        if name not in saved or not can_save_gradients(optimizer):
            continue
        for p, gradient in zip(_parameters(optimizer), saved[name], strict=False):
            if gradient is None:
                p.grad = None
            elif gradient.is_sparse:
                p.grad = gradient.to(p.device, p.dtype, copy=True)
            elif gradient.shape == p.shape:  # Fused optimizers need the strides of the parameter.
                p.grad = sys.modules["torch"].empty_like(p).copy_(gradient)


def _parameters(optimizer: Any) -> list[Any]:
    return [p for group in optimizer.param_groups for p in group["params"]]
