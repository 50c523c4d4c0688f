"""The process group of torch.distributed over which the stages of a pipeline exchange tensors."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from hpc_dl.comm import ThreadsCommunicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.torch.store import LAUNCHER_GRACE, dist
from hpc_dl.errors import HpcDlError, MissingComponentError, UnsupportedError
from hpc_dl.torch.backend.default_group import make_default_group
from hpc_dl.world import Mesh, allgather_object, current


def connect(mesh: Mesh, device: torch.device) -> Any:
    """Return a process group of this rank's pipeline; all ranks call this.

    Where the script has made no process group of all ranks, this makes one, which ends with the
    job: torch makes smaller groups only beside it.

    Args:
        device: of the tensors that are sent.
    """
    if not (dist.is_available() and dist.is_gloo_available()):
        raise MissingComponentError(
            "a pipeline needs a torch with torch.distributed and gloo, which this one was built "
            "without; `pip install torch`"
        )
    if isinstance(current().comm, ThreadsCommunicator):
        raise UnsupportedError(
            "ranks that are threads have no process group; start the pipeline with hpc-dl launch"
        )
    make_default_group(device.type)
    ranks = allgather_object(dist.get_rank())
    if dist.get_world_size() != len(ranks) or len(set(ranks)) != len(ranks):
        raise HpcDlError(
            f"the script's process group of torch.distributed has {dist.get_world_size()} ranks, "
            f"and hpc_dl {len(ranks)}: a pipeline needs the same in both. Leave out "
            "init_process_group(), and one is made here"
        )
    cache, key = mesh.pipeline.group().cache, ("pipeline", device.type)
    everyone, group = cache.get(key, (None, None))
    if everyone is not dist.group.WORLD:  # also where the script has made another one since
        members = [ranks[rank] for rank in mesh.pipeline.ranks]
        backend = dist.get_default_backend_for_device(device)
        if device.type == "cpu":
            backend = "gloo"  # also where HPC_DL_DDP_BACKEND names another, which has no messages
        # Only the members meet, so that the number of pipelines does not matter.
        group = dist.new_group(members, backend=backend, use_local_synchronization=True)
        cache[key] = dist.group.WORLD, group
    return group


@contextmanager
def naming_lost_ranks(mesh: Mesh) -> Iterator[None]:
    """Leave it to the launcher to name a rank that was lost, which a broken connection does not.

    Raises:
        PeerFailedError: the launcher has not ended this rank.
    """
    try:
        yield
    except RuntimeError as error:
        is_lost = "gloo" in str(error) or isinstance(error, dist.DistBackendError)
        if not is_lost or isinstance(error, HpcDlError):
            raise
        time.sleep(LAUNCHER_GRACE)
        ranks = ", ".join(str(rank) for rank in mesh.pipeline.ranks if rank != current().comm.rank)
        raise PeerFailedError(
            f"rank {current().comm.rank}: a rank of its pipeline ({ranks}) has ended; its error is "
            "the cause. Start the same command again to go on from the last checkpoint "
            f"({str(error).splitlines()[0]})"
        ) from None
