"""Build queries and helpers that scripts import, as in ``horovod.common.util``."""

from collections.abc import Sequence

from hpc_dl.world import ccl_built, ddl_built, gloo_built, gpu_available, mpi_built, nccl_built

__all__ = [
    "ccl_built",
    "ddl_built",
    "gloo_built",
    "gpu_available",
    "mpi_built",
    "nccl_built",
    "split_list",
]


def split_list[T](items: Sequence[T], count: int, /) -> list[Sequence[T]]:
    """Split a list into ``count`` consecutive parts, of which the first may be one item longer.

    Optimizers that are derived from Horovod's source use this to group their parameters.
    """
    length, longer_parts = divmod(len(items), count)
    parts = []
    start = 0
    for number in range(count):
        end = start + length + (1 if number < longer_parts else 0)
        parts.append(items[start:end])
        start = end
    return parts
