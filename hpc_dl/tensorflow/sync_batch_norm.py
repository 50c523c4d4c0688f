"""Counterpart of ``horovod.tensorflow.sync_batch_norm``; it re-exports the Keras layer.

Importing this module also makes Keras 2's ``BatchNormalization(synchronized=True)`` synchronize in
scripts that import neither Keras 3 nor the Keras adapter, such as those with a gradient tape.
"""

import functools
import importlib
from types import ModuleType
from typing import Any

from hpc_dl.core.import_hooks import when_imported


def __getattr__(name: str) -> Any:
    if name == "SyncBatchNormalization":
        return importlib.import_module("hpc_dl.keras").SyncBatchNormalization
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def _synchronize_on_demand(keras: ModuleType) -> None:
    """Import the Keras adapter for the first synchronized layer, because it loads Keras 3."""
    original = keras.layers.BatchNormalization.build

    @functools.wraps(original)
    def build(self: Any, input_shape: Any) -> None:
        if self.synchronized:
            importlib.import_module("hpc_dl.keras.sync_batch_norm")
        original(self, input_shape)

    keras.layers.BatchNormalization.build = build


when_imported("tf_keras", _synchronize_on_demand)
