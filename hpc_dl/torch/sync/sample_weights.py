"""Weight each rank's gradients by its batch size, for ``optimizer.count_samples()``."""

import sys
from collections.abc import Iterable
from contextlib import suppress

import numpy as np
import torch

from hpc_dl.comm import Op, Work
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.errors import OptionError
from hpc_dl.world import ProcessSet
from hpc_dl.world.collectives import GradientCollectives, allreduce_start


class SampleWeights:
    """Weights each rank's gradients by its number of samples, without delaying the reduction.

    Before a gradient is sent, it is multiplied by this rank's sample count over the mean count.
    That mean is the previous step's. The current one arrives with the gradients, which are
    corrected if it has changed.
    """

    def __init__(self, process_set: ProcessSet):
        """Give all ranks the same weight until ``count`` is called."""
        self._process_set = process_set
        self._name = ""
        self._since: tuple[int, int] | None = None
        """The join count and generation since which all ranks have known the same mean."""
        self._own: float | None = None
        self._mean = 0.0
        """The mean count by which gradients are scaled; 0 if it is unknown, or no rank has any."""
        self._result = np.zeros(3)
        """This rank's sample count, its square and 1, which the all-reduce replaces with means."""
        self._is_counted = False
        """Whether the script has given a count since the last reduction."""
        self._collectives = GradientCollectives()
        self._work: Work | None = None
        self._scaled = set[torch.Tensor]()
        """Parameters whose gradients have already been scaled in this step."""

    def count(self, number: float, is_late: bool, has_passes: bool = False) -> None:
        """Set this rank's sample count from this step on. All ranks must start in the same step.

        Args:
            is_late: Whether this step's gradients have already been reduced.
            has_passes: Whether this step has accumulated gradients that have not been sent.

        Raises:
            OptionError: The count is negative, or differs from that of gradients already sent.
        """
        if not number >= 0:
            raise OptionError(f"count_samples({number}); give a number of 0 or more")
        if number != self._own and (is_late or self._work is not None):
            raise OptionError(
                f"count_samples({number:g}) between backward(), which has reduced the gradients, "
                "and step(): call it before backward()"
            )
        if number != self._own and has_passes and self._is_counted:
            raise OptionError(
                f"count_samples({number:g}) after count_samples({self._own:g}) in the same step, "
                "which has one count for all its backward passes. Call it once in each step, or "
                "multiply each pass's loss by sampler.weight instead"
            )
        self._own, self._is_counted = float(number), True
        if (samplers := sys.modules.get("hpc_dl.training.samplers")) is not None:
            samplers.note_sample_count()

    @property
    def are_counted(self) -> bool:
        """Whether ``count`` has been called, so that the ranks have weights."""
        return self._own is not None

    @property
    def are_sent(self) -> bool:
        """Whether this rank has started the all-reduce of the counts for the current reduction."""
        return self._work is not None

    def copy(self) -> "SampleWeights":
        """Return weights with the same sample count, for a copy of the optimizer."""
        copied = SampleWeights(self._process_set)
        copied._own = self._own
        return copied

    def scale(self, parameters: Iterable[torch.Tensor], wait: bool) -> None:
        """Scale gradients that are about to be sent. Every rank must call it in each step.

        Args:
            wait: Whether to wait for the current mean, because results cannot be corrected later.
        """
        if self._own is None:
            return
        if self._work is None:
            group = self._process_set.group()
            if self._since != (since := (group.joins, group.generation)):
                self._since = since
                self._mean = 0.0
                self._name = group.name("samples", None)
            self._result[:] = self._own, self._own**2, 1
            # Not the sum: after a rank failure, some ranks learn the new divisor sooner than
            # others.
            self._work = allreduce_start(
                self._result, Op.AVERAGE, 1.0, self._name, self._process_set
            )
            if wait or not self._mean:
                self._mean = self._new_mean()
        new = [p for p in parameters if p.grad is not None and p not in self._scaled]
        self._scaled.update(new)
        _multiply(new, self._own / self._mean if self._own else 0.0)

    def correct(self, parameters: Iterable[torch.Tensor]) -> None:
        """Correct the reduced gradients if the mean has changed. Every rank must call it."""
        if self._work is not None:
            mean = self._new_mean()
            if mean:  # Otherwise all ranks have sent zeros.
                _multiply([p for p in parameters if p.grad is not None], self._mean / mean)
            self._mean = mean
            self._is_counted = False
            self._check_collectives()
            self.forget()

    def scaled(self, gradient: torch.Tensor) -> torch.Tensor:
        """Return a closure's loss, or a gradient that came after the reduction, weighted."""
        if self._own is None or self._since is None:
            return gradient
        self._check_collectives()
        if not self._own:
            return torch.zeros_like(gradient)
        return gradient * (self._own / self._mean) if self._mean else gradient

    def _check_collectives(self) -> None:
        # Every rank can tell from the variance whether the counts differ. Joined ranks send zeros.
        mean, mean_square, share = self._result
        if mean_square * share > mean**2 * (1 + 1e-12):
            self._collectives.refuse_unequal_weights(self._process_set)

    def forget(self) -> None:
        """Reset the per-step state."""
        if self._work is not None:
            with suppress(PeerFailedError):  # Under `hvd.elastic.run`, it has ended the step.
                self._work.wait()
        self._work = None
        self._scaled.clear()
        self._collectives.reset()

    def _new_mean(self) -> float:
        assert self._work is not None
        self._work.wait()
        return float(self._result[0])


@torch.no_grad()
def _multiply(parameters: list[torch.Tensor], factor: float) -> None:
    """Multiply gradients in place."""
    if abs(factor - 1.0) > 1e-15:  # Averages of equal numbers are rounded.
        for p in parameters:
            assert p.grad is not None
            if p.grad.is_sparse:
                # The product has new values, which a detached alias would keep to itself.
                values = p.grad.mul_(factor)._values()
            else:
                values = p.grad.detach().mul_(factor)
            if not factor:  # The gradient of a mean over no samples may be NaN.
                values.zero_()
