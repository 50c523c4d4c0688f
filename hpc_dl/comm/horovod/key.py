"""The key of a job in which this package cannot call Horovod's MPI library itself."""

import numpy as np

from hpc_dl.comm.horovod.base import OverHorovod
from hpc_dl.core.key_file import SAME_KEY, find_key, warn_if_missing
from hpc_dl.core.signing import adopt_key, broadcast_key, signature
from hpc_dl.core.text import list_ranks
from hpc_dl.errors import LaunchError


def agree_on_key(world: OverHorovod, framework: str) -> None:
    """Adopt the job's key. Collective: every rank must call it.

    Raises:
        LaunchError: The ranks have different keys.
    """
    # A collective would start TensorFlow's runtime before the script has chosen its GPU. There, a
    # rank with another key is noticed only at the first object that it sends or receives.
    may_communicate = framework == "torch"
    if may_communicate and world.hvd.mpi_enabled():
        broadcast_key(world.rank, world.size, lambda row: world.broadcast(np.asarray(row), 0))
        return
    # horovodrun's rendezvous is open to anyone, so its ranks cannot be trusted with a key.
    key = find_key(world.size)
    if may_communicate:
        rows = np.stack(world.allgather(np.frombuffer(signature(key, "fingerprint"), np.uint8)))
        if others := np.flatnonzero((rows != rows[0]).any(axis=1)).tolist():
            raise LaunchError(f"the key of {list_ranks(others, 16)} is not rank 0's; {SAME_KEY}")
    if not key and world.rank == 0:
        warn_if_missing()
    adopt_key(key, world.size)
