"""Apply the membership changes of an elastic job between two training steps."""

import logging
import os
import time
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from hpc_dl.cluster.launcher_env import DEFAULT_ELASTIC_TIMEOUT, ELASTIC, ELASTIC_TIMEOUT
from hpc_dl.comm import Communicator
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.core.text import plural
from hpc_dl.errors import TooFewRanksError
from hpc_dl.world.group import as_elastic

log = logging.getLogger("hpc_dl")
#: Seconds between checks for new ranks.
_POLL_INTERVAL = 0.25


class MinimumWorldSize(NamedTuple):
    """The minimum world size of an elastic job, and how long it may stay below that."""

    least: int
    timeout: float
    """Seconds to wait with fewer than ``least`` ranks."""

    @classmethod
    def of_job(cls) -> "MinimumWorldSize":
        """Return the limits set by the launcher."""
        least = os.environ.get(ELASTIC, "1").partition(":")[0]
        return cls(int(least), float(os.environ.get(ELASTIC_TIMEOUT, DEFAULT_ELASTIC_TIMEOUT)))


def name_run_folder(comm: Communicator, folder: str | os.PathLike[str]) -> None:
    """Send an elastic job's launcher the directory in which to record changes of size."""
    if (elastic := as_elastic(comm)) is not None:
        elastic.name_run_folder(os.path.abspath(folder))


def enter_job(comm: ElasticCommunicator) -> None:
    """Wait on a new rank until the running job admits it in ``update_members``.

    The rank must receive the training state afterward.
    """
    comm.wait_for_admission()
    update_members(comm)  # The others are in this call, too, and may wait for more ranks.


def update_members(
    comm: ElasticCommunicator, stop: Callable[[], bool] = lambda: False, since: float | None = None
) -> bool:
    """Admit waiting ranks, retire leaving ones, and wait while there are too few.

    Collective: every rank must call it between two steps. New ranks must receive the training state
    afterward.

    Args:
        stop: Ends the wait for more ranks if it returns True on any rank.
        since: The ``time.monotonic`` start of that wait, if a loss has interrupted it.

    Returns:
        Whether any rank was admitted.

    Raises:
        SystemExit: With code 0, on a retiring rank.
        TooFewRanksError: On all ranks, if too few arrived before the timeout.
    """
    limits, before = MinimumWorldSize.of_job(), comm.admission
    start = time.monotonic() if since is None else since
    warned = False
    # Every decision here must be identical on all ranks, but `size` changes earlier on some.
    while comm.is_change_due or has_too_few(comm, limits):
        if comm.is_change_due:
            comm.change_members()
            if comm.rank_is_retired:
                raise SystemExit(0)
            continue
        if not warned and comm.rank == 0:
            log.warning(
                "the job has %s left and needs %d: waiting for more, up to %.0f s",
                *(plural(len(comm.voters), "rank"), limits.least, limits.timeout),
            )
        warned = True
        time.sleep(_POLL_INTERVAL)
        if not comm.retries_collectives:  # Otherwise each call is followed by a vote anyway.
            comm.vote(True)
        elapsed = time.monotonic() - start
        table = comm.allgather_into_array(np.array([elapsed > limits.timeout, stop()], np.int64))
        if table[:, 1].any():
            break
        if table[0, 0]:
            raise TooFewRanksError(
                f"the job has {plural(len(comm.voters), 'rank')} left and needs {limits.least}; no "
                f"new rank arrived within {limits.timeout:.0f} s"
            )
    return comm.admission != before


def leaving_members(comm: ElasticCommunicator) -> set[int]:
    """Return the members that know they are retiring. Collective: every rank must call it."""
    leaves = comm.run(lambda: comm.member.number in comm.view().retiring)
    flags = comm.allgather_into_array(np.array([leaves], np.int64))[:, 0]
    leaving = {n for n, flag in zip(comm.agreed_members, flags, strict=True) if flag}
    # If all ranks that were to stay have been lost, the retiring ones stay instead.
    return leaving if len(leaving) < len(flags) else set()


def has_too_few(comm: ElasticCommunicator, limits: MinimumWorldSize | None = None) -> bool:
    """Return whether the job is below its minimum size. Identical on all ranks."""
    return len(comm.agreed_members) < (limits or MinimumWorldSize.of_job()).least
