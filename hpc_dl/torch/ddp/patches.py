"""Find what DDP and FSDP do not pass to their hooks."""

import gc
import itertools
import sys
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel


class Owners(NamedTuple):
    """The DDP models and optimizers that own a parameter."""

    models: list[DistributedDataParallel]
    optimizers: list[torch.optim.Optimizer]


def find_owners(p: torch.Tensor) -> Owners:
    """Search all live objects for the model and optimizers that a hook was not given."""
    gc.collect()
    objects = gc.get_objects()
    return Owners(
        [m for m in _instances(DistributedDataParallel, objects) if _has(m.parameters(), p)],
        [
            optimizer
            for optimizer in _instances(torch.optim.Optimizer, objects)
            if any(_has(group["params"], p) for group in optimizer.param_groups)
        ],
    )


def _instances(kind: type, objects: Sequence[Any]) -> Iterable[Any]:
    """Select the instances of a class.

    This must not be a closure: ``objects`` would include the cell that refers to it, and the cycle
    would keep every object alive until the garbage collector runs.
    """
    types = list(map(type, objects))
    kinds = {each for each in set(types) if issubclass(each, kind)}
    return itertools.compress(objects, map(kinds.__contains__, types))


def _has(parameters: Iterable[torch.Tensor], p: torch.Tensor) -> bool:
    return any(other is p for other in parameters)


def reduced_fsdp_parameters() -> Any:
    """Return the parameters whose gradients FSDP has passed to the calling all-reduce hook.

    Only the hook's caller, torch's ``foreach_reduce``, still knows which ones had gradients.
    """
    return sys._getframe(2).f_locals.get("fsdp_params", ())
