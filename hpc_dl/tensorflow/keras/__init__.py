"""Alias of ``hpc_dl.keras``, matching ``horovod.tensorflow.keras``."""

from hpc_dl.keras import *  # noqa: F403
from hpc_dl.keras import __getattr__ as __getattr__
from hpc_dl.keras import evaluate as evaluate
from hpc_dl.keras import fit as fit
from hpc_dl.keras import predict as predict

del globals()["SyncBatchNormalization"]  # `__getattr__` chooses its Keras on each use.
