"""Measure the links of a job's nodes, from which the cost of collectives on more nodes follows."""

import functools
import math
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm import Communicator, Op
from hpc_dl.sync.auto.cost import Network, network_of_link
from hpc_dl.sync.auto.measure import LARGEST, SMALL, is_resident, memory_of, slowest, timed

#: Seconds of an all-reduce from which on a larger one shows nothing new, and how often each is
#: timed, as the machine may be busy with something else.
LONG, REPEATS = 0.1, 3
#: Small messages that are timed in a row.
EXCHANGES = 4


class Links(NamedTuple):
    """What connects the ranks of a job; 0 for what was not there to be measured."""

    bandwidth: float
    """Of the link of a node, in bytes per second."""
    latency: float
    """Seconds of a message between nodes."""
    node_bandwidth: float
    """Between a rank and the others of its node, in bytes per second."""

    def network(self, size: int, per_node: int) -> Network:
        """Return the cost of collectives among so many ranks, in full nodes with such links."""
        nodes = size // per_node
        found = network_of_link(
            size,
            self.bandwidth or math.inf,
            self.latency,
            per_node,
            self.node_bandwidth or math.inf,
        )
        # Before parts of any length are sent, the ranks tell each other how long these are.
        telling = rounds(nodes) * self.latency
        return found._replace(
            alltoall=found.alltoall._replace(start=found.alltoall.start + telling),
            allgather=found.allgather._replace(start=found.allgather.start + telling),
            agreement=telling,
            cross=found.cross
            and self._replace(bandwidth=self.bandwidth / per_node).network(nodes, 1),
        )


def rounds(nodes: int) -> int:
    """Return after how many messages in a row each node has heard of all others."""
    return math.ceil(math.log2(nodes))


def measure_links(comm: Communicator, device: Any = None) -> Links:
    """Measure the links of the nodes; all ranks call this alike, and get the same figures.

    Args:
        device: of torch, where buckets lie.
    """
    latency = node_rate = 0.0
    nodes, per_node = comm.cross_size, comm.local_size
    if per_node > 1:
        node = comm if nodes == 1 else comm.split(comm.cross_rank)
        assert node is not None
        # By the bytes of the buffer; see ``network_of_link``.
        node_rate = slowest(comm, _seconds_per_byte(node, device))[0]
        if node is not comm:
            node.close()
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
        for _ in range(EXCHANGES):  # in one alone, the last rank to come would not wait
            collective(row)

    return min(timed(comm, exchange, device) for _ in range(REPEATS)) / EXCHANGES


def _inverse(rate: float, share: float) -> float:
    """Return bytes a second over a link that carries so many for each byte of a buffer."""
    return share / rate if rate > 0 else 0.0


def _seconds_per_byte(comm: Communicator, device: Any) -> float:
    """Return by how much an all-reduce of float32 takes longer for each byte of the buffer."""
    memory = memory_of(device)

    def seconds(nbytes: int) -> float:
        x = memory.zeros(nbytes // 4)
        call = functools.partial(memory.allreduce, comm, x, Op.SUM)
        return min(timed(comm, call, device) for _ in range(REPEATS))

    nbytes, before = 64 * SMALL, seconds(16 * SMALL)
    while (taken := seconds(nbytes)) < LONG and nbytes < LARGEST:
        nbytes, before = 4 * nbytes, taken
    return max(0.0, taken - before) / (nbytes * 3 / 4)
