"""Find out what an optimizer needs together to update a parameter."""

from collections.abc import Callable, Sequence
from enum import Enum

import numpy as np

from hpc_dl.comm.protocol import Array

#: The shape of the parameters of a trial.
SHAPE = 8, 64
#: Returns two parameters after some steps. It gets the parameters that each copy of the optimizer
#: has, by number, and their rows that each copy has.
Train = Callable[[Sequence[Sequence[int]], Sequence[slice]], Sequence[Array]]


class Scope(Enum):
    """What must be in one place for an update."""

    ELEMENTS = "elements"
    """Each element is updated by itself, as by Adam: a parameter may be cut."""
    TENSORS = "tensors"
    """Each parameter is updated as a whole, as by LAMB, Adafactor, Muon and Shampoo."""


def try_updates(train: Train) -> Scope | None:
    """Train whole parameters, single ones and halves, and compare the bits.

    Returns:
        None: all parameters are updated together, or an update is random.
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
