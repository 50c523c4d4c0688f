"""Callbacks that average metrics over the ranks and report training progress."""

import math
from collections.abc import Sequence
from typing import Any

import keras
import numpy as np

from hpc_dl.comm import Op
from hpc_dl.errors import MismatchError
from hpc_dl.keras.callbacks.coordination import ModelCallback
from hpc_dl.world import allgather_object, global_process_set
from hpc_dl.world.collectives import allreduce_now
from hpc_dl.world.reports import reporter


class ReportLoss(ModelCallback):
    """Reports the loss of each batch to the compression guard."""

    def __init__(self) -> None:
        super().__init__()
        self._reported = 0, 0.0

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Reset the running mean, as Keras does."""
        self._reported = 0, 0.0

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Report this rank's loss, recovered from Keras' running mean over the epoch.

        Args:
            batch: The last batch of this execution. It may exceed the length of the epoch.
        """
        report = getattr(self.model.optimizer, "report_loss", None)
        if report is not None and logs and "loss" in logs:
            before, mean_before = self._reported
            steps = (self.params or {}).get("steps") or batch + 1
            count, mean = min(batch + 1, steps), float(logs["loss"])
            if math.isfinite(mean_before):  # Infinity and NaN stay in the mean of the epoch.
                report((count * mean - before * mean_before) / (count - before))
            self._reported = count, mean


class MetricAverageCallback(ReportLoss):
    """Average all metrics over the ranks at the end of each epoch.

    Place it before callbacks that act on metrics, such as ``ReduceLROnPlateau``, ``EarlyStopping``
    and ``TensorBoard``, so that all ranks make the same decisions. It also reports each batch's
    loss to the compression guard.
    """

    of_all_ranks = True

    def __init__(self, device: str = ""):
        """Create the callback.

        Args:
            device: Ignored; accepted for compatibility with Horovod.
        """
        super().__init__()

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Replace the metrics in ``logs`` by their averages."""
        if logs is not None:
            logs.update(average(logs, sorted(logs)))


class ReportCallback(keras.callbacks.Callback):
    """Report each step and each epoch's metrics, as ``hvd.report`` does in a custom loop.

    It can be used on all ranks. The metrics of rank 0 are reported, so place
    ``MetricAverageCallback`` before it.
    """

    def __init__(self) -> None:
        super().__init__()
        self._done = self._before = 0

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Continue the step count of earlier epochs, including those before ``initial_epoch``."""
        self._before = max(self._done, epoch * ((self.params or {}).get("steps") or 0))
        self._epoch = epoch + 1

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Report the step count. With ``steps_per_execution``, ``batch`` is the last one run."""
        steps = (self.params or {}).get("steps")
        self._done = self._before + min(batch + 1, steps or batch + 1)
        self._report(None)

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Report the metrics of the epoch."""
        self._report(logs or {})

    def _report(self, values: dict[str, Any] | None) -> None:
        params = self.params or {}
        of = (params.get("steps") or 0) * params.get("epochs", 0) or None
        show = bool(values) and not params.get("verbose")  # Otherwise Keras shows its own progress.
        reporter().report(values, self._done, of, self._epoch, show)


def average(logs: dict[str, Any], names: Sequence[str]) -> dict[str, Any]:
    """Average the named numbers and arrays over the ranks.

    Args:
        names: The keys in ``logs``. Names and shapes must be the same on all ranks.

    Raises:
        MismatchError: The names differ between ranks. Raised on every rank.
    """
    all_names = allgather_object(list(names))
    other = next(
        (rank for rank, other_names in enumerate(all_names) if other_names != all_names[0]), None
    )
    if other is not None:
        raise MismatchError(
            f"ranks have different metrics: {', '.join(all_names[0])} on rank 0, "
            f"{', '.join(all_names[other])} on rank {other}. Compile the same metrics, and "
            "validate, on all ranks"
        )
    values = [np.asarray(keras.ops.convert_to_numpy(logs[name]), np.float64) for name in names]
    flat = np.concatenate([value.reshape(-1) for value in values] or [np.empty(0)])
    allreduce_now(flat, Op.AVERAGE, 1.0, None, global_process_set)
    ends = np.cumsum([value.size for value in values])[:-1]
    averages = np.split(flat, ends) if values else []
    return {
        name: average.reshape(value.shape) if value.ndim else float(average[0])
        for name, value, average in zip(names, values, averages, strict=True)
    }
