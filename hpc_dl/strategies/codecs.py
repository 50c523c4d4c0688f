"""Compress flat arrays for point-to-point messages, with the compressors of ``hpc_dl.compress``.

The compression error is not lost. ``ErrorFeedback`` adds it to the next gradient, and
``DeltaCodec`` sends the difference from the weights that the receiver already has (Koloskova,
Stich, Jaggi, "Decentralized stochastic optimization and gossip algorithms with compressed
communication", ICML 2019).
"""

import struct
from typing import Any

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Codec, Policy, Segment, Sparse, Sparsifier, Step, TensorCodec, Unit
from hpc_dl.compress.casts import Cast
from hpc_dl.compress.compatibility import check_messages
from hpc_dl.compress.random import key_of
from hpc_dl.compress.topk import scatter_add
from hpc_dl.core.arrays import largest
from hpc_dl.strategies.messages import EMPTY, Bytes

_LENGTH = struct.Struct("<q")


class ArrayCodec:
    """Encodes and decodes the flat array of some parameters.

    Args:
        unit: The parameters, which are contiguous in the array.
        rank: The sender, which seeds stochastic compressors.

    Raises:
        OptionError: The compressor works only in collectives.
    """

    def __init__(self, unit: Unit, dtype: Any, policy: Policy, rank: int):
        check_messages(policy)
        self.dtype, self.size = np.dtype(dtype), unit.size
        self._parameters = [
            _ParameterCodec(s, policy, self.dtype, rank) for s in unit.segments if s.size
        ]
        self.number = 0
        """The number of arrays encoded so far."""
        self.exact = all(p.scheme is None and p.wire_dtype == self.dtype for p in self._parameters)
        """Whether the arrays are sent uncompressed."""

    def decay(self, residual: Array) -> Array:
        """Return a copy of a residual, with each parameter multiplied by its ``error_decay``."""
        decayed = residual.copy()
        for codec in self._parameters:
            if codec.scheme is not None and isinstance(codec.scheme.compressor, TensorCodec):
                codec.segment.of(decayed)[...] *= codec.scheme.compressor.error_decay
        return decayed

    def encode(self, x: Array) -> Bytes:
        """Encode ``x`` as bytes. With compression, the payload is empty if ``x`` is not finite."""
        if self.exact:
            return x.view(np.uint8)
        if not np.isfinite(x).all():
            return EMPTY
        self.number += 1
        parts: list[Bytes] = [EMPTY]
        for codec in self._parameters:
            payload = codec.encode(x[codec.segment.offset : codec.segment.stop], self.number)
            parts += [np.frombuffer(_LENGTH.pack(len(payload)), np.uint8), payload]
        return np.concatenate(parts)

    def decode(self, payload: Bytes) -> Array:
        """Decode a payload. The result is all NaN if a compressed array was not finite."""
        if self.exact:
            return np.asarray(payload.view(self.dtype))
        out = np.full(self.size, np.nan if self.size and not len(payload) else 0, self.dtype)
        start = 0
        for codec in self._parameters if len(payload) else []:
            (length,) = _LENGTH.unpack_from(payload[start : start + _LENGTH.size].tobytes())
            start += _LENGTH.size
            body = payload[start : start + length].copy()  # aligned
            codec.decode(body, out[codec.segment.offset : codec.segment.stop])
            start += length
        return out


class _ParameterCodec:
    """Encodes and decodes the slice of one parameter."""

    def __init__(self, segment: Segment, policy: Policy, dtype: np.dtype[Any], rank: int):
        self.segment = segment
        self.wire_dtype, self.scheme = policy.wire_format(segment.name, segment.shape, dtype)
        if self.scheme is not None and isinstance(self.scheme.compressor, Cast):
            # ``DeltaCodec`` and ``ErrorFeedback`` keep the residual, so a plain cast is enough.
            self.wire_dtype, self.scheme = self.scheme.compressor.wire_dtype, None
        self._unit = Unit.single(segment.name, segment.shape)
        self._seed = policy.seed
        self._rank = rank
        if self.scheme is not None:
            self._state = self.scheme.compressor.init(self._unit)
            if isinstance(self.scheme.compressor, TensorCodec):
                from hpc_dl.compress.device import TensorKernels  # It imports torch.

                self._kernels = TensorKernels(self.scheme.compressor)

    def encode(self, x: Array, number: int) -> Bytes:
        if self.scheme is None:
            return np.ascontiguousarray(self._clip(x).astype(self.wire_dtype)).view(np.uint8)
        compressor = self.scheme.compressor
        floats = np.ascontiguousarray(x, np.float32)
        if isinstance(compressor, TensorCodec):
            return self._kernels.encode_array(floats.reshape(self.segment.shape))
        if isinstance(compressor, Codec):
            key = key_of(self._seed, self.segment.name, number, self._rank)
            return compressor.encode(floats, key)
        assert isinstance(compressor, Sparsifier)
        step = Step(number, self._rank, 1, self._seed)
        return pack_entries(compressor.select(floats, self._state, self._unit, step))

    def _clip(self, x: Array) -> Array:
        """Clip ``x`` to the range of the wire dtype.

        The excess is sent later as part of the residual, whereas infinity could never be corrected.
        """
        if np.can_cast(x.dtype, self.wire_dtype):
            return x
        limit = x.dtype.type(largest(self.wire_dtype))
        return np.clip(x, -limit, limit)

    def decode(self, payload: Bytes, out: Array) -> None:
        if self.scheme is None:
            out[:] = payload.view(self.wire_dtype)
            return
        compressor, floats = self.scheme.compressor, np.zeros(len(out), np.float32)
        if isinstance(compressor, TensorCodec):
            floats = self._kernels.decode_array(payload, self.segment.shape).reshape(-1)
        elif isinstance(compressor, Codec):
            compressor.decode(payload, floats)
        else:
            assert isinstance(compressor, Sparsifier)
            entries = np.zeros(len(out), np.float32)
            scatter_add(*unpack_entries(payload), entries)
            compressor.restore(entries, floats, self._unit)
        out[:] = floats


class ErrorFeedback:
    """Encodes gradients for one receiver, and adds each residual to the next one."""

    def __init__(self, codec: ArrayCodec):
        self._codec = codec
        self.residual: Array = np.zeros(0 if codec.exact else codec.size, codec.dtype)

    def encode(self, gradient: Array) -> Bytes:
        """Encode the gradient plus the residual, and keep the new compression error."""
        if self._codec.exact:
            return self._codec.encode(gradient)
        total = gradient + self._codec.decay(self.residual)
        payload = self._codec.encode(total)
        if len(payload):
            self.residual = total - self._codec.decode(payload)
        return payload

    def state(self) -> dict[str, Any]:
        """Return the residual and the counter that seeds stochastic compressors."""
        return {"left": self.residual.copy(), "number": self._codec.number}

    def load(self, state: dict[str, Any]) -> None:
        """Load a state that ``state`` returned."""
        self.residual, self._codec.number = np.array(state["left"]), int(state["number"])


class DeltaCodec:
    """Encodes weights as their difference from the receiver's copy.

    The sender and the receiver each have one instance, and their ``known`` weights always match.
    """

    def __init__(self, codec: ArrayCodec, start: Array):
        """Start from weights that both the sender and the receiver have."""
        self._codec = codec
        self.known: Array = start.copy()
        """The weights that the receiver has."""

    def encode(self, weights: Array) -> Bytes:
        """Return the bytes to send, and update ``known``."""
        if self._codec.exact:
            self.known = weights.copy()
            return self._codec.encode(self.known)
        payload = self._codec.encode(weights - self.known)
        self.decode(payload)
        return payload

    def decode(self, payload: Bytes) -> Array:
        """Update ``known`` with the bytes that were sent, and return it."""
        received = self._codec.decode(payload)
        self.known = received if self._codec.exact else self.known + received
        return self.known

    def state(self) -> dict[str, Any]:
        """Return the known weights and the counter that seeds stochastic compressors."""
        return {"known": self.known.copy(), "number": self._codec.number}

    def load(self, state: dict[str, Any]) -> None:
        """Load a state that ``state`` returned."""
        self.known, self._codec.number = np.array(state["known"]), int(state["number"])


def pack_entries(entries: Sparse) -> Array:
    """Serialize sparse entries as their count, indices and values."""
    count = np.array([len(entries.indices)], np.int32)
    parts = [count.view(np.uint8), entries.indices.view(np.uint8), entries.values.view(np.uint8)]
    return np.concatenate(parts)


def unpack_entries(payload: Array) -> Sparse:
    """Deserialize the result of ``pack_entries``."""
    count = int(payload[:4].view(np.int32)[0])
    return Sparse(
        payload[4 : 4 + 4 * count].view(np.int32), payload[4 + 4 * count :].view(np.float32)
    )
