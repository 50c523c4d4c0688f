"""Run a ``TensorCodec``, and check what it returns without reading any values."""

import warnings
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
import torch

from hpc_dl.compress.base import Bytes, Floats, TensorCodec
from hpc_dl.core.arrays import torch_view
from hpc_dl.errors import OptionError

#: Smaller batches run in a loop, where ``torch.vmap`` would save little.
SMALLEST_BATCH = 8
#: Payloads start at multiples of this many bytes, so that a codec can view them as any dtype.
ALIGNMENT = 16


def is_immutable(codec: TensorCodec) -> bool:
    """Return whether a codec is a frozen dataclass without a tensor, list, dict or the like.

    Any other may keep state between calls. That state would mix up slices and means with whole
    gradients, and a tensor that it kept from ``torch.vmap`` would be unusable.
    """
    try:
        hash(tuple(vars(codec).values()))
    except TypeError:
        return False
    options = getattr(codec, "__dataclass_params__", None)
    return options is not None and bool(options.frozen) and not _holds_torch_state(codec)


def _holds_torch_state(value: object) -> bool:
    """Return whether a value holds one of torch's mutable objects, which are hashable."""
    if isinstance(value, tuple | frozenset):
        return any(map(_holds_torch_state, value))
    if is_dataclass(type(value)):
        declared = (getattr(value, field.name, None) for field in fields(value))  # type: ignore[arg-type]
        return _holds_torch_state((*declared, *getattr(value, "__dict__", {}).values()))
    return isinstance(value, torch.Tensor | torch.Generator | torch.nn.Module)


class TensorKernels:
    """The checked methods of a ``TensorCodec``.

    Args:
        warn: Receives a message if the codec cannot run in batches.

    Raises:
        OptionError: The codec's ``error_decay`` is not between 0 and 1.
    """

    def __init__(self, codec: TensorCodec, warn: Callable[[str], None] = warnings.warn):
        from hpc_dl.compress.chunked_topk import ChunkedTopK  # It imports this package.

        self._codec, self._name = codec, type(codec).__name__
        # Subclasses are excluded, because they may encode differently.
        self._chunked = codec if type(codec) is ChunkedTopK else None
        self._warn, self._is_immutable = warn, is_immutable(codec)
        self._unbatched: set[tuple[str, tuple[int, ...]]] = set()
        """The methods and shapes that ``torch.vmap`` has rejected."""
        if not 0 <= codec.error_decay <= 1:
            raise OptionError(
                f"{self._name} has error_decay={codec.error_decay}; give a number from 0 to 1"
            )

    def encode(self, x: torch.Tensor) -> torch.Tensor:
        """Return the payload of ``x``. The codec may overwrite ``x``, or return a view of it."""
        shape, device = tuple(x.shape), x.device
        payload, size = self._codec.encode(x), self._codec.payload_size(shape)
        if not _has_form(payload, (size,), torch.uint8, device):
            raise OptionError(
                f"{self._name}.encode returned {_describe(payload)}; it must return a flat uint8 "
                f"tensor on {device} with payload_size({shape}) = {size} elements"
            )
        return payload

    def decode(self, payload: torch.Tensor, shape: tuple[int, ...]) -> torch.Tensor:
        """Return the values of a payload, which may be a slice of a message."""
        # The copy is aligned, so the codec can view its first bytes as any dtype.
        return self._decode_aligned(payload.clone(), shape)

    def _decode_aligned(self, payload: torch.Tensor, shape: tuple[int, ...]) -> torch.Tensor:
        values = self._codec.decode(payload, shape)
        if not _has_form(values, shape, torch.float32, payload.device):
            raise OptionError(
                f"{self._name}.decode returned {_describe(values)}; it must return a float32 "
                f"tensor of shape {shape} on {payload.device}"
            )
        return values

    def encode_batch(self, batch: torch.Tensor) -> torch.Tensor:
        """Return a row of bytes for each tensor in a batch; for ``ChunkedTopK``, each chunk."""
        if self._chunked is not None:
            return self._chunked.encode_chunks(batch)
        return self._map("encode", tuple(batch.shape[1:]), self.encode, batch)

    def decode_batch(self, payloads: torch.Tensor, shape: tuple[int, ...]) -> torch.Tensor:
        """Return a tensor of this shape for each row of ``encode_batch``."""
        if self._chunked is not None:
            return self._chunked.decode_chunks(payloads, shape[0])
        size = payloads.shape[1]
        rows = torch.nn.functional.pad(payloads, (0, -size % ALIGNMENT))
        return self._map("decode", shape, lambda row: self._decode_aligned(row[:size], shape), rows)

    def _map(
        self,
        method: str,
        shape: tuple[int, ...],
        function: Callable[[torch.Tensor], torch.Tensor],
        batch: torch.Tensor,
    ) -> torch.Tensor:
        """Apply a function to a copy of each tensor in a batch, with ``torch.vmap`` if possible."""
        reason = None
        can_batch = self._is_immutable and (method, shape) not in self._unbatched
        if can_batch and len(batch) >= SMALLEST_BATCH:
            try:
                results: torch.Tensor = torch.vmap(function)(batch.clone())
                return results
            except (MemoryError, torch.OutOfMemoryError):
                raise  # A loop on this rank alone might round differently from the other ranks.
            except Exception as error:  # If the codec itself is at fault, the loop raises again.
                reason = str(error).partition(". ")[0]
        results = torch.stack([function(x.clone()) for x in batch.unbind()])
        if reason is not None:
            self._unbatched.add((method, shape))
            self._warn(
                f"{self._name}.{method} runs once for each payload, which is slow on many ranks; "
                f"to run in batches, it must support torch.vmap ({reason})"
            )
        return results

    def encode_array(self, x: Floats) -> Bytes:
        """Encode a NumPy array, which stays unchanged."""
        return self.encode(torch_view(x.copy())).contiguous().numpy()

    def decode_array(self, payload: Bytes, shape: tuple[int, ...]) -> Floats:
        """Decode the result of ``encode_array``."""
        return np.asarray(self.decode(torch_view(payload), shape).numpy())


def _has_form(x: Any, shape: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> bool:
    return isinstance(x, torch.Tensor) and (x.shape, x.dtype, x.device) == (shape, dtype, device)


def _describe(x: Any) -> str:
    if isinstance(x, torch.Tensor):
        return f"a {x.dtype} tensor of shape {tuple(x.shape)} on {x.device}"
    return "None" if x is None else f"a {type(x).__name__}"
