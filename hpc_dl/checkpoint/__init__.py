"""Crash-safe checkpoints that resume on any world size.

Training scripts use ``Checkpointer``. ``Store`` reads and manages a checkpoint directory.
"""

# A save goes through checkpointer, save_session, writer (with snapshot), save and planner, down to
# format/. A restore goes through state_loader, restore and, in large jobs, collective_read. tracked
# and parts/ get and set the state of objects; save_scheduler, status_exchange and stop decide when
# to save, and shutdown ends the run; directory, store and lock manage the directory; node_local/
# keeps copies on the nodes; membership and state_transfer serve elastic jobs; divergence watches
# for NaN (with local_gradients and spikes), on_divergence reacts to it, and rollback records the
# batches to skip; coordination connects the ranks.

from hpc_dl.checkpoint.checkpointer import Checkpointer
from hpc_dl.checkpoint.parts import Part
from hpc_dl.checkpoint.store import Store
from hpc_dl.errors import CheckpointError, Interrupted

__all__ = ["CheckpointError", "Checkpointer", "Interrupted", "Part", "Store"]
