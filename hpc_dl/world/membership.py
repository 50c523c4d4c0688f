"""Follow the changes of a job whose number of ranks may change, between two training steps."""

import logging
import os
import time
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from hpc_dl.comm import Communicator
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.core.launcher_env import DEFAULT_ELASTIC_TIMEOUT, ELASTIC, ELASTIC_TIMEOUT
from hpc_dl.errors import TooFewRanksError
from hpc_dl.world.group import as_elastic

log = logging.getLogger("hpc_dl")
#: Seconds between two looks for ranks that have come.
_POLL_INTERVAL = 0.25


class Limits(NamedTuple):
    """How few ranks an elastic job may have, and for how long fewer."""

    least: int
    timeout: float
    """Seconds for which it waits with fewer than ``least``."""

    @classmethod
    def of_job(cls) -> "Limits":
        """Return what the launcher has set."""
        least = os.environ.get(ELASTIC, "1").partition(":")[0]
        return cls(int(least), float(os.environ.get(ELASTIC_TIMEOUT, DEFAULT_ELASTIC_TIMEOUT)))


def name_run_folder(comm: Communicator, folder: str | os.PathLike[str]) -> None:
    """Tell the launcher of an elastic job where to record how many ranks there are."""
    if (elastic := as_elastic(comm)) is not None:
        elastic.name_run_folder(os.path.abspath(folder))


def enter_job(comm: ElasticCommunicator) -> None:
    """Join the running job, for a rank that was started later; then it needs the state.

    It returns when the others have called ``update_members``.
    """
    comm.wait_for_admission()
    update_members(comm)  # The others are in this call, too, and may wait for more ranks.


def update_members(
    comm: ElasticCommunicator, stop: Callable[[], bool] = lambda: False, since: float | None = None
) -> bool:
    """Take in the ranks that wait, let those leave that are to, and wait while there are too few.

    All ranks call this between two steps. Ranks that join need the state of the training then.

    Args:
        stop: ends the wait for more ranks if it returns True on any rank.
        since: when that wait began, if a loss has interrupted it; by ``time.monotonic``.

    Returns:
        whether any have joined.

    Raises:
        SystemExit: with code 0, on a rank that is to leave.
        TooFewRanksError: on all ranks: not enough have come in time.
    """
    limits, before = Limits.of_job(), comm.admission
    start = time.monotonic() if since is None else since
    warned = False
    # All that is decided here is the same on all ranks; the size may change on some first.
    while comm.is_change_due or has_too_few(comm, limits):
        if comm.is_change_due:
            comm.change_members()
            if comm.rank_is_retired:
                raise SystemExit(0)
            continue
        if not warned and comm.rank == 0:
            log.warning(
                "%d rank(s) are left, and the job needs %d: waiting for more, up to %.0f s",
                *(len(comm.voters), limits.least, limits.timeout),
            )
        warned = True
        time.sleep(_POLL_INTERVAL)
        if not comm.repeats:  # Else there is a vote after each call.
            comm.vote(True)
        elapsed = time.monotonic() - start
        table = comm.allgather_into_array(np.array([elapsed > limits.timeout, stop()], np.int64))
        if table[:, 1].any():
            break
        if table[0, 0]:
            raise TooFewRanksError(
                f"{len(comm.voters)} rank(s) are left, the job needs {limits.least}, and none has "
                f"come for {limits.timeout:.0f} s"
            )
    return comm.admission != before


def leaving_members(comm: ElasticCommunicator) -> set[int]:
    """Return the ranks that know that they are to leave; all of them call this."""
    leaves = comm.run(lambda: comm.member.number in comm.view().retiring)
    flags = comm.allgather_into_array(np.array([leaves], np.int64))[:, 0]
    leaving = {n for n, flag in zip(comm.agreed_members, flags, strict=True) if flag}
    # If those that were to stay are lost meanwhile, the others do.
    return leaving if len(leaving) < len(flags) else set()


def has_too_few(comm: ElasticCommunicator, limits: Limits | None = None) -> bool:
    """Tell whether a job has fewer ranks than it needs; the same on all of them."""
    return len(comm.agreed_members) < (limits or Limits.of_job()).least


class Sender:
    """The rank that broadcasts, also where a call is made again without lost ranks.

    The others have new numbers then, and the call still means the rank that it named at first.
    """

    def __init__(self, comm: Communicator, root: int):
        self._comm, self._root = comm, root
        self._members: tuple[int, ...] = ()
        self.is_lost = False
        """Whether the first rank that is left broadcasts in its place."""

    def find(self) -> int:
        """Return its present number, the same on all ranks that have agreed on the call."""
        comm = as_elastic(self._comm)
        if comm is None or comm.is_new or not comm.repeats:
            return self._root
        self._members = self._members or comm.agreed_members
        if self._root >= len(self._members):
            return self._root  # which is an error
        member = self._members[self._root]
        if member in comm.members:
            return comm.members.index(member)
        if comm.rank == 0 and not self.is_lost:
            log.warning("rank %d is lost, which was to broadcast: another one does it", self._root)
        self.is_lost = True
        return 0
