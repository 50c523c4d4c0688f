"""Find on which node each rank of the job runs, and whether nodes hold only their own shards."""

import os
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any, NamedTuple

from hpc_dl.errors import DataError

#: Staging sets it to 1 where the node's copy of the data holds only its ``home_shards``.
SHARE = "HPC_DL_DATA_SHARE"


class Placement(NamedTuple):
    """The nodes of a job, as ``Blocks`` takes them."""

    nodes: Sequence[Hashable] | Callable[[int], Hashable] | None
    fixed: bool


def _has_only_share() -> bool:
    """Tell whether this node's copy of the data holds only its own shards."""
    return os.environ.get(SHARE) == "1"


def find_placement(folder: str, checksum: str) -> Placement:
    """Agree on the placement; all ranks call this, after ``init()``.

    Args:
        folder: of this rank's data, for messages.
        checksum: of its data.

    Raises:
        DataError: ranks have different data.
    """
    from hpc_dl import world
    from hpc_dl.comm.elastic.communicator import ElasticCommunicator

    comm = world.current().comm
    if isinstance(comm, ElasticCommunicator):
        # A rank that joins later gets the broadcasts of the start again, and no other collective.
        first, fixed = world.broadcast_object(((folder, checksum), _has_only_share()))
        _check_same([first, (folder, checksum)])
        return Placement(partial(_node_of_member, comm.member), fixed)
    place = comm.local_rank, comm.local_size, comm.cross_rank
    every = world.allgather_object((place, (folder, checksum), _has_only_share()))
    places, data, shares = zip(*every, strict=True)
    _check_same(data)
    return Placement(nodes_of_ranks(places), any(shares))


def nodes_of_ranks(places: Sequence[tuple[int, int, int]]) -> list[int]:
    """Return the node of each rank from its local rank, local size and cross rank.

    A cross rank counts only the nodes that have a rank with the same local rank.

    >>> nodes_of_ranks([(0, 1, 0), (0, 2, 1), (1, 2, 0)])
    [0, 1, 1]
    """
    sizes = sorted((node, size) for local, size, node in places if local == 0)
    locals_ = {local for local, _, _ in places}
    having = {local: [node for node, size in sizes if size > local] for local in locals_}
    return [having[local][cross] for local, _, cross in places]


def _node_of_member(member: Any, number: int) -> Hashable:
    try:
        name: str = member.node(number)
    except KeyError:  # A rank that has yet to join numbers the others by itself.
        return number
    return name


def _check_same(data: Sequence[tuple[str, str]]) -> None:
    other = next((folder for folder, checksum in data if checksum != data[0][1]), None)
    if other is not None:
        raise DataError(
            f"the ranks have different data: {other} on one node is not what {data[0][0]} is on "
            "that of the first rank; give all the same data set and split, or copy it again"
        )
