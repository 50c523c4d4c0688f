"""The state that determines the order of an epoch's samples, which the Trainer does not save.

The Trainer resumes by starting the epoch again and skipping batches. That yields the same batches
only if the samplers and the RNGs are as they were at the start of the epoch.
"""

import random
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from hpc_dl.checkpoint.tensors import type_name, type_of
from hpc_dl.checkpoint.tree import flatten, unflatten
from hpc_dl.checkpoint.writer import host_array

#: Packages whose samplers keep no state besides an epoch number or a generator.
_KNOWN_SAMPLERS = ("torch.", "accelerate.", "transformers.", "hpc_dl.")


def global_rng_state() -> Any:
    """Return the states of the host's global RNGs, as JSON."""
    return _encode([random.getstate(), np.random.get_state(), torch.get_rng_state()])


def set_global_rng_state(encoded: Any) -> None:
    """Load a result of `global_rng_state`."""
    python, numpy, cpu = _decode(encoded)
    random.setstate(python)
    np.random.set_state(numpy)
    torch.set_rng_state(cpu)


def sampler_states(loader: Any) -> Any:
    """Return the states of a loader's samplers and generators, as JSON.

    Raises:
        CheckpointError: A sampler's ``state_dict`` holds objects that cannot be saved.
    """
    return _encode(
        {
            path: x.get_state() if isinstance(x, torch.Generator) else x.state_dict()
            for path, x in _stateful(loader)
        }
    )


def set_sampler_states(loader: Any, encoded: Any) -> None:
    """Load a result of `sampler_states`."""
    states: Mapping[str, Any] = _decode(encoded)
    for path, x in _stateful(loader):
        if path in states:
            (x.set_state if isinstance(x, torch.Generator) else x.load_state_dict)(states[path])


def opaque_samplers(loader: Any) -> list[str]:
    """Return the names of custom samplers that offer no way to return to an epoch."""
    return [
        type(sampler).__name__
        for _, sampler in _samplers(loader)
        if not f"{type(sampler).__module__}.".startswith((*_KNOWN_SAMPLERS, "builtins."))
        and not any(hasattr(sampler, name) for name in ("set_epoch", "state_dict", "generator"))
    ]


def _samplers(owner: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the chain of samplers inside a loader, outermost first."""
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(owner, name, None)) is not None:
            yield f"{path}{name}", inner
            yield from _samplers(inner, f"{path}{name}.")
            return


def _stateful(loader: Any) -> Iterator[tuple[str, Any]]:
    for path, owner in [("loader", loader), *_samplers(loader)]:
        if isinstance(generator := getattr(owner, "generator", None), torch.Generator):
            yield f"{path}.generator", generator
        if owner is not loader and hasattr(owner, "load_state_dict"):
            yield path, owner


def _encode(state: Any) -> Any:
    structure, tensors, _ = flatten(state)
    arrays = {path: host_array(tensor) for path, tensor in tensors.items()}
    stored = {path: [type_name(a.dtype), a.shape, a.tobytes().hex()] for path, a in arrays.items()}
    return [structure, stored]


def _decode(encoded: Any) -> Any:
    structure, stored = encoded
    arrays = {
        path: np.frombuffer(bytearray.fromhex(data), type_of(dtype)).reshape(shape)
        for path, (dtype, shape, data) in stored.items()
    }
    return unflatten(structure, arrays)
