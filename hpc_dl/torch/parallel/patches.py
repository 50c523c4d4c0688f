"""Patches for models on a mesh, and the private parts of torch that they need."""

import sys
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch.autograd.graph import Node


def will_run_backward(node: Node) -> bool:
    """Return whether the backward pass that is running reaches a node."""
    return bool(torch._C._will_engine_execute_node(node))


def muon_module() -> Any:
    """Return the module that implements ``torch.optim.Muon``, or None before torch 2.9."""
    return sys.modules.get("torch.optim._muon")


@cache
def route_muon(update: Callable[..., None]) -> None:
    """Route the updates of ``torch.optim.Muon`` through ``update(original, *args, **kwargs)``."""
    if muon_module() is not None:
        from torch.optim import _muon

        _muon._single_tensor_muon = partial(update, _muon._single_tensor_muon)
