"""The compression guard: periodically measure the compression error, and suspend compression.

All ranks see the same statistics, so they suspend it in the same step: they flush their residuals
once, send bfloat16 for a while, and retry a few times. On an accelerator the statistics are summed
on the device and read only when the next step needs the decision, so the device never idles.
"""

import logging
import math
from collections.abc import Callable
from typing import Any

import numpy as np

from hpc_dl.comm import Communicator
from hpc_dl.comm.small_collectives import sum_over_ranks
from hpc_dl.compress import Array, Limits
from hpc_dl.sync.exchange import Health

log = logging.getLogger("hpc_dl.compress")
_NOTHING = Health(0, 0, 0, 0, 0, 0)
#: Weight of a new loss in the running average.
_NEW_LOSS_WEIGHT = 0.1
#: The resume step of a permanent suspension.
_NEVER = 2**62


class CompressionGuard:
    """Decides whether compression continues; every rank reaches the same decision."""

    def __init__(self, comm: Communicator, limits: Limits):
        self._comm = comm
        self._limits = limits
        self._healths: list[Health] = []
        self._overflows = 0
        self._resident: list[Any] = []
        """The resident exchanges that have measured this step."""
        self._pending: tuple[int, Callable[[], Array]] | None = None
        """A step that has not been evaluated yet, and the function that reads its sums."""
        self._not_finite = 0
        self._until = 0
        self._average_loss = math.nan
        self.loss: float | None = None
        """The last loss that this rank has reported since the guard compared losses."""
        self.reasons: list[str] = []
        """The reason for each suspension so far."""

    def measures(self, step: int) -> bool:
        """Return whether the compression error is measured in this step."""
        every = self._limits.every
        return every > 0 and step % every == every - 1

    def is_suspended(self, step: int) -> bool:
        """Return whether compression is suspended in this step."""
        self._settle()
        return step < self._until

    def add(self, health: Health, overflowed: bool = False) -> None:
        """Record the statistics of one bucket.

        Args:
            overflowed: Whether the result of the exchange is not finite.
        """
        self._healths.append(health)
        self._overflows += overflowed

    def add_resident(self, exchange: Any) -> None:
        """Record the health of a bucket whose ``statistics`` are on the device."""
        self._resident.append(exchange)

    def decide(self, step: int) -> None:
        """Decide at the end of a measured step whether to continue compressing. Collective."""
        if not self.measures(step) or self.is_suspended(step):
            return
        healths, self._healths = self._healths, []
        overflows, self._overflows = self._overflows, 0
        resident, self._resident = self._resident, []
        reported, self.loss = (0.0, 0.0) if self.loss is None else (1.0, self.loss), None
        if resident:
            statistics = [exchange.statistics for exchange in resident]
            self._pending = step, resident[0].sum_later(statistics, reported)
            return
        # Every rank must take this path, so non-finite values are counted rather than raised.
        mine = Health(*map(sum, zip(_NOTHING, *healths, strict=True)))
        row = np.array([*mine, overflows, *reported], np.float64)
        *total, overflows, reports, losses = sum_over_ranks(self._comm, row).tolist()
        loss = losses / reports if reports else None  # not finite if any is not
        self._judge(step, Health(*total) if healths else None, overflows, loss)

    def _settle(self) -> None:
        """Evaluate a step that was measured on the device. This is local, and safe at any time."""
        if self._pending is not None:
            (step, read), self._pending = self._pending, None
            *total, overflows, reports, losses = read().tolist()
            self._judge(step, Health(*total), overflows, losses / reports if reports else None)

    def _judge(self, step: int, total: Health | None, overflows: float, loss: float | None) -> None:
        """Suspend compression or track the loss; ``total`` is None if nothing was compressed."""
        reason = None
        if total is not None:
            reason = self._judge_gradients(total, overflows) or self._judge_loss(loss)
        if reason is not None:
            self._suspend(step, reason)
        elif loss is None or not math.isfinite(loss):
            return
        elif math.isnan(self._average_loss):
            self._average_loss = loss
        else:
            self._average_loss += _NEW_LOSS_WEIGHT * (loss - self._average_loss)

    def _judge_gradients(self, total: Health, overflows: float) -> str | None:
        """Return a reason to suspend compression, if there is one."""
        self._not_finite = self._not_finite + 1 if total.not_finite else 0
        if self._not_finite >= self._limits.max_not_finite:
            times, self._not_finite = self._not_finite, 0
            return f"gradients are not finite, {times} measurements in a row"
        if total.not_finite:  # A loss scaler may cause an occasional overflow.
            return None
        if overflows:
            return "finite gradients overflow in the exchange"
        both = math.sqrt(total.corrected * total.sent)
        cosine = total.product / both if both > 0 else 1.0
        if cosine < self._limits.min_cosine:
            return f"the cosine similarity of the gradient and its compressed form is {cosine:.3g}"
        ratio = math.sqrt(total.residual / total.gradient) if total.gradient > 0 else 0.0
        if ratio > self._limits.max_residual:
            return f"the residual is {ratio:.3g} times the gradient"
        return None

    def _judge_loss(self, loss: float | None) -> str | None:
        if loss is None:
            return None
        if not math.isfinite(loss):
            return f"the loss is {loss}"
        if loss > self._limits.max_loss * self._average_loss > 0:
            return f"the loss is {loss:.4g}, and was {self._average_loss:.4g}"
        return None

    def _suspend(self, step: int, reason: str) -> None:
        self.reasons.append(reason)
        final = len(self.reasons) >= self._limits.tries
        self._until = _NEVER if final else step + 1 + self._limits.pause
        if self._comm.rank == 0:
            log.warning(
                "step %d: compression is suspended %s, gradients are sent as bfloat16: %s",
                step,
                "permanently" if final else f"for {self._limits.pause} steps",
                reason,
            )

    def state(self) -> np.ndarray:
        """Return the state to save: the resume step, the suspension count and the average loss."""
        self._settle()
        loss = -1.0 if math.isnan(self._average_loss) else self._average_loss
        return np.array([self._until, len(self.reasons), loss], np.float64)

    def load(self, saved: np.ndarray) -> None:
        """Load the result of ``state``; if several are loaded, the longest suspension wins."""
        self._settle()
        self._until = max(self._until, int(saved[0]))
        missing = int(saved[1]) - len(self.reasons)
        self.reasons += ["suspended before this run"] * missing
        if saved[2] >= 0:
            self._average_loss = float(saved[2])
