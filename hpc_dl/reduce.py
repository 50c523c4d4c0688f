"""Reduce gradients without an optimizer, and reshard saved compression state."""

from hpc_dl.sync import Reducer, ReplicaGuard, Saved, Traffic, make_reducer, reshard, state_of_rank

__all__ = [
    "Reducer",
    "ReplicaGuard",
    "Saved",
    "Traffic",
    "make_reducer",
    "reshard",
    "state_of_rank",
]
