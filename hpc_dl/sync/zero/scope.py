"""Test whether an optimizer's update is elementwise, per tensor, or global."""

from collections.abc import Callable, Sequence
from enum import Enum

import numpy as np

from hpc_dl.comm.protocol import Array

#: The shape of the trial parameters.
SHAPE = 8, 64
#: Trains two parameters for a few steps, and returns them. One copy of the optimizer is created for
#: each combination of a group of parameter indices and a slice of rows.
Train = Callable[[Sequence[Sequence[int]], Sequence[slice]], Sequence[Array]]


class Scope(Enum):
    """The smallest unit that an optimizer can update independently."""

    ELEMENTS = "elements"
    """The update is elementwise, as in Adam, so parameters may be split."""
    TENSORS = "tensors"
    """The update needs full parameters, as in LAMB, Adafactor, Muon and Shampoo."""


def try_updates(train: Train) -> Scope | None:
    """Train parameters together, separately and in halves, and compare the results bitwise.

    Returns:
        The scope, or None if the update couples the parameters or is random.
    """
    rows = [slice(None)]
    together = train([[0, 1]], rows)
    if not _equal(together, train([[0], [1]], rows)):
        return None
    middle = SHAPE[0] // 2
    halves = train([[0, 1]], [slice(0, middle), slice(middle, SHAPE[0])])
    return Scope.ELEMENTS if _equal(together, halves) else Scope.TENSORS


def _equal(one: Sequence[Array], other: Sequence[Array]) -> bool:
    return all(map(np.array_equal, one, other))
