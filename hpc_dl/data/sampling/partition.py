"""Multiway number partitioning: deal samples to ranks so that their total costs are nearly equal.

Every rank computes the same answer by itself, so only stable sorts and elementwise arithmetic are
used, whose results do not depend on the processor. The time is O(n log n) for n samples.
"""

import heapq

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data.images import Indices

Floats = NDArray[np.float64]

#: From this number of ranks on, array operations deal faster than a heap.
MANY_RANKS = 128
#: The rounds of swaps, and how many of its smallest samples a rank offers in them.
SWAPS = 2
OFFERED = 8


def deal(costs: Floats, size: int, equal_counts: bool = False) -> Indices:
    """Return the rank of each sample. Every rank gets one if there are enough.

    Args:
        equal_counts: Give each rank as many samples as dealing in turn would.

    >>> deal(np.array([1.0, 2.0, 6.0, 3.0]), 2)
    array([1, 1, 0, 1])
    """
    order = np.argsort(-costs, kind="stable")
    falling = costs[order]
    if equal_counts:
        ranks = _in_rounds(falling, size)
    else:
        ranks, loads = _largest_first(falling, size)
        if 1 < size < len(costs):
            _swap(falling, ranks, loads)
    found = np.empty_like(ranks)
    found[order] = ranks
    return found


def load_bound(costs: Floats, size: int) -> float:
    """Return a total cost that no rank exceeds after `deal`. It takes half of the time."""
    return float(_largest_first(-np.sort(-costs), size)[1].max(initial=0))


def _in_rounds(falling: Floats, size: int) -> Indices:
    """Give every rank one sample per round: the largest one to the rank with the lowest total."""
    ranks, loads = np.empty(len(falling), np.int64), np.zeros(size)
    for first in range(0, len(falling), size):
        costs = falling[first : first + size]
        ranks[first : first + size] = lightest = np.argsort(loads[: len(costs)], kind="stable")
        loads[lightest] += costs
    return ranks


def _largest_first(falling: Floats, size: int) -> tuple[Indices, Floats]:
    """Give each sample to the rank with the lowest total so far; return the ranks and totals.

    Graham, "Bounds on multiprocessing timing anomalies", 1969.
    """
    # The largest samples are dealt in turn, and so are those that cost nothing.
    ranks, loads = np.arange(len(falling)) % size, falling[:size].copy()
    done, end = size, int(np.count_nonzero(falling))
    # A round serves as many of the lightest ranks as would be served before one's second turn.
    # Usually that is most of them. The limit on the rounds keeps the worst case from being
    # quadratic, and leaves it to the heap.
    for _ in range(4 * end // size + 16 if size >= MANY_RANKS else 0):
        if done >= end:
            break
        lightest = np.argsort(loads, kind="stable")[: end - done]
        before = loads[lightest]
        after = before + falling[done : done + len(lightest)]
        count = 1 + int(np.count_nonzero(before[1:] < np.minimum.accumulate(after)[:-1]))
        ranks[done : done + count], loads[lightest[:count]] = lightest[:count], after[:count]
        done += count
    if done < end:
        heap, chosen = sorted(zip(loads.tolist(), range(size), strict=True)), []
        for cost in falling[done:end].tolist():
            load, rank = heap[0]
            heapq.heapreplace(heap, (load + cost, rank))
            chosen.append(rank)
        ranks[done:end] = chosen
        loads[[rank for _, rank in heap]] = [load for load, _ in heap]
    return ranks, loads


def _swap(falling: Floats, ranks: Indices, loads: Floats) -> None:
    """Pair heavy ranks with light ones, and let each pair swap the two samples that even it best.

    `_largest_first` leaves the totals about one small sample apart. No swap raises the largest.
    """
    pairs, counts = np.arange(len(loads) // 2), np.bincount(ranks)
    last = np.cumsum(counts)[:, None] - 1
    for _ in range(SWAPS):
        offered = np.argsort(ranks, kind="stable")[last - np.arange(OFFERED) % counts[:, None]]
        by_load = np.argsort(loads, kind="stable")
        light, heavy = by_load[pairs], by_load[-1 - pairs]
        gap = loads[heavy] - loads[light]
        moved = falling[offered[heavy]][:, :, None] - falling[offered[light]][:, None, :]
        moved = moved.reshape(len(pairs), -1)
        best = np.abs(moved - gap[:, None] / 2).argmin(axis=1)
        moved = moved[pairs, best]
        helps = (moved > 0) & (moved < gap)
        light, heavy, best, moved = light[helps], heavy[helps], best[helps], moved[helps]
        ranks[offered[heavy, best // OFFERED]] = light
        ranks[offered[light, best % OFFERED]] = heavy
        loads[heavy] -= moved
        loads[light] += moved
