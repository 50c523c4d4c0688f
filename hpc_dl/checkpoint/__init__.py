"""Crash-safe checkpoints that resume on any world size.

Training scripts use ``Checkpointer``. ``Store`` reads and manages a checkpoint directory.
"""

# Start with checkpointer.py. A save goes through save_session, writer, save and planner in saving/,
# down to format/. A restore goes through state_loader, restore and, in large jobs, collective_read
# in restoring/. The docstring of each subpackage names its job.

from hpc_dl.checkpoint.checkpointer import Checkpointer
from hpc_dl.checkpoint.parts import Part
from hpc_dl.checkpoint.store import Store
from hpc_dl.errors import CheckpointError, Interrupted

__all__ = ["CheckpointError", "Checkpointer", "Interrupted", "Part", "Store"]
