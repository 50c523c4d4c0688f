"""Alias of ``hpc_dl.keras.elastic``, matching ``horovod.tensorflow.keras.elastic``."""

from hpc_dl.keras.elastic import *  # noqa: F403
