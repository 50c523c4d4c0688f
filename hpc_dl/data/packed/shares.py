"""The shards that a node keeps to where its disk does not hold the whole data set."""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate

from hpc_dl.errors import OptionError


def home_shards(shard_sample_counts: Sequence[int], node: int, nodes: int) -> range:
    """Return the shards that hold a node's equal part of the samples, in every epoch.

    A shard on the border between two parts belongs to both nodes.

    Args:
        shard_sample_counts: the samples of each shard of one split.
        node: from 0, in the order of the ranks.
        nodes: how many there are.

    Raises:
        OptionError: there is no such node.

    >>> [home_shards([10, 10, 10], node, 2) for node in range(2)]
    [range(0, 2), range(1, 3)]
    """
    if not 0 <= node < nodes:
        raise OptionError(f"home_shards(node={node}, nodes={nodes}): give 0 <= node < nodes")
    starts = [0, *accumulate(shard_sample_counts)]
    first, end = starts[-1] * node // nodes, -(-starts[-1] * (node + 1) // nodes)
    if first == end:
        return range(0)
    return range(bisect_right(starts, first) - 1, bisect_left(starts, end))
