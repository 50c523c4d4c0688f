"""Make a job of one rank reduce its gradients, as a rank of a larger job does."""

from dataclasses import dataclass
from unittest.mock import patch

from torch import Tensor

from hpc_dl.comm import Op
from hpc_dl.comm.torch.devices import DeviceTensors

NOTE = (
    "One rank: DDP and hpc_dl send their buckets through a real process group of one rank. That "
    "leaves out the links, and hpc_dl's agreement between hosts, which flatters hpc_dl."
)


@dataclass
class Reduced:
    """The all-reduces that hpc_dl has handed to the GPU's backend."""

    buckets: int = 0
    nbytes: int = 0


def switch_on_reduction() -> Reduced:
    """Remove hpc_dl's shortcuts for a single rank, and return counts that grow with each bucket."""
    reduced = Reduced()

    def allreduce(comm: DeviceTensors, x: Tensor, op: Op, scale: float) -> None:
        # Several ranks scale the sum by 1 / size. A factor of exactly 1 would skip that kernel.
        collectives = comm._collectives(x)
        if collectives is not None and collectives.allreduce(x, op, scale * 0.999):
            reduced.buckets += 1
            reduced.nbytes += x.nbytes

    def broadcast(comm: DeviceTensors, x: Tensor, root: int) -> None:
        if (collectives := comm._collectives(x)) is not None:
            collectives.broadcast(x, root)

    # A single rank would neither hook its gradients nor create buckets.
    patch("hpc_dl.torch.sync.synchronizer.stays_alone", lambda comm: False).start()
    # The replica guard finds the batch norm statistics, which each step then broadcasts. Its hash
    # of the weights in steps 1, 2, 10 and 100 would only lengthen the run.
    patch("hpc_dl.sync.replica_guard.stays_alone", lambda comm: False).start()
    patch("hpc_dl.sync.replica_guard.check_replicas", lambda comm, named, step: None).start()
    # These collectives would return without calling NCCL.
    patch.object(DeviceTensors, "_allreduce_device", allreduce).start()
    patch.object(DeviceTensors, "_broadcast_device", broadcast).start()
    return reduced
