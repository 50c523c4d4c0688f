"""Time the phases of a step for ``compression="auto"`` and ``hpc-dl plan --from``."""

import time
from typing import Any, NamedTuple

from hpc_dl.core.arrays.gpus import gpu_module, has_streams


class StepPhases(NamedTuple):
    """When the phases of a step began, as values of ``time.perf_counter``."""

    first_gradient: float
    end_of_backward: float
    waited: float
    """Seconds from the end of backward until all gradients were reduced."""


class StepMeter:
    """Times backward and the wait for its gradients, with events if they are on an accelerator.

    The host's clock would only see them being enqueued. It waits for the device once in each
    measured step, so this is for the first steps of a run.
    """

    def __init__(self, device: Any = None):
        """Time the work on ``device``, a ``torch.device``; None stands for the host."""
        self._device = device if device is not None and has_streams(device) else None
        self._first: Any = None
        self._backward: Any = None

    def note_gradient(self) -> None:
        """Record that a gradient is ready; communication can begin with the first."""
        if self._first is None:
            self._first = self._mark()

    def end_backward(self) -> None:
        """Record that backward is over, and that the wait for the gradients begins."""
        self._backward = self._mark()

    def end_reduction(self) -> StepPhases:
        """Return the phases of the step, whose gradients are now reduced."""
        first, backward, end = self._first or self._backward, self._backward, self._mark()
        self._first = self._backward = None
        if self._device is None:
            return StepPhases(first, backward, end - backward)
        end.synchronize()
        now, waited = time.perf_counter(), backward.elapsed_time(end) / 1e3
        return StepPhases(now - first.elapsed_time(end) / 1e3, now - waited, waited)

    def _mark(self) -> Any:
        if self._device is None:
            return time.perf_counter()
        module = gpu_module(self._device)
        event = module.Event(enable_timing=True)
        event.record(module.current_stream(self._device))
        return event
