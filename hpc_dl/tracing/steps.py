"""Divide the time of training steps into its parts, on this rank.

A step lasts from the end of one reduction of gradients to the end of the next. Loaders,
communicators and the ``Checkpointer`` report what they do; what is left is compute. The parts are
exclusive, and their sum is the time that has passed, without that of measuring the links:

``data``
    the training waits for its next batch
``compute``
    forward, backward, the optimizer, and all that no other part names
``reduction``
    after backward, or while it stands still for them: gradients are on their way
``waiting``
    after backward: other ranks have not come to the reduction yet
``checkpoint``
    the training waits for a checkpoint

>>> before = clock.times()
>>> # ... some steps later: seconds of compute in each of them
>>> mean = clock.times().since(before).per_step().compute
"""

import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple, TypeVar

from hpc_dl.tracing.events import EventLog

T = TypeVar("T")
#: The parts of a step, in the order in which tables and files have them.
PARTS = ("data", "compute", "reduction", "waiting", "checkpoint")
#: How many batches that are loaded ahead, and how many agreements of a step, are remembered.
MOST_AHEAD, MOST_AGREEMENTS = 1024, 4096


class StepTimes(NamedTuple):
    """Seconds of some steps, by part."""

    steps: int = 0
    data: float = 0.0
    compute: float = 0.0
    reduction: float = 0.0
    waiting: float = 0.0
    checkpoint: float = 0.0

    def since(self, earlier: "StepTimes") -> "StepTimes":
        """Return the times of the steps after ``earlier``."""
        parts = zip(self[1:], earlier[1:], strict=True)
        return StepTimes(self.steps - earlier.steps, *(now - before for now, before in parts))

    def per_step(self) -> "StepTimes":
        """Return the mean over the steps."""
        count = max(1, self.steps)
        return StepTimes(1, *(seconds / count for seconds in self[1:]))

    @property
    def total(self) -> float:
        """The seconds of all parts."""
        return sum(self[1:])


class StepClock:
    """Sums the parts of this rank's steps, at a few microseconds a step."""

    def __init__(self) -> None:
        """Begin with no step."""
        self.data = self.checkpoint = self.reduction = 0.0
        """Seconds of these parts since the last step ended; see ``timed``."""
        self._measuring = 0.0
        self._steps = 0
        self._sums = [0.0] * len(PARTS)
        self._ended: float | None = None
        self._agreements = deque[tuple[float, float]](maxlen=MOST_AGREEMENTS)
        self._batches = deque[float](maxlen=MOST_AHEAD)
        """When each batch was ready that another thread has loaded and no step has used."""
        self.events: EventLog | None = None
        """Takes single events while a time line is being written."""

    def times(self) -> StepTimes:
        """Return the times of all steps so far; the first one, which has no begin, is left out."""
        return StepTimes(self._steps, *self._sums)

    def met_others(self, begin: float) -> None:
        """Report that all ranks have come to a collective; from any thread.

        Args:
            begin: when this one came, of ``time.perf_counter``.
        """
        end = time.perf_counter()
        self._agreements.append((begin, end))
        if self.events is not None:
            self.events.add("waiting for other ranks", begin, end)

    def end_loading(self, before: float, begin: float) -> None:
        """Report that the training has its next batch; loaders may be nested.

        Args:
            before: what ``data`` was when it began to wait.
            begin: when that was, of ``time.perf_counter``.
        """
        self.data = before + time.perf_counter() - begin
        if self.events is not None:
            self.events.add("data", begin)

    def loaded_ahead(self) -> None:
        """Report that another thread than the training's has loaded a batch."""
        self._batches.append(time.perf_counter())

    def end_step(self, began: float) -> None:
        """Report that the gradients of a step are reduced.

        Args:
            began: when backward was over, of ``time.perf_counter``.
        """
        now, ended, self._ended = time.perf_counter(), self._ended, None
        data, self.data = self.data, 0.0
        checkpoint, self.checkpoint = self.checkpoint, 0.0
        reduction, self.reduction = self.reduction, 0.0
        measuring, self._measuring = self._measuring, 0.0
        self._ended, ready, waiting = now, 0.0, 0.0
        with suppress(IndexError):
            ready = self._batches.popleft()
        with suppress(IndexError):
            while True:
                begin, end = self._agreements.popleft()
                if end > began:
                    waiting += end - max(begin, began)
        if self.events is not None:
            self.events.add_step(ended, began, now)
        if ended is None:
            return
        data += max(0.0, min(ready, began) - ended - measuring)
        sums = self._sums
        sums[0] += data
        sums[1] += max(0.0, began - ended - measuring - data - checkpoint - reduction)
        sums[2] += max(0.0, now - began - waiting) + reduction
        sums[3] += waiting
        sums[4] += checkpoint
        self._steps += 1

    def since_last_step(self) -> float:
        """Return the seconds since the last step has ended, without reduction; 0 at first."""
        return 0.0 if self._ended is None else time.perf_counter() - self._ended - self.reduction

    def move_to_compute(self, seconds: float) -> None:
        """Correct the last steps: so much of their reduction was compute, or compute was reduction.

        Args:
            seconds: below 0 if compute was reduction.
        """
        sums = self._sums
        seconds = max(-sums[1], min(seconds, sums[2]))
        sums[1] += seconds
        sums[2] -= seconds

    @contextmanager
    def measuring_links(self) -> Iterator[None]:
        """Count what is done meanwhile, between two steps, in no part of the next one.

        As compute it would hide a slow link: the slower that is, the longer it takes to measure.
        """
        begin = time.perf_counter()
        try:
            yield
        finally:
            self._measuring += time.perf_counter() - begin
            if self.events is not None:
                self.events.add("measuring links", begin)

    @contextmanager
    def reducing(self) -> Iterator[None]:
        """Count what is done meanwhile as ``reduction``: the training waits for other ranks."""
        begin = time.perf_counter()
        try:
            yield
        finally:
            self.reduction += time.perf_counter() - begin

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Count what is done meanwhile as ``checkpoint``; such parts may be nested."""
        before, begin = self.checkpoint, time.perf_counter()
        try:
            yield
        finally:
            self.checkpoint = before + time.perf_counter() - begin
            if self.events is not None:
                self.events.add("checkpoint", begin)


#: Of this process, whose training is one rank.
clock = StepClock()
_training_thread = threading.main_thread().ident


def on_training_thread() -> bool:
    """Tell whether this thread trains, and does not load ahead."""
    return threading.get_ident() == _training_thread


def timed(loader: Iterable[T]) -> Iterator[T]:
    """Yield the batches of a loader, and report how long the training waits for each.

    Loaders may be nested. On another thread, which loads ahead, it reports when each was ready.
    """
    iterator = iter(loader)
    if not on_training_thread():
        for batch in iterator:
            clock.loaded_ahead()
            yield batch
        return
    while True:
        before, begin = clock.data, time.perf_counter()
        try:
            batch = next(iterator)
        except StopIteration:
            return
        finally:
            clock.end_loading(before, begin)
        yield batch
