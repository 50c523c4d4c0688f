"""The ranks of a job, and the links between them."""

from typing import NamedTuple

from hpc_dl.sync.auto.cost import Network, network_of_link


class Cluster(NamedTuple):
    """Ranks in full nodes, each with a link to the others."""

    ranks: int
    per_node: int
    bandwidth: float
    """Of a node's link, in bytes per second."""
    latency: float
    """Seconds of a message between nodes."""
    node_bandwidth: float
    """Between a rank and the others of its node, in bytes per second."""

    def network(self, stages: int = 1, weight_shards: int = 1) -> Network:
        """Return the cost of collectives among the ranks that reduce the same gradients.

        Args:
            stages: of a pipeline, which lies inside a node as far as it fits.
            weight_shards: ranks of a node that divide the model; each reduces its part.
        """
        apart = max(stages, weight_shards)
        local = self.per_node // apart if self.per_node % apart == 0 else 1
        return network_of_link(
            self.ranks // apart,
            # The other ranks of the node send at the same time.
            self.bandwidth * local / self.per_node,
            self.latency,
            local,
            self.node_bandwidth,
        )
