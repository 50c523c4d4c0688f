"""The callback that gives the callbacks of ``hvd.fit`` the logs of one process."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from hpc_dl.comm import Op
from hpc_dl.keras.backend import NAME
from hpc_dl.keras.callbacks.metrics import (
    MetricAverageCallback,
    MetricState,
    combine,
    read_metrics,
)
from hpc_dl.keras.fitting.whole_batch import last_weight
from hpc_dl.keras.optimizer import distributions_of
from hpc_dl.world import global_process_set, rank, size
from hpc_dl.world.collectives import allreduce_now

Logs = dict[str, Any] | None


class CombineMetrics(MetricAverageCallback):
    """Computes the logs of epochs, validations and training batches for the data of all ranks.

    Args:
        validation_batches: Returns the number of batches in the validation that has just ended,
            which the ranks have taken in turn, or None if each rank has had its own.
        callbacks: The script's callbacks. Combining the logs of a batch waits for the device, so it
            happens only if one of them reads those.
        in_evaluate: Combine the metrics that ``model.evaluate`` returns.
    """

    def __init__(
        self,
        validation_batches: Callable[[], int | None],
        callbacks: Sequence[Any] = (),
        *,
        in_evaluate: bool = False,
    ):
        super().__init__(in_evaluate=in_evaluate)
        self._validation_batches = validation_batches
        self._reads_batches = any(map(_reads_batch_logs, callbacks))
        self._is_synchronous = False
        self._validation_weight = 1.0

    def on_train_begin(self, logs: Logs = None) -> None:
        """Agree on whether to combine the logs of batches, since callbacks may be on one rank."""
        # Under a strategy, the ranks meet only at the end of an epoch.
        has_strategy = any(x.strategy_steps is not None for x in distributions_of(self.model))
        self._is_synchronous = size() > 1 and not has_strategy
        flag = np.array([self._reads_batches], np.int64)
        allreduce_now(flag, Op.MAX, 1.0, None, global_process_set)
        self._reads_batches = bool(flag[0]) and NAME != "jax"  # There, they cover all ranks.

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        """Replace the running metrics of the epoch by those of all ranks."""
        super().on_train_batch_end(batch, logs)
        if self._is_synchronous and self._reads_batches and logs:
            weight = last_weight(self.model)
            logs.update(combine(logs, sorted(logs), read_metrics(self.model, ""), lambda _: weight))

    def on_test_end(self, logs: Logs = None) -> None:
        """Replace the results of a validation by those of all ranks."""
        super().on_test_end(logs)
        if self._is_synchronous and logs:
            states = self._read_evaluation("")
            logs.update(combine(logs, sorted(logs), states, lambda _: self._validation_weight))

    def _read_evaluation(self, prefix: str) -> list[MetricState]:
        count = self._validation_batches()
        # Keras returns what the last step has logged, unless it is the result of a metric.
        self._validation_weight = float(count is None or rank() == (count - 1) % size())
        counts = count is None or rank() < count
        return [x._replace(counts=counts) for x in super()._read_evaluation(prefix)]

    def _weight_of(self, name: str) -> float:
        if self._is_fitting and not name.startswith("val_"):
            return last_weight(self.model)
        return self._validation_weight


def _reads_batch_logs(callback: Any) -> bool:
    """Return whether a callback may act on the logs of a training batch."""
    for name in ("on_train_batch_end", "on_batch_end"):
        hook = getattr(callback, name)
        package = getattr(hook, "__module__", "").partition(".")[0]
        if package not in ("keras", "tf_keras", "hpc_dl"):
            return True
    # Keras' other callbacks show progress, or look for NaN, which needs no other rank.
    return any(getattr(callback, name, "epoch") != "epoch" for name in ("save_freq", "update_freq"))
