"""Keras callbacks with Horovod's names."""

from hpc_dl.keras.callbacks.broadcast import BroadcastGlobalVariablesCallback
from hpc_dl.keras.callbacks.metrics import MetricAverageCallback, ReportCallback
from hpc_dl.keras.callbacks.save import BestModelCheckpoint, CheckpointCallback
from hpc_dl.keras.callbacks.schedule import (
    LearningRateScheduleCallback,
    LearningRateWarmupCallback,
)

__all__ = [
    "BestModelCheckpoint",
    "BroadcastGlobalVariablesCallback",
    "CheckpointCallback",
    "LearningRateScheduleCallback",
    "LearningRateWarmupCallback",
    "MetricAverageCallback",
    "ReportCallback",
]
