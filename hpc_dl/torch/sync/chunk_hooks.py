"""Autograd hooks that hand over each chunk of gradients as soon as backward has computed it."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from hpc_dl.core.arrays.gpus import gpu_module, has_streams
from hpc_dl.sync.chunks import Chunks

Gradients = Sequence[torch.Tensor | None]


def can_hook(parameters: Sequence[torch.Tensor]) -> bool:
    """Return whether all parameters require gradients and share a device's autograd thread."""
    return all(p.requires_grad and p.device == parameters[0].device for p in parameters)


class ChunkHooks:
    """Hooks parameters for one step, and sends their gradients chunk by chunk."""

    def __init__(
        self,
        parameters: Sequence[torch.Tensor],
        chunks: Chunks,
        send: Callable[[int, Gradients], bool],
        on_gradient: Callable[[], None] = lambda: None,
    ):
        """Register the hooks, which stay until ``remove`` is called.

        Args:
            send: Called in chunk order with a chunk's number and gradients. It returns whether to
                set those parameters' gradients to None.
            on_gradient: Called for each gradient, before ``send``.
        """
        self._parameters = parameters
        self._chunks = chunks
        self._send = send
        self._on_gradient = on_gradient
        self._missing = [set(chunk) for chunk in chunks]
        self.sent = 0
        """The number of chunks sent so far."""
        self.present = [False] * len(parameters)
        """Whether each parameter had a gradient when its chunk was sent."""
        self._left: dict[int, tuple[torch.Tensor | None, int]] = {}
        """Each parameter's gradient after its chunk was sent, and that gradient's version."""
        self._stream: Any = None
        """The stream of the last hook, on an accelerator."""
        self._has_streams = bool(parameters) and has_streams(parameters[0].device)
        self._handles = [
            parameters[n].register_post_accumulate_grad_hook(partial(self._take, missing, n))
            for chunk, missing in zip(chunks, self._missing, strict=True)
            for n in chunk
        ]

    def _take(self, missing: set[int], number: int, parameter: torch.Tensor) -> None:
        if self._has_streams:
            self._follow_stream(parameter.device)
        self._on_gradient()
        missing.discard(number)
        while self.sent < len(self._chunks) and not self._missing[self.sent]:
            self._send_next(None)

    def _follow_stream(self, device: torch.device) -> None:
        """Order this hook's stream after the previous hook's, whose gradients it may send."""
        before, stream = self._stream, gpu_module(device).current_stream(device)
        self._stream = stream
        if before is not None and before != stream:
            stream.wait_stream(before)
            for parameter in self._parameters:
                if parameter.grad is not None and not parameter.grad.is_sparse:
                    parameter.grad.record_stream(stream)

    def flush(self, gradients: Gradients | None = None) -> None:
        """Send the remaining chunks, with these gradients or those of the parameters."""
        while self.sent < len(self._chunks):
            self._send_next(gradients)

    @torch.no_grad()
    def _send_next(self, given: Gradients | None) -> None:
        chunk = self._chunks[self.sent]
        gradients = [self._parameters[n].grad if given is None else given[n] for n in chunk]
        self.sent += 1
        are_taken = self._send(self.sent - 1, gradients)
        for number, gradient in zip(chunk, gradients, strict=True):
            self.present[number] = gradient is not None
            if are_taken:
                self._parameters[number].grad = None
            left = None if are_taken and given is None else gradient
            self._left[number] = left, 0 if left is None else left._version

    def first_changed(self, gradients: Gradients) -> int | None:
        """Return the index of a gradient that has changed since it was sent, or None."""
        for number, (left, version) in self._left.items():
            if gradients[number] is not left or (left is not None and left._version != version):
                return number
        return None

    def remove(self) -> None:
        """Remove the hooks."""
        while self._handles:
            self._handles.pop().remove()
