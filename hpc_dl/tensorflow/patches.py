"""Patches of Keras 2 for scripts without the Keras adapter. Tested on ``tf_keras`` 2.21."""

import functools
import importlib
from types import ModuleType
from typing import Any


def synchronize_on_demand(keras: ModuleType) -> None:
    """Import the Keras adapter for the first synchronized layer, because it loads Keras 3."""
    original = keras.layers.BatchNormalization.build

    @functools.wraps(original)
    def build(self: Any, input_shape: Any) -> None:
        if self.synchronized:
            importlib.import_module("hpc_dl.keras.sync_batch_norm")
        original(self, input_shape)

    keras.layers.BatchNormalization.build = build
