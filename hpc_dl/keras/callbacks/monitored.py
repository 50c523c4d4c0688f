"""Make callbacks such as ``EarlyStopping`` act on the metrics of all ranks, under ``model.fit``."""

from collections.abc import Sequence
from typing import Any

import keras

from hpc_dl.keras.callbacks.coordination import FitCoordinator
from hpc_dl.keras.callbacks.metrics import MetricAverageCallback, MetricStates
from hpc_dl.keras.callbacks.patches import calling_callback_list
from hpc_dl.world import allgather_object


def combine_monitored_first(coordinator: FitCoordinator, model: keras.Model) -> None:
    """Put `CombineMonitored` before the other callbacks. Every rank calls it from ``set_model``."""
    callbacks = calling_callback_list()
    if not any(isinstance(x, CombineMonitored) for x in callbacks.callbacks):
        coordinator.monitored = _uncombined_monitors(callbacks.callbacks)
        first = CombineMonitored(coordinator)
        first.set_model(model)
        callbacks.callbacks = [first, *callbacks.callbacks]  # Keras is iterating over the old list.


class CombineMonitored(MetricStates):
    """Combines the metrics that later callbacks monitor, if any rank has such a callback."""

    def __init__(self, coordinator: FitCoordinator):
        super().__init__()
        self._coordinator = coordinator

    def on_test_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Keep the states of the training metrics."""
        if self._coordinator.combines_monitored:
            super().on_test_begin(logs)

    def on_test_end(self, logs: dict[str, Any] | None = None) -> None:
        """Keep the states of the validation metrics."""
        if self._coordinator.combines_monitored:
            super().on_test_end(logs)

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Combine the monitored metrics that all ranks have. A script may validate on only one."""
        if logs is None or not self._coordinator.combines_monitored:
            return
        own = self._coordinator.monitored, set(logs)
        monitored, logged = zip(*allgather_object(own), strict=True)
        if names := sorted(set.union(*monitored) & set.intersection(*logged)):
            logs.update(self._combine(logs, names))


def _uncombined_monitors(callbacks: Sequence[Any]) -> set[str]:
    """Return the metrics that callbacks monitor before a ``MetricAverageCallback`` has run."""
    names = set()
    for callback in callbacks:
        if isinstance(callback, MetricAverageCallback):
            break
        name = getattr(callback, "monitor", None)
        if isinstance(name, str) and not isinstance(callback, MetricStates):
            names.add(name)
    return names
