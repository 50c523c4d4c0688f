"""All-gather of buffers on GPUs, where ranks may be lost and others join."""

from collections.abc import Sequence
from typing import Any

import torch

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.sharded_buffers import Buffer, Ranges, fill
from hpc_dl.core.arrays import host_view, torch_view


class PrivateBuffers:
    """Implements ``GatheredBuffers`` by calls that the ranks which are left can make again."""

    def __init__(self, comm: ElasticCommunicator, device: torch.device):
        """Take the communicator, and where the buffers are."""
        self._comm, self._device = comm, device

    def allocate(self, nbytes: int) -> Buffer:
        """Return buffers of bytes; see ``GatheredBuffers``."""
        own = torch.zeros(nbytes, dtype=torch.uint8, device=self._device)
        return Buffer(own, [own])

    def allgather(self, buffer: Buffer, ranges: Sequence[Ranges]) -> None:
        """Exchange the ranges; see ``GatheredBuffers``."""
        if not any(ranges):
            return
        comm, own = self._comm, buffer.own
        sent: Any = torch.cat([own[:0], *(own[lo:hi] for lo, hi in ranges[comm.rank])])
        if comm.gathers_device_tensors:
            received = comm.allgather(sent)
        else:
            received = [torch_view(x) for x in comm.allgather(host_view(sent.cpu()))]
        for rank, values in enumerate(received):
            if rank != comm.rank:
                fill(own, ranges[rank], values)
