"""The mean and the median, without the module ``statistics``.

Projects often have a ``statistics.py`` of their own, which hides the standard library's.
"""

import math
from collections.abc import Iterable


def mean(values: Iterable[float]) -> float:
    """Return the arithmetic mean of at least one value.

    >>> mean([1, 2])
    1.5
    """
    listed = list(values)
    return math.fsum(listed) / len(listed)


def median(values: Iterable[float]) -> float:
    """Return the middle one of at least one value, or the mean of the two in the middle.

    >>> median([5, 1, 2]), median([1, 2, 4, 9])
    (2, 3.0)
    """
    ordered = sorted(values)
    middle = len(ordered) // 2
    return ordered[middle] if len(ordered) % 2 else (ordered[middle - 1] + ordered[middle]) / 2
