"""Weight the gradients of a step by the samples behind them, while backward runs."""

from collections.abc import Iterable
from contextlib import suppress

import numpy as np
import torch

from hpc_dl.comm import Op, Work
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.errors import OptionError
from hpc_dl.world import ProcessSet
from hpc_dl.world.collectives import allreduce_start


class SampleWeights:
    """Makes the average over the ranks one over their samples.

    A gradient is multiplied by this rank's samples, divided by the mean over the ranks, before it
    is sent. That mean is of the step before: the present one arrives with the gradients, which are
    corrected if it has changed.
    """

    def __init__(self, process_set: ProcessSet):
        """Give all ranks the same weight until ``count`` is called."""
        self._process_set, self._name = process_set, ""
        self._since: tuple[int, int] | None = None
        """Since when all ranks know the same mean."""
        self._own = self._mean = 0.0
        self._result = np.zeros(1)
        """This rank's samples, and then their mean over the ranks."""
        self._work: Work | None = None
        self._scaled = set[torch.Tensor]()
        """Parameters whose gradients of this step are multiplied already."""

    def count(self, number: float, is_late: bool) -> None:
        """Set this rank's samples in this and later steps; all ranks call it before the same one.

        Args:
            is_late: gradients of this step are reduced already.

        Raises:
            OptionError: no samples, or another number than that of gradients which were sent.
        """
        if not number > 0:
            raise OptionError(f"count_samples({number}); give a number above 0")
        if number != self._own and (is_late or self._work is not None):
            raise OptionError(
                f"count_samples({number:g}) between backward(), which has reduced the gradients, "
                "and step(): call it before backward()"
            )
        self._own = float(number)

    def begin_like(self, other: "SampleWeights") -> None:
        """Have the samples of another optimizer."""
        self._own = other._own

    def scale(self, parameters: Iterable[torch.Tensor], wait: bool) -> None:
        """Multiply gradients that are about to be sent; all ranks call this in each step.

        Args:
            wait: for the samples of the other ranks, where results cannot be corrected later.
        """
        if not self._own:
            return
        if self._work is None:
            group = self._process_set.group()
            if self._since != (since := (group.joins, group.generation)):
                self._since, self._mean = since, 0.0
                self._name = group.name("samples", None)
            self._result[0] = self._own
            # Not the sum: where a rank is lost, some know sooner than others by what to divide it.
            self._work = allreduce_start(
                self._result, Op.AVERAGE, 1.0, self._name, self._process_set
            )
            if wait or not self._mean:
                self._mean = self._new_mean()
        new = [p for p in parameters if p.grad is not None and p not in self._scaled]
        self._scaled.update(new)
        _multiply(new, self._own / self._mean)

    def correct(self, parameters: Iterable[torch.Tensor]) -> None:
        """Correct the results of a step; all ranks call this."""
        if self._work is not None:
            mean = self._new_mean()
            _multiply([p for p in parameters if p.grad is not None], self._mean / mean)
            self._mean = mean
            self.forget()

    def scaled(self, gradient: torch.Tensor) -> torch.Tensor:
        """Return a gradient that is reduced by itself, after the others of its step."""
        return gradient * (self._own / self._mean) if self._own else gradient

    def forget(self) -> None:
        """Forget the gradients of a step."""
        if self._work is not None:
            with suppress(PeerFailedError):  # which has ended the step, under `hvd.elastic.run`
                self._work.wait()
        self._work = None
        self._scaled.clear()

    def _new_mean(self) -> float:
        assert self._work is not None
        self._work.wait()
        return float(self._result[0])


def _multiply(parameters: list[torch.Tensor], factor: float) -> None:
    """Multiply gradients in place."""
    if abs(factor - 1.0) > 1e-15:  # Averages of equal numbers are rounded.
        for p in parameters:
            assert p.grad is not None
            p.grad.detach().mul_(factor)
