"""Share a workstation's GPUs under ``mpirun`` or ``torchrun``, as ``hpc-dl launch`` does."""

import logging
import os

from hpc_dl.cluster.framework_variables import VISIBLE_DEVICES
from hpc_dl.cluster.launcher_env import EXPECTED_SIZE, ROSTER, SHARED_GPUS
from hpc_dl.comm import Communicator
from hpc_dl.health import shared_gpus
from hpc_dl.world.calls import allgather_text

log = logging.getLogger("hpc_dl")


def share_gpus(comm: Communicator) -> None:
    """Let the ranks of one machine share its GPUs if there are too few. Collective."""
    is_decided = any(name in os.environ for name in (EXPECTED_SIZE, ROSTER, SHARED_GPUS))
    if is_decided or shared_gpus.is_batch_job(os.environ):
        return
    installed = shared_gpus.list_gpus()
    # A wrapper script may have given each rank a mask or a container with a GPU of its own.
    views = allgather_text(comm, repr([installed, *map(os.environ.get, VISIBLE_DEVICES)]))
    gpus = shared_gpus.count_visible(len(installed), os.environ)
    if len(set(views)) == 1 and 0 < gpus < comm.size:
        os.environ[SHARED_GPUS] = str(gpus)
        shared_gpus.prepare_rank(comm.local_rank, os.environ)
        if comm.rank == 0:
            log.info("%s", shared_gpus.describe_sharing(comm.size, gpus))
