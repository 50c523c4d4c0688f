"""The ranks over which a loader shards."""

from collections.abc import Mapping
from typing import Any

from hpc_dl import world
from hpc_dl.errors import OptionError
from hpc_dl.training.omissions import warn_of_omission


def with_ranks(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a loader's options with ``rank`` and ``size``, which default to those of the job."""
    if ("rank" in options) != ("size" in options):
        raise OptionError("pass both rank= and size= to the DataLoader, or neither")
    if "rank" in options:
        return dict(options)
    return {**options, "rank": world.rank(), "size": world.size()}


def is_shared(size: int) -> bool:
    """Return whether all ranks of the job are known to have a loader with ``size`` shards."""
    return size > 1 and world.is_initialized() and world.size() == size


def gather[T](own: T, size: int) -> list[T]:
    """Return the values of all ranks if the loader `is_shared`, and otherwise only this one."""
    return world.allgather_object(own, name="hvd.DataLoader") if is_shared(size) else [own]


def job_rank() -> int:
    """Return the rank in the job, whatever ``rank=`` a loader has."""
    return world.rank() if world.is_initialized() else 0


def warn(message: str, kind: str = "position") -> None:
    """Log a warning about the script's use of a loader, once and on rank 0.

    A warning of the default kind makes ``hpc-dl rehearse`` report an inexact resume.
    """
    warn_of_omission(kind, message, job_rank())
