"""Counterpart of ``horovod.tensorflow.sync_batch_norm``; it re-exports the Keras layer."""

import importlib
from typing import Any


def __getattr__(name: str) -> Any:
    if name == "SyncBatchNormalization":
        return importlib.import_module("hpc_dl.keras").SyncBatchNormalization
    return getattr(importlib.import_module("hpc_dl.keras.sync_batch_norm"), name)
