"""Compression state."""

from hpc_dl.sync.optimizer_compression import warn_of_unused_state as warn_of_unused_state
