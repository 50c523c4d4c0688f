"""Collect gradients during backward, to handle many small ones at a time."""

import functools
import weakref
from collections.abc import Callable
from typing import Any

import torch

from hpc_dl.core.arrays.gpus import gpu_module, has_streams


class ReadyGradients(list[torch.Tensor]):
    """Parameters that backward has given a gradient, until a synchronizer takes them.

    It takes many at a time, as for a small layer its code takes longer than the gradient.
    """

    def __init__(self, on_batch: Callable[[], None]):
        """Begin with none.

        Args:
            on_batch: a method, called when there are as many as ``batch``. It is not kept alive:
                the garbage collector does not see what a parameter's hooks keep, so the parameters
                and their synchronizer would keep each other for ever.
        """
        self.batch: float = 1
        self._streams: dict[torch.device, Any] = {}
        """For each accelerator, a stream that is ordered after all its gradients of this step."""
        self._on_batch = weakref.WeakMethod(on_batch)
        weakref.finalize(on_batch.__self__, self.reset)  # type: ignore[attr-defined]

    def add(self, p: torch.Tensor) -> None:
        """Add a parameter; this is its hook."""
        if not p.is_cpu:
            self._follow_stream(p.device)
        self.append(p)
        if len(self) >= self.batch:
            on_batch = self._on_batch()
            if on_batch is None:
                self.reset()
            else:
                on_batch()

    def take(self) -> list[torch.Tensor]:
        """Remove and return all."""
        for device in list(self._streams):
            self._follow_stream(device)
        taken = self[:]
        del self[: len(taken)]  # Autograd has a thread for each device.
        return taken

    def _follow_stream(self, device: torch.device) -> None:
        """Order the current stream after the earlier gradients of this step.

        Autograd runs a hook in the stream of its layer's forward pass. If a model uses several
        streams, a bucket is filled and sent from one that has not computed all of its gradients.
        """
        stream = _current_stream(device)
        if stream is None:
            return
        before = self._streams.get(device, stream)
        if before != stream:
            stream.wait_stream(before)
            for p in self[:]:
                if p.device == device and p.grad is not None and not p.grad.is_sparse:
                    p.grad.record_stream(stream)  # It is freed once it has been copied.
        self._streams[device] = stream

    def reset(self) -> None:
        """Forget all, and wait for the next one."""
        self.clear()
        self._streams.clear()
        self.batch = 1


def _current_stream(device: torch.device) -> Any:
    query = _stream_query(device)
    return None if query is None else query(device)


@functools.cache
def _stream_query(device: torch.device) -> Any:
    return gpu_module(device).current_stream if has_streams(device) else None
