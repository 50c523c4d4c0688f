"""Find where the states and the batches of two starts differ, and by how much."""

import math
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from hpc_dl.checkpoint.format.tree import GENERATORS, OF_RANK
from hpc_dl.checkpoint.rehearsal.records import Step

#: Libraries draw from the global RNGs for their own purposes, so these only hint at a cause.
GLOBAL_GENERATORS = f"{OF_RANK}/{GENERATORS}/"
#: Rounding is at most these fractions of the values, and of their change in one step. The first
#: alone would excuse any lost state at a low learning rate. It is far above float32's precision,
#: because Adam amplifies a gradient that is only rounding, as that of a bias before batch norm is.
_OF_VALUES = 1e-4
_OF_UPDATE = 1e-2

#: The steps of each rank.
Steps = Sequence[Sequence[Step]]


class Difference(NamedTuple):
    """The values that differ after one step of one rank."""

    position: int
    rank: int
    paths: list[str]


def changed(a: Step, b: Step) -> list[str]:
    """Return the paths whose values differ."""
    old, new = ({path: x.text for path, x in step.state.items()} for step in (a, b))
    new |= {before: new.pop(after) for before, after in _renamed(a, b).items()}
    return [path for path in old | new if old.get(path) != new.get(path)]


def _renamed(a: Step, b: Step) -> dict[str, str]:
    """Match variables by position: Keras names one by where it is built, as in a restore."""
    gone = [path for path, x in a.state.items() if x.is_tensor and path not in b.state]
    added = [path for path, x in b.state.items() if x.is_tensor and path not in a.state]
    return dict(zip(gone, added, strict=True)) if len(gone) == len(added) else {}


def state_differences(a: Steps, b: Steps, ignored: Collection[str] = ()) -> list[Difference]:
    """Return the differences between the states of two starts, the earliest first."""
    found = []
    for rank, both in enumerate(zip(a, b, strict=True)):
        for position, (x, y) in enumerate(zip(*both, strict=False)):
            paths = [p for p in changed(x, y) if not p.startswith(GLOBAL_GENERATORS)]
            paths = [p for p in paths if p not in ignored]
            if paths:
                found.append(Difference(position, rank, paths))
    return sorted(found)


def data_difference(a: Steps, b: Steps, until: int) -> Difference | None:
    """Return the first step whose batches differ, up to the position ``until``."""
    found = []
    for rank, both in enumerate(zip(a, b, strict=True)):
        for position, x, y in zip(range(until + 1), *both, strict=False):
            # Before its first step, a resumed script may look at a batch, or skip ahead.
            compared = slice(None) if position else slice(-1, None)
            old = x.data.batches[compared]
            new = y.data.batches[compared]
            if old and new and old != new:
                found.append(Difference(position, rank, []))
    return min(found, default=None)


def _distances(a: Step, b: Step, paths: Iterable[str]) -> dict[str, float]:
    """Estimate the Euclidean distance for each path that has floating-point numbers in both."""
    renamed = _renamed(a, b)
    found = {}
    for path in paths:
        old = a.state.get(path)
        new = b.state.get(renamed.get(path, path))
        if old and new and old.sketch and new.sketch:
            found[path] = math.dist(old.sketch, new.sketch)
    return found


def distance(a: Steps, b: Steps, positions: slice) -> float:
    """Return the sum of the distances between all tensors, over some steps of all ranks."""
    total = 0.0
    for first, second in zip(a, b, strict=True):
        for x, y in zip(first[positions], second[positions], strict=False):
            tensors = [path for path, value in x.state.items() if value.is_tensor]
            total += sum(_distances(x, y, tensors).values())
    return total


def relative_size(a: Step, b: Step, paths: list[str]) -> float:
    """Return the norm of the difference at some paths, divided by the norm of their values."""
    distances = _distances(a, b, paths)
    gap = math.hypot(*distances.values())
    norm = math.hypot(*(a.state[path].norm for path in distances))
    return gap / (norm or gap) if gap else 0.0


def is_learning_rate(path: str) -> bool:
    """Return whether a path is that of a learning rate."""
    return path.endswith(("/lr", "learning_rate"))


def is_rounding(previous: Step, expected: Step, actual: Step, paths: list[str]) -> bool:
    """Return whether a first difference is as small as that from another order of summation."""
    distances = _distances(expected, actual, paths)
    # Counters do not round, and neither does a schedule, however slowly it changes.
    if len(distances) < len(paths) or any(map(is_learning_rate, paths)):
        return False
    gap = math.hypot(*distances.values())
    update = math.hypot(*_distances(expected, previous, paths).values())
    return 0 < gap <= _OF_UPDATE * update and relative_size(expected, actual, paths) <= _OF_VALUES
