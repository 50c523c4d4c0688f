"""Gradient synchronization for all adapters: fusion buckets, overlap, compression and ZeRO."""

from hpc_dl.sync.bucket_compression import Saved, reshard, state_of_rank
from hpc_dl.sync.reducer import Reducer, make_reducer
from hpc_dl.sync.replica_guard import ReplicaGuard
from hpc_dl.sync.traffic import Traffic

__all__ = [
    "Reducer",
    "ReplicaGuard",
    "Saved",
    "Traffic",
    "make_reducer",
    "reshard",
    "state_of_rank",
]
