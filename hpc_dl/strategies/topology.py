"""Gossip topologies: pure functions that return the communication graph of each step.

A topology is a list of permutations: along each of them, every rank sends to one rank and receives
from one. The average of permutation matrices is doubly stochastic, which gossip needs to preserve
the mean (Birkhoff, 1946).
"""

import math
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from hpc_dl.compress.random import generator
from hpc_dl.errors import OptionError

Permutation = NDArray[np.int64]
"""``p[r]`` is the rank that ``r`` sends to."""


def ring(size: int, step: int, seed: int) -> list[Permutation]:
    """Send to the next rank."""
    return [_shift(size, 1)]


def exponential(size: int, step: int, seed: int) -> list[Permutation]:
    """Send to the ranks at distances 1, 2, 4, ... in turn (Assran et al., ICML 2019)."""
    distances = max(1, math.ceil(math.log2(size)))
    return [_shift(size, 1 << step % distances)]


def torus(size: int, step: int, seed: int) -> list[Permutation]:
    """Send to the right and down on a grid as square as the number of ranks allows."""
    columns = next(c for c in range(math.isqrt(size), 0, -1) if size % c == 0)
    ranks = np.arange(size)
    right = ranks - ranks % columns + (ranks + 1) % columns
    return [right, _shift(size, columns)]


def random(size: int, step: int, seed: int) -> list[Permutation]:
    """Exchange with a random partner in each step. If ``size`` is odd, one rank has none."""
    order = generator(seed, "gossip", step).permutation(size)
    pairs, partner = size // 2, np.arange(size)
    partner[order[:pairs]] = order[pairs : 2 * pairs]
    partner[order[pairs : 2 * pairs]] = order[:pairs]
    return [partner]


def complete(size: int, step: int, seed: int) -> list[Permutation]:
    """Send to all other ranks."""
    return [_shift(size, distance) for distance in range(1, size)]


#: (number of ranks, step, seed) -> permutations.
Topology = Callable[[int, int, int], list[Permutation]]

TOPOLOGIES: dict[str, Topology] = {
    "ring": ring,
    "exponential": exponential,
    "torus": torus,
    "random": random,
    "complete": complete,
}


def topology(name: str) -> Topology:
    """Look up a topology by name.

    Raises:
        OptionError: The name is unknown.
    """
    if name not in TOPOLOGIES:
        raise OptionError.unknown("topology", name, TOPOLOGIES)
    return TOPOLOGIES[name]


def targets(permutations: list[Permutation], rank: int) -> list[int]:
    """Return the ranks that ``rank`` sends to, in ascending order."""
    return sorted({int(p[rank]) for p in permutations} - {rank})


def sources(permutations: list[Permutation], rank: int) -> list[int]:
    """Return the ranks that ``rank`` receives from, in ascending order."""
    return sorted({int(np.flatnonzero(p == rank)[0]) for p in permutations} - {rank})


def neighbours(permutations: list[Permutation], rank: int) -> list[int]:
    """Return the targets and sources of ``rank``, in ascending order."""
    return sorted({*targets(permutations, rank), *sources(permutations, rank)})


def _shift(size: int, distance: int) -> Permutation:
    return (np.arange(size) + distance) % size
