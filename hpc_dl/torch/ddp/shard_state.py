"""What compression keeps of shards, in checkpoints: it fits only ranks that have the same ones."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hpc_dl.sync import Saved

#: The entry of a saved state that identifies its shards; no parameter has this name.
_MARK = "of shards"


class Shards(NamedTuple):
    """The shards of this rank, and the ranks that have copies of them."""

    digest: str
    """Of their names, shapes and places in the whole tensors."""
    first: bool
    """Whether no rank before this one has other shards of this copy."""
    copy: int
    """The number of this copy."""
    copies: int


def mark_state(saved: Saved, shards: Shards | None) -> Saved:
    """Return a state that tells of which shards it is."""
    if shards is None or not saved:
        return saved
    return {**saved, _MARK: {"digest": np.frombuffer(bytes.fromhex(shards.digest), np.uint8)}}


def states_of_copies(states: Sequence[Saved], shards: Shards | None) -> list[Saved]:
    """Return the states of the ranks that had this rank's shards, without their marks.

    Args:
        states: of all ranks that saved, by rank.
        shards: None: each rank has the whole model.
    """
    own = "" if shards is None else shards.digest
    return [
        {name: state for name, state in saved.items() if name != _MARK}
        for saved in states
        if (saved[_MARK]["digest"].tobytes().hex() if _MARK in saved else "") == own
    ]
