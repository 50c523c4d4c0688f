"""Divide the state of an optimizer anew among ranks of which some are lost or have joined.

Each rank tells what it has, asks others for the rows that it needs, and answers them.
"""

import json
import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm import Communicator
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.sync.zero.partition import RowShard
from hpc_dl.sync.zero.placement import lost_state
from hpc_dl.world.calls import allgather_text

#: The rows of each parameter, by its number.
Division = Sequence[Sequence[RowShard]]


class Holding(NamedTuple):
    """What one rank has."""

    updates: int
    """How many the state has had since all ranks had the same one; -1: it has none that counts."""
    ranks: int
    """Among how many the parameters are divided."""
    parts: Sequence[int]
    """Those of which it has the rows."""
    members: Sequence[int]
    """All ranks that had a part."""


class RowRange(NamedTuple):
    """RowShard of a parameter."""

    number: int
    """Of the parameter."""
    first: int
    stop: int


def exchange_rows(
    comm: ElasticCommunicator,
    own: Holding,
    divide: Callable[[int], Division],
    wanted: Sequence[RowRange],
    read: Callable[[RowRange], Any],
) -> tuple[int, dict[RowRange, list[Any]]]:
    """Get the state of some rows from the ranks that have it; all ranks call this.

    Args:
        own: what this rank has.
        divide: returns the rows of all parts for a number of ranks.
        wanted: each within one part of the new division.
        read: returns the state of rows that this rank has, which lie in one of its parts; it has to
            pickle.

    Returns:
        The number of updates that the state has had, and the state of each segment: those of its
        rows, in their order.

    Raises:
        HpcDlError: on all ranks: some rows are on no rank that is left.
    """
    everyone = [Holding(*json.loads(text)) for text in allgather_text(comm, json.dumps(own))]
    updates = next((holding.updates for holding in everyone if holding.updates >= 0), -1)
    sources = [(comm.rank + shift) % comm.size for shift in range(comm.size)]
    sources = [rank for rank in sources if everyone[rank].updates == updates >= 0]
    divisions: Mapping[int, Division] = {
        ranks: divide(ranks) for ranks in {everyone[rank].ranks for rank in sources}
    }
    requests: list[list[RowRange]] = [[] for _ in everyone]
    found: dict[RowRange, list[tuple[int, RowRange]]] = {segment: [] for segment in wanted}
    is_complete = True
    for segment in wanted:
        known = [
            (rows, rank)
            for rank in sources
            for rows in divisions[everyone[rank].ranks][segment.number]
            if rows.rank in everyone[rank].parts
        ]
        first = segment.first
        while first < segment.stop and is_complete:
            rows, rank = next(
                ((r, rank) for r, rank in known if r.first <= first < r.stop), (None, -1)
            )
            if rows is None:
                is_complete = False
                break
            part = RowRange(segment.number, first, min(segment.stop, rows.stop))
            requests[rank].append(part)
            found[segment].append((rank, part))
            first = part.stop
    if not comm.allgather_into_array(np.array([is_complete], np.int64)).all():
        raise lost_state({n for each in everyone for n in each.members} - {*comm.members})
    answers = _answer(comm, requests, read)
    return updates, {
        segment: [answers[rank][part] for rank, part in parts] for segment, parts in found.items()
    }


def _answer(
    comm: Communicator, requests: list[list[RowRange]], read: Callable[[RowRange], Any]
) -> list[dict[RowRange, Any]]:
    """Send each rank what it asks for; return what this one has asked for, by rank."""
    own, requests[comm.rank] = requests[comm.rank], []
    asked = _alltoall(comm, requests)
    replies = _alltoall(comm, [{part: read(RowRange(*part)) for part in each} for each in asked])
    replies[comm.rank] = {part: read(part) for part in own}  # without a copy
    return replies


def _alltoall(comm: Communicator, objects: Sequence[Any]) -> list[Any]:
    """Send each rank an object."""
    sent = [np.frombuffer(pickle.dumps(each, protocol=5), np.uint8) for each in objects]
    return [pickle.loads(message.data) for message in comm.alltoall(sent)]
