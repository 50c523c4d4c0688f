"""Average the moving statistics of batch norm, so that all ranks validate and save one model."""

from typing import Any

import numpy as np

from hpc_dl.comm import Op
from hpc_dl.keras.backend import NAME, to_numpy
from hpc_dl.keras.keras2 import Callback
from hpc_dl.keras.optimizer import distributions_of
from hpc_dl.world import ProcessSet
from hpc_dl.world.collectives import allreduce_now

#: The last three belong to batch renormalization.
_STATISTICS = ("moving_mean", "moving_variance", "moving_stddev", "renorm_mean", "renorm_stddev")


def average_statistics_first(callbacks: Any, model: Any, process_set: ProcessSet) -> None:
    """Put `AverageStatistics` first in a ``CallbackList`` whose ``set_model`` is running."""
    # On JAX, the layers see the whole batch. A strategy averages them when it finishes an epoch.
    if NAME != "jax" and all(x.strategy_steps is None for x in distributions_of(model)):
        callback = AverageStatistics(process_set)
        callback.set_model(model)
        callbacks.callbacks = [callback, *callbacks.callbacks]  # Keras is reading the old list.


class AverageStatistics(Callback):
    """Averages the statistics once per epoch: before its validation, or else at its end.

    It must be the first callback. Then the ranks meet here even if only some of them validate.
    """

    def __init__(self, process_set: ProcessSet):
        super().__init__()
        self._process_set = process_set
        self._is_due = False

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Note that the statistics will change. An ``evaluate`` has no epoch, and stays local."""
        self._is_due = True

    def on_test_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Average the statistics before a validation."""
        self._average()

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Average the statistics before other callbacks save the model."""
        self._average()

    def _average(self) -> None:
        is_due = self._is_due
        self._is_due = False
        if not is_due or not self._process_set.included() or self._process_set.is_single():
            return
        distributions = distributions_of(self.model)
        variables = [
            variable
            for layer in self.model._flatten_layers()
            if getattr(layer, "moving_mean", None) is not None
            if not any(x.is_local(v) for x in distributions for v in layer.weights)
            for name in _STATISTICS
            if (variable := getattr(layer, name, None)) is not None
        ]
        if not variables:
            return
        arrays = [to_numpy(variable) for variable in variables]
        # In float64, the average of equal values is exact.
        flat = np.concatenate([x.ravel() for x in arrays], dtype=np.float64)
        allreduce_now(flat, Op.AVERAGE, 1.0, None, self._process_set)
        means = np.split(flat, np.cumsum([x.size for x in arrays[:-1]]))
        for variable, array, mean in zip(variables, arrays, means, strict=True):
            variable.assign(mean.reshape(array.shape).astype(array.dtype))
