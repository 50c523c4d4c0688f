"""Make callbacks such as ``EarlyStopping`` act on the metrics of all ranks, under ``model.fit``."""

from collections.abc import Sequence
from typing import Any

from hpc_dl.keras.callbacks.metrics import MetricAverageCallback, MetricStates
from hpc_dl.world import allgather_object


class CombineMonitored(MetricStates):
    """Runs before all other callbacks, and combines the metrics that they monitor.

    Args:
        monitored: The result of `uncombined_monitors` on this rank.
    """

    def __init__(self, monitored: set[str]):
        super().__init__()
        self._monitored = monitored

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Combine the monitored metrics that all ranks have. A script may validate on only one."""
        if logs is None:
            return
        monitored, logged = zip(*allgather_object((self._monitored, set(logs))), strict=True)
        if names := sorted(set.union(*monitored) & set.intersection(*logged)):
            logs.update(self._combine(logs, names))


def uncombined_monitors(callbacks: Sequence[Any]) -> set[str]:
    """Return the metrics that callbacks monitor before a ``MetricAverageCallback`` has run."""
    names = set()
    for callback in callbacks:
        if isinstance(callback, MetricAverageCallback):
            break
        name = getattr(callback, "monitor", None)
        if isinstance(name, str) and not isinstance(callback, MetricStates):
            names.add(name)
    return names
