"""Find ranks that are bound to the same cores, or that start more threads than they have cores."""

import os
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

from hpc_dl.core import resources
from hpc_dl.core.text import ranges

#: The variables that set the size of PyTorch's and NumPy's thread pools.
THREAD_VARIABLES = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")


class CoreBinding(NamedTuple):
    """A rank's CPU binding and number of compute threads."""

    mask: int
    """The affinity mask, with one bit for each logical CPU."""
    allowed: int
    """The mask of all CPUs that the rank could be bound to."""
    cores: int
    """The number of cores in the mask, capped by the CPU quota."""
    threads: int
    variable: str
    """The variable that sets ``threads``, or an empty string for the default of one per core."""


def inspect_binding(environ: Mapping[str, str] = os.environ) -> CoreBinding:
    """Return this rank's binding. Call it before a framework's OpenMP runtime can change it."""
    cores = resources.cores()
    # OpenMP accepts a list, with one number for each level of nesting.
    given = {name: environ.get(name, "").partition(",")[0].strip() for name in THREAD_VARIABLES}
    counts = [(int(text), name) for name, text in given.items() if text.isdecimal()]
    threads, variable = max(counts, default=(cores, ""))
    with ThreadPoolExecutor(1) as pool:  # Affinity is per thread, so this one's stays as it is.
        allowed = pool.submit(_widest_mask).result()
    return CoreBinding(_mask(), allowed, cores, threads, variable)


def _mask() -> int:
    return sum(1 << cpu for cpu in os.sched_getaffinity(0))


def _widest_mask() -> int:
    """Unbind the calling thread, and return its mask, which the kernel limits to the cpuset."""
    with suppress(OSError):
        os.sched_setaffinity(0, {*range(os.cpu_count() or 1), *os.sched_getaffinity(0)})
    return _mask()


def check_binding(ranks: Sequence[CoreBinding]) -> tuple[str, bool]:
    """Return a message if a node's ranks are crowded onto some cores, and whether it is severe.

    Ranks may share a mask that has a core for each of them, as unbound ranks do. It is severe if
    there are two ranks or more per core while other cores are idle.
    """
    groups = _overlapping(ranks)
    used = sum(groups)  # The masks are disjoint.
    for mask, members in groups.items():
        allowed = ranks[members[0]].allowed
        count, threads = mask.bit_count(), sum(ranks[member].threads for member in members)
        # With enough cores in the cpuset, the binding is at fault rather than the thread count.
        fits = sum(rank.threads for rank in ranks) <= allowed.bit_count()
        if len(members) > 1 and allowed & ~mask and count < (threads if fits else len(members)):
            cpus = [cpu for cpu in range(mask.bit_length()) if mask >> cpu & 1]
            message = (
                f"local ranks {','.join(ranges(members))} are bound to the same cores "
                f"({','.join(ranges(cpus))}, of {allowed.bit_count()} available); "
                "give each rank its own with --cpus-per-task and srun's --cpu-bind=cores, or "
                "unbind them with --cpu-bind=none or mpirun's --bind-to none, in --set launch_args"
            )
            return message, 2 * count <= len(members) and bool(allowed & ~used)
    return "", False


def check_threads(ranks: Sequence[CoreBinding]) -> str:
    """Return a message if a node's ranks start more compute threads than they have cores."""
    for mask, members in _overlapping(ranks).items():
        group = [ranks[member] for member in members]
        threads = sum(rank.threads for rank in group)
        cores = min(mask.bit_count(), sum(rank.cores for rank in group))
        most = max(group, key=lambda rank: rank.threads)
        if threads > cores and most.threads > 1:
            cause = f"{most.variable}={most.threads}" if most.variable else "one thread per core"
            who = "ranks start" if len(group) > 1 else "rank starts"
            return (
                f"too many threads: {len(group)} {who} {threads} on {cores} "
                f"{'cores' if cores > 1 else 'core'} ({cause}); set "
                f"{most.variable or THREAD_VARIABLES[0]}={max(1, cores // len(group))}, or request "
                "more --cpus-per-task"
            )
    return ""


def _overlapping(ranks: Sequence[CoreBinding]) -> dict[int, list[int]]:
    """Group the local ranks whose masks overlap, by the union of their masks."""
    groups: dict[int, list[int]] = {}
    for number, rank in enumerate(ranks):
        mask = rank.mask
        members = [number]
        for other in [other for other in groups if other & rank.mask]:
            mask |= other
            members += groups.pop(other)
        groups[mask] = sorted(members)
    return groups
