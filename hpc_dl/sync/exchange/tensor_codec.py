"""Exchanges of a ``TensorCodec``: one all-gather per bucket, after which every rank decodes all.

A rank's message is the payloads of the bucket's parameters, and a byte that says whether its values
were finite. Payloads are decoded one at a time and added in rank order, so all ranks get identical
bits, and only the encoded messages take memory in proportion to the number of ranks.
"""

from itertools import accumulate, pairwise
from typing import Any, cast

import numpy as np
import torch

from hpc_dl.compress import Segment, Step, TensorCodec
from hpc_dl.compress.device import TensorKernels
from hpc_dl.core.arrays import host_view, torch_view
from hpc_dl.sync.exchange.base import Exchange, StepState
from hpc_dl.sync.exchange.resident import ResidentExchange, all_finite


class TensorCodecExchange(Exchange):
    """Gathers the messages on the host. Buckets are NumPy arrays, or tensors on any device."""

    def __init__(self, *args: Any):
        super().__init__(*args)
        self._codec = cast(TensorCodec, self.scheme.compressor)
        self._kernels = TensorKernels(self._codec)
        segments = [segment for segment in self.unit.segments if segment.size]
        bounds = [0, *accumulate(self._codec.payload_size(s.shape) for s in segments)]
        self._places = [
            (segment, slice(*ends))
            for segment, ends in zip(segments, pairwise(bounds), strict=True)
        ]
        self._message_bytes = int(bounds[-1]) + 1

    def _with_residuals(self, new: StepState) -> StepState:
        new = super()._with_residuals(new)
        if (residual := new.residual) is not None and self._codec.error_decay != 1:
            residual *= np.float32(self._codec.error_decay)
        return new

    def _average(self, bucket: Any, new: StepState, step: Step, finite: Any) -> tuple[int, Any]:
        x = _as_tensor(bucket)
        residual = None if new.residual is None else _as_tensor(new.residual)
        message = x.new_zeros(self._message_bytes, dtype=torch.uint8)
        if finite:
            self._encode(x, residual, message)
            message[-1:].fill_(1)
        messages = self.comm.allgather_into_array(host_view(message.cpu()))
        sent = (step.size - 1) * self._message_bytes
        if not messages[:, -1].all():
            return sent, False
        self._decode_mean(torch_view(messages).to(x.device), x, residual)
        return sent, self.memory.is_finite(bucket)

    def _encode(self, x: torch.Tensor, residual: torch.Tensor | None, out: torch.Tensor) -> None:
        """Add ``x`` to the residual, and write the sum's payloads to ``out``; overwrites ``x``."""
        if residual is not None:
            x.copy_(residual.add_(x))
        for segment, place in self._places:
            out[place].copy_(self._kernels.encode(_view(x, segment)))

    def _decode_mean(
        self, messages: torch.Tensor, out: torch.Tensor, residual: torch.Tensor | None
    ) -> None:
        """Write the mean of all messages to ``out``, and subtract this rank's from the residual."""
        out.zero_()
        for segment, place in self._places:
            total = _view(out, segment)
            for rank, payload in enumerate(messages[:, place].unbind()):
                values = self._kernels.decode(payload, segment.shape)
                total.add_(values)
                if residual is not None and rank == self.comm.rank:
                    _view(residual, segment).sub_(values)
        out.mul_(float(np.float32(1 / self.ranks)))

    def _decoded(self, x: Any, step: Step) -> Any:
        out = self.memory.copy(x)
        flat = _as_tensor(out).nan_to_num_(0, 0, 0)
        for segment, _ in self._places:
            values = _view(flat, segment)
            values.copy_(self._kernels.decode(self._kernels.encode(values), segment.shape))
        return out


class ResidentTensorCodecExchange(TensorCodecExchange, ResidentExchange):
    """Gathers the messages on the device, and never waits for it."""

    def _average(self, bucket: Any, new: StepState, step: Step, finite: Any) -> tuple[int, Any]:
        residual: Any = new.residual
        message = bucket.new_empty(self._message_bytes, dtype=torch.uint8)
        self._encode(bucket.masked_fill_(~finite, 0), residual, message)
        message[-1:].copy_(finite)
        # An aborted collective leaves its output as it was. Decoding uninitialized memory could
        # trigger a device-side assert, after which a surviving rank could not use its device.
        messages = message.repeat(step.size, 1)
        self.comm.allgather_into(messages.view(-1), message)
        self._decode_mean(messages, bucket, residual)
        counts = (messages[:, -1] == 1).all() & all_finite(bucket)
        return (step.size - 1) * self._message_bytes, counts


def _as_tensor(x: Any) -> torch.Tensor:
    return x if isinstance(x, torch.Tensor) else torch_view(x)


def _view(flat: torch.Tensor, segment: Segment) -> torch.Tensor:
    return flat[segment.offset : segment.stop].view(segment.shape)
