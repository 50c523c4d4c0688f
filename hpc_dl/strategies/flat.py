"""Flat arrays that may be NumPy arrays or torch tensors on an accelerator.

The strategies that need only collectives have one implementation for both kinds: it uses the
operators that both have, and the functions of this module for the rest. All other strategies,
including those of users, always get NumPy arrays.
"""

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import xxhash

from hpc_dl.comm import Communicator
from hpc_dl.compress import Policy
from hpc_dl.core.arrays import host_view, is_device_tensor, torch_view
from hpc_dl.strategies.base import Model, Strategy

#: A one-dimensional NumPy array, or such a tensor on an accelerator.
Flat = Any


class AcceleratorModel(ABC):
    """Base class of a ``Model`` whose parameters may be on an accelerator."""

    device: Any = None
    """The torch device of the flat arrays, or None if they are NumPy arrays."""

    @property
    @abstractmethod
    def uses_accelerator(self) -> bool:
        """Whether any parameter is on an accelerator."""

    @abstractmethod
    def on_device(self, comm: Communicator, policy: Policy) -> Model:
        """Return a view of this model whose flat arrays are tensors on the accelerator.

        Raises:
            UnsupportedError: The arrays must go through the host. The message states the reason.
        """


class ParameterAccess(ABC):
    """Base class of a ``Model`` that can reach its parameters without a flat copy of all."""

    @abstractmethod
    def read(self, numbers: Iterable[int]) -> Iterator[Flat]:
        """Yield a flat copy of each of some parameters."""

    @abstractmethod
    def write(self, numbers: Iterable[int], values: Iterable[Flat]) -> None:
        """Replace some parameters."""

    @abstractmethod
    def full_sizes(self) -> list[int]:
        """Return the number of elements of each parameter, including other ranks' shards."""

    @abstractmethod
    def digest(self) -> bytes:
        """Return a hash of the weights."""

    @abstractmethod
    def broadcast_frozen(self, comm: Communicator) -> None:
        """Copy rank 0's parameters that are not in the flat arrays. Collective."""


def read(model: Model, numbers: Iterable[int]) -> Iterator[Flat]:
    """Yield a flat copy of each of some parameters."""
    if isinstance(model, ParameterAccess):
        return model.read(numbers)
    weights, segments = model.weights(), model.unit.segments
    return (segments[number].of(weights).flatten() for number in numbers)


def write(model: Model, numbers: Iterable[int], values: Iterable[Flat]) -> None:
    """Replace some parameters by flat arrays."""
    if isinstance(model, ParameterAccess):
        model.write(numbers, values)
        return
    weights, segments = model.weights(), model.unit.segments
    for number, own in zip(numbers, values, strict=True):
        weights[segments[number].offset : segments[number].stop] = own
    model.assign(weights)


def full_sizes(model: Model) -> list[int]:
    """Return the number of elements of each parameter, including other ranks' shards."""
    if isinstance(model, ParameterAccess):
        return model.full_sizes()
    return [segment.size for segment in model.unit.segments]


def checksum(model: Model) -> int:
    """Return a signed 64-bit hash of the weights. This waits for an accelerator once."""
    data = model.digest() if isinstance(model, ParameterAccess) else model.weights().data
    return int.from_bytes(xxhash.xxh3_64_digest(data), signed=True)


def device_of(model: Model) -> Any:
    """Return the torch device of a model's flat arrays, or None if they are NumPy arrays."""
    return model.device if isinstance(model, AcceleratorModel) else None


def takes_tensors[F: Callable[..., Any]](begin: F) -> F:
    """Mark a ``Strategy.begin`` whose runner also works on tensors.

    The mark is on the method, so that a subclass with a runner of its own does not inherit it.
    """
    vars(begin)["takes_tensors"] = True
    return begin


def runs_on_devices(strategy: Strategy) -> bool:
    """Return whether a strategy can keep its flat arrays on an accelerator."""
    return bool(getattr(strategy.begin, "takes_tensors", False))


def zeros(size: int, dtype: Any, device: Any) -> Flat:
    """Allocate zeros of a NumPy dtype on a torch device, or on the host if that is None."""
    if device is None:
        return np.zeros(size, dtype)
    return torch_view(np.empty(0, dtype)).new_zeros(size, device=device)


def copy(values: Flat) -> Flat:
    """Copy a flat array, keeping it on its device."""
    return values.clone() if is_device_tensor(values) else values.copy()


def convert(values: Flat, like: Flat) -> Flat:
    """Return a flat array in the dtype of another, without a copy if it has that dtype."""
    if is_device_tensor(values):
        return values.to(like.dtype)
    return values.astype(like.dtype, copy=False)


def copy_to(values: Flat, dtype: Any, device: Any) -> Flat:
    """Copy saved values to a torch device, or to the host if ``device`` is None."""
    if device is not None and is_device_tensor(values):
        return zeros(len(values), dtype, device).copy_(values)
    array = np.array(to_host(values), dtype)
    return array if device is None else torch_view(array).to(device)


def to_host(state: Any) -> Any:
    """Replace the device tensors and snapshots (functions) in nested dicts by NumPy arrays."""
    if callable(state):
        return state()
    if type(state) is dict:
        return {key: to_host(value) for key, value in state.items()}
    return host_view(state.cpu()) if is_device_tensor(state) else state


def multiply(values: Any, factor: np.floating[Any], out: Flat) -> None:
    """Write ``values * factor`` to ``out``, computing in the dtype of ``factor``."""
    if is_device_tensor(out):
        torch = sys.modules["torch"]
        wide = values.reshape(-1).to(getattr(torch, factor.dtype.name))
        torch.mul(wide, float(factor), out=out)
    else:
        wide = values.reshape(-1).astype(factor.dtype, copy=False)
        np.multiply(wide, factor, out=out, casting="same_kind")


def any_nonzero(parts: Sequence[Flat]) -> list[bool]:
    """Return for each part whether it has a nonzero value, waiting for a device at most once."""
    found = [part.any() for part in parts]
    if found and is_device_tensor(found[0]):
        found = sys.modules["torch"].stack(found).tolist()
    return [bool(flag) for flag in found]
