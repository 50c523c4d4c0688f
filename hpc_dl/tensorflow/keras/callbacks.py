"""Alias of ``hpc_dl.keras.callbacks``, matching ``horovod.tensorflow.keras.callbacks``."""

from hpc_dl.keras.callbacks import *  # noqa: F403
