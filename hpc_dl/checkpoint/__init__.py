"""Crash-safe checkpoints that resume on any world size.

Training scripts use ``Checkpointer``. ``load`` reads single objects of any run, and ``Store``
manages a checkpoint directory.
"""

# Start with checkpointer.py. A save goes through save_session, writer, save and planner in saving/,
# down to format/. A restore goes through state_loader, restore and, in large jobs, collective_read
# in restoring/. The docstring of each subpackage names its job.

from hpc_dl.checkpoint.checkpointer import Checkpointer
from hpc_dl.checkpoint.parts import Part
from hpc_dl.checkpoint.restoring.load import load
from hpc_dl.checkpoint.store import Store
from hpc_dl.errors import CheckpointError, Interrupted

__all__ = ["CheckpointError", "Checkpointer", "Interrupted", "Part", "Store", "load"]
