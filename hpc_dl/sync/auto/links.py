"""Measure link bandwidth and latency, to extrapolate the cost of collectives to more nodes."""

import functools
import math
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm import Communicator, Op
from hpc_dl.comm.streams import is_resident
from hpc_dl.sync.auto.cost import Network, network_of_link
from hpc_dl.sync.auto.measure import LARGEST, SMALL, memory_of, slowest, timed

#: The all-reduce duration in seconds beyond which larger messages show nothing new, and the number
#: of repetitions, since the machine may be busy.
LONG = 0.1
REPEATS = 3
#: The number of small messages that are timed back to back.
EXCHANGES = 4


class Links(NamedTuple):
    """The link speeds of a job; 0 for a link that the job did not have."""

    bandwidth: float
    """The bandwidth of a node's network link, in bytes/s."""
    latency: float
    """The latency between nodes, in seconds."""
    node_bandwidth: float
    """The bandwidth between a rank and the rest of its node, in bytes/s."""

    def network(self, size: int, per_node: int) -> Network:
        """Return the cost of collectives among ``size`` ranks, in full nodes with these links."""
        nodes = size // per_node
        found = network_of_link(
            size,
            self.bandwidth or math.inf,
            self.latency,
            per_node,
            self.node_bandwidth or math.inf,
        )
        # Variable-length collectives exchange their sizes first.
        telling = rounds(nodes) * self.latency
        cross = found.cross
        if cross:
            cross = self._replace(bandwidth=self.bandwidth / per_node).network(nodes, 1)
        return found._replace(
            alltoall=found.alltoall._replace(start=found.alltoall.start + telling),
            allgather=found.allgather._replace(start=found.allgather.start + telling),
            agreement=telling,
            cross=cross,
        )


def rounds(nodes: int) -> int:
    """Return the number of message rounds after which every node has heard from all others."""
    return math.ceil(math.log2(nodes))


def measure_links(comm: Communicator, device: Any = None) -> Links:
    """Measure the link speeds. Collective: every rank must call it, and gets the same result.

    Args:
        device: The ``torch.device`` of the buckets; None for the host.
    """
    # `cross_size` counts only the nodes that have this local rank.
    nodes = int(slowest(comm, comm.cross_size)[0])
    per_node = 1.0
    node_rate = 0.0
    if comm.size > nodes:
        # Only the first node is measured. Horovod would register each node's process set on all
        # ranks, and visit all sets in every cycle for the rest of the job.
        is_first = comm.cross_rank == 0 and comm.cross_size == nodes
        color = 0 if is_first else None
        node = comm if nodes == 1 else comm.split(color)
        if node is not None:
            # By the bytes of the buffer; see ``network_of_link``.
            per_node, node_rate = node.size, _seconds_per_byte(node, device)
            if node is not comm:
                node.close()
        per_node, node_rate = slowest(comm, per_node, node_rate)
    if nodes == 1:
        return Links(0.0, 0.0, _inverse(node_rate, 2 * (per_node - 1) / per_node))
    latency = _seconds_of_small_collective(comm, device) / rounds(nodes)
    rate = max(0.0, _seconds_per_byte(comm, device) - node_rate)
    return Links(
        _inverse(rate, 2 * (nodes - 1) / nodes),
        latency,
        _inverse(node_rate, 2 * (per_node - 1) / per_node),
    )


def _seconds_of_small_collective(comm: Communicator, device: Any) -> float:
    """Return the seconds in which every rank hears from all others, on the gradients' path."""
    device = device if is_resident(comm, device) else None
    row = np.zeros(2, np.int64) if device is None else memory_of(device).zeros(2)
    # NCCL's all-gather is a ring; its all-reduce has the logarithmic latency that is modelled.
    collective: Any = comm.allgather_into_array if device is None else comm.allreduce

    def exchange() -> None:
        for _ in range(EXCHANGES):  # In a single one, the last rank to arrive would not wait.
            collective(row)

    return min(timed(comm, exchange, device) for _ in range(REPEATS)) / EXCHANGES


def _inverse(rate: float, share: float) -> float:
    """Convert seconds per buffer byte to the bandwidth of a link that carries ``share`` of them."""
    return share / rate if rate > 0 else 0.0


def _seconds_per_byte(comm: Communicator, device: Any) -> float:
    """Return the marginal seconds per byte of a float32 all-reduce."""
    memory = memory_of(device)

    def seconds(nbytes: int) -> float:
        x = memory.zeros(nbytes // 4)
        call = functools.partial(memory.allreduce, comm, x, Op.SUM)
        return min(timed(comm, call, device) for _ in range(REPEATS))

    nbytes, before = 64 * SMALL, seconds(16 * SMALL)
    while (taken := seconds(nbytes)) < LONG and nbytes < LARGEST:
        nbytes, before = 4 * nbytes, taken
    return max(0.0, taken - before) / (nbytes * 3 / 4)
