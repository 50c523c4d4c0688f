"""What rollbacks need from ``model.fit``: the loss of each batch, and a way to skip a batch."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, SupportsFloat

from hpc_dl.keras import backend
from hpc_dl.training.keras_api import steps_per_execution


@dataclass
class _BatchLoss:
    """The loss of the last of ``count`` batches, given the means before and after it."""

    before: Any
    after: Any
    count: int

    def is_ready(self) -> bool:
        """Return whether JAX has computed the means."""
        return bool(self.after.is_ready())

    def __float__(self) -> float:
        before = float(self.before)
        return before + self.count * (float(self.after) - before)


class BatchLosses:
    """Recovers the loss of each batch from the running mean that Keras logs during one epoch."""

    def __init__(self) -> None:
        self._count = 0
        self._mean: Any = 0.0
        self._logs: Mapping[str, Any] = {}
        self._is_skipping = False

    def skip(self) -> Mapping[str, Any]:
        """Leave out the next batch, and return the logs to report for it."""
        self._is_skipping = True
        return self._logs

    def add(self, logs: Mapping[str, Any]) -> SupportsFloat | None:
        """Return the loss of the batch that has just ended, or None if it has none.

        A smaller last batch has less weight in the mean, so its loss comes out closer to the mean.
        """
        was_skipped, self._is_skipping = self._is_skipping, False
        if was_skipped or "loss" not in logs:
            return None
        # Converting a JAX array would wait for the device.
        is_pending = hasattr(logs["loss"], "is_ready") and logs["loss"].ndim == 0
        try:
            mean = logs["loss"] if is_pending else float(logs["loss"])
        except (TypeError, ValueError, RuntimeError):  # A custom step may log one loss per sample.
            return None
        before, self._mean, self._logs = self._mean, mean, dict(logs)
        self._count += 1
        loss = _BatchLoss(before, mean, self._count)
        return loss if is_pending else float(loss)


def skip_next_batch(model: Any, logs: Mapping[str, Any]) -> None:
    """Make ``fit`` fetch its next batch, and return ``logs`` instead of training on it."""
    train = model.train_function

    def skip(*arguments: Any) -> Any:
        model.train_function = train
        # On torch, the argument is the batch itself. JAX stacks the batches of an execution.
        reads = {"tensorflow": steps_per_execution(model), "jax": 1}.get(backend.NAME, 0)
        for _ in range(reads):
            next(arguments[-1], None)
        return result_without_training(arguments, logs)

    model.train_function = skip


def result_without_training(arguments: Sequence[Any], logs: Mapping[str, Any]) -> Any:
    """Return the result of a training function that has changed nothing."""
    return (dict(logs), arguments[0]) if backend.NAME == "jax" else dict(logs)
