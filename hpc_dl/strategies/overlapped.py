"""Average gradients, weighted by samples, while backward computes them.

With a strategy a script may change its gradients until the step, or drop them. So what is sent
during backward counts only if all ranks confirm it in the step; else the round is made again. They
send early only after a step in which that would have held on all of them, and in which they made
no other collective meanwhile: where ranks have different gradients, the order would differ.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from hpc_dl.comm import Work
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.queue import QueuedWork
from hpc_dl.compress import Policy
from hpc_dl.strategies.average import AverageResult, WeightedAverage
from hpc_dl.strategies.base import Model, Setting
from hpc_dl.strategies.flat import Flat
from hpc_dl.sync.chunks import ChunkedStep, Chunks, backward_chunks
from hpc_dl.world import CallSignature


def chunks_of(model: Model, policy: Policy) -> Chunks:
    """Return the chunks of a model's gradients."""
    itemsize = np.dtype(model.dtype).itemsize
    return backward_chunks([segment.size * itemsize for segment in model.unit.segments], policy)


class OverlappedAverage(WeightedAverage):
    """Ranks that begin a round during backward meet those that begin it in the step."""

    def __init__(self, setting: Setting, chunks: Chunks):
        """Begin; all ranks call this alike."""
        super().__init__(setting, [number for chunk in chunks for number in chunk])
        self.chunks: Chunks | None = chunks
        """None once this rank has offered some in vain."""
        self.is_final = False
        """Whether backward has given all chunks of the next step, as they are then."""
        self._calls: int | None = None
        """Those of the group when the first chunk of this step was offered."""
        self._round: _EarlyRound | None = None
        self._is_expected = False
        """Whether the gradients of the last step were final after backward, on all ranks."""

    def begin(self, weight: float) -> ChunkedStep | None:
        """Return the round that takes the chunks of this backward pass; None: wait for the step.

        The arrays must stay as they are until then.
        """
        if self._calls is None and self.chunks is not None:
            self._calls = self._group.calls
            self._round = _EarlyRound(self, self.chunks, weight) if self._is_expected else None
        return self._round

    def submit(self, call: Callable[[], None]) -> Work:
        """Start a part of an early round, in the order of the collectives."""
        if self._device is None:
            return self.comm.submit(call)
        # Device collectives are issued by the calling thread; they do not block it.
        work = QueuedWork(call)
        work.run()
        return work

    def end(
        self, gradient: Callable[[], Flat], weight: float, leaving: bool, touched: Array
    ) -> AverageResult:
        """Return the average of a step; ``gradient`` returns the ``values`` of ``start``."""
        early, calls, is_final, began = self._round, self._calls, self.is_final, time.perf_counter()
        self._round, self._calls, self.is_final = None, None, False
        if early is None:
            is_final = is_final and calls == self._group.calls
            self.start(gradient(), weight, leaving, touched, (False, is_final or leaving))
        else:
            is_final = early.complete() and is_final and weight == early.weight
            self._wait_seconds += time.perf_counter() - began
            self._began = began
        if calls is not None and not is_final:
            self.chunks = None
        are_early, are_final = self._flags.T
        if are_early.any():
            own = [early is None or is_final, is_final or leaving]
            call = CallSignature("average", f"{self._reducers.label}.end")
            start = time.perf_counter()
            are_valid, are_final = self._exchange(call, own, touched).T.astype(bool)
            self._wait_seconds += time.perf_counter() - start
            if not are_valid.all():
                self._buckets.reducer.finish()
                self.start(gradient(), weight, leaving, touched, (False, False))
        result = self.result()
        self._is_expected = bool(are_final.all()) and not result.all_left
        return result


class _EarlyRound(ChunkedStep):
    """Does during backward what ``start`` does.

    On the host this runs on the communication thread, so backward waits for no other rank. On an
    accelerator the ranks meet once, at the first chunk, while the device keeps computing.
    """

    def __init__(self, average: OverlappedAverage, chunks: Chunks, weight: float):
        super().__init__((), chunks)
        self.weight, self._average, self._failed = weight, average, False
        self._works: list[Work] = []
        self._submit(partial(average.exchange_weights, weight, False, None, (True, False)))

    def _add(self, numbers: Sequence[int], gradients: Sequence[Any]) -> None:
        self._submit(partial(self._average.send, numbers, gradients))

    def _submit(self, call: Callable[[], object]) -> None:
        def unless_failed() -> None:
            if not self._failed:
                self._failed = True
                call()
                self._failed = False

        self._works.append(self._average.submit(unless_failed))

    def complete(self) -> bool:
        """Send zeros for missing chunks, and wait; return whether all were of one pass."""
        is_whole = self.added == len(self.chunks) and not self.is_mixed
        while self.added < len(self.chunks):
            self.add(self.added, [None] * len(self.chunks[self.added]))
        for work in self._works:
            work.wait()
        return is_whole
