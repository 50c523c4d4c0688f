"""Alias of ``hpc_dl.keras``, matching ``horovod.tensorflow.keras``."""

from hpc_dl.keras import *  # noqa: F403
