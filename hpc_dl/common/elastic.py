"""Base classes for user-defined elastic state, as in ``horovod.common.elastic``."""

from hpc_dl.world.elastic import ObjectState, State

__all__ = ["ObjectState", "State"]
