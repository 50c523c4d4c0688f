"""What rollbacks need from ``model.fit``: the loss of each batch, and a way to skip a batch."""

from collections.abc import Mapping
from typing import Any

from hpc_dl.core.keras_api import steps_per_execution
from hpc_dl.keras import backend


class BatchLosses:
    """Recovers the loss of each batch from the running mean that Keras logs during one epoch."""

    def __init__(self) -> None:
        self._count, self._mean = 0, 0.0
        self._logs: Mapping[str, Any] = {}
        self._is_skipping = False

    def skip(self) -> Mapping[str, Any]:
        """Leave out the next batch, and return the logs to report for it."""
        self._is_skipping = True
        return self._logs

    def add(self, logs: Mapping[str, Any]) -> float | None:
        """Return the loss of the batch that has just ended, or None if it has none.

        A smaller last batch has less weight in the mean, so its loss comes out closer to the mean.
        """
        was_skipped, self._is_skipping = self._is_skipping, False
        if was_skipped or "loss" not in logs:
            return None
        try:
            mean = float(logs["loss"])
        except (TypeError, ValueError, RuntimeError):  # A custom step may log one loss per sample.
            return None
        before, self._mean, self._logs = self._mean, mean, dict(logs)
        self._count += 1
        return before + self._count * (self._mean - before)


def skip_next_batch(model: Any, logs: Mapping[str, Any]) -> None:
    """Make ``fit`` fetch its next batch, and return ``logs`` instead of training on it."""
    train = model.train_function

    def skip(data: Any) -> dict[str, Any]:
        model.train_function = train
        # On torch, ``data`` is the batch itself.
        for _ in range(steps_per_execution(model) if backend.NAME == "tensorflow" else 0):
            next(data, None)
        return dict(logs)

    model.train_function = skip
