"""The end of a step: the step monitor, pending residuals, ``compression="auto"`` and the recorder.

Every bucketed reduction calls ``StepEnd``, so that these run in the same order on all paths.
"""

import os
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from hpc_dl.core.arrays import Parameter
from hpc_dl.core.arrays.gpus import gpu_module, has_streams
from hpc_dl.sync.optimizer_compression import OptimizerCompression
from hpc_dl.sync.step_monitor import MEASURE_STEPS, end_step
from hpc_dl.world.group import Group


class StepPhases(NamedTuple):
    """The timing of a step's phases; start times are values of ``time.perf_counter``."""

    first_gradient: float
    end_of_backward: float
    waited: float
    """Seconds from the end of backward until all gradients were reduced."""


class StepMeter:
    """Times backward and the wait for its gradients, with events if they are on an accelerator.

    The host's clock would measure only how long it takes to enqueue them. The meter synchronizes
    with the device once per measured step, so it is used only for the first steps of a run.
    """

    def __init__(self, device: Any = None):
        """Time the work on ``device``, a ``torch.device``; None stands for the host."""
        if device is not None and has_streams(device):
            self._device = device
        else:
            self._device = None
        self._first: Any = None
        self._backward: Any = None

    def note_gradient(self) -> None:
        """Record that a gradient is ready; communication can begin with the first."""
        if self._first is None:
            self._first = self._mark()

    def end_backward(self) -> None:
        """Record that backward is over, and that the wait for the reduction starts."""
        self._backward = self._mark()

    def end_reduction(self) -> StepPhases:
        """Return the phases of the step, whose gradients are now reduced."""
        first = self._first or self._backward
        backward = self._backward
        end = self._mark()
        self._first = None
        self._backward = None
        if self._device is None:
            return StepPhases(first, backward, end - backward)
        end.synchronize()
        now = time.perf_counter()
        waited = backward.elapsed_time(end) / 1e3
        return StepPhases(now - first.elapsed_time(end) / 1e3, now - waited, waited)

    def _mark(self) -> Any:
        if self._device is None:
            return time.perf_counter()
        module = gpu_module(self._device)
        event = module.Event(enable_timing=True)
        event.record(module.current_stream(self._device))
        return event


class StepEnd:
    """Ends each step of a bucketed reduction, for PyTorch, DDP and Keras."""

    def __init__(self, group: Group, compression: OptimizerCompression, records: bool = True):
        """Start counting steps. Collective: every rank must call it.

        Args:
            records: Whether ``HPC_DL_MEASURE_STEPS`` applies to these steps.
        """
        self._group = group
        self._compression = compression
        self._recorder = None
        if records and MEASURE_STEPS in os.environ:
            from hpc_dl.sync.auto.step_recorder import StepRecorder

            self._recorder = StepRecorder.make(group)
        self._meter: StepMeter | None = None

    @property
    def is_measuring(self) -> bool:
        """Whether ``compression="auto"`` or ``hpc-dl plan --from`` needs this step's times."""
        return self._recorder is not None or self._compression.selector.deciding

    def note_gradient(self, device: Any) -> None:
        """Record that a gradient on ``device`` is ready; None stands for the host."""
        if self.is_measuring:
            self._meter = self._meter or self._make_meter(device)
            self._meter.note_gradient()

    def end_backward(self, device: Any) -> None:
        """Record that backward is over, and that the wait for the reduction starts."""
        if self.is_measuring:
            self._meter = self._meter or self._make_meter(device)
            self._meter.end_backward()

    def _make_meter(self, device: Any) -> StepMeter:
        """Return a meter, which does not wait for the device if the step is only counted."""
        is_timed = self._recorder is not None or self._compression.selector.is_timing
        return StepMeter(device if is_timed else None)

    def finish(
        self,
        parameters: Callable[[], Iterable[Parameter]],
        capacity: int,
        device: Any,
        began: float | None = None,
        flush: Callable[[], object] | None = None,
    ) -> bool:
        """End a step whose buckets have been reduced. Collective: every rank must call it.

        Args:
            parameters: Returns all dense gradients, in the order in which they become ready.
            capacity: The size of a bucket in bytes.
            device: The accelerator that holds the gradients, or None.
            began: The ``time.perf_counter`` value at the end of backward, for the step monitor.
                None if the caller reports to the monitor itself, after further collectives.
            flush: Calls ``OptimizerCompression.flush_residuals`` with the results of the step.

        Returns:
            Whether ``compression="auto"`` has changed the policy, so that the caller must detach
            its reducers and create new ones.
        """
        meter = self._meter
        self._meter = None
        # Loading a choice of ``auto`` may have ended the measurement in the middle of a step.
        if meter is not None and self.is_measuring:
            phases = meter.end_reduction()
        else:
            phases = None
        if began is not None:
            end_step(self._group, began, device)
        if flush is not None and self._compression.has_pending_residuals:
            flush()
        selector = self._compression.selector
        changed = selector.avoid_compounding()
        if phases is None:
            return changed
        first, backward, waited = phases
        selector.note_gradient(first)
        changed |= selector.decide(backward, waited, parameters(), capacity, device)
        if self._recorder is not None:
            self._recorder.note_gradient(first)
            if self._recorder.record_step(backward, waited, parameters, lambda: device):
                self._recorder = None
        return changed
