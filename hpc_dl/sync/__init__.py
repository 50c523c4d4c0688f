"""Gradient synchronization for all adapters: fusion buckets, overlap, compression and ZeRO."""

from typing import TYPE_CHECKING

from hpc_dl.core.lazy import lazy_exports
from hpc_dl.sync.rank_state import Saved, reshard, state_of_rank
from hpc_dl.sync.reducer import Reducer, make_reducer
from hpc_dl.sync.replica_guard import ReplicaGuard
from hpc_dl.sync.traffic import Traffic

if not TYPE_CHECKING:
    __getattr__, __dir__ = lazy_exports(__name__, {})

__all__ = [
    "Reducer",
    "ReplicaGuard",
    "Saved",
    "Traffic",
    "make_reducer",
    "reshard",
    "state_of_rank",
]
