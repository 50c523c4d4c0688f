"""End a job in which one library's ``join()`` waits for the collectives of the other.

A script may call Horovod beside hpc_dl, but each ``join()`` serves only its own library. Some ranks
then wait in hpc_dl and the others in Horovod, so somewhere along the ring of ranks, one of the
first kind precedes one of the second. The first sends a notice, and the second ends the job. A
timeout would not do, because a rank may rightly wait in ``join()`` for hours.
"""

import threading
from enum import IntEnum
from types import FrameType

import numpy as np

from hpc_dl.comm.horovod.base import ONE_JOIN, OverHorovod, process_sets
from hpc_dl.comm.mpi.library import MPI
from hpc_dl.health.instrumentation import frame_chain, other_frames

#: The number of consecutive checks, a second apart, for which each of the two ranks must wait.
_CHECKS = 4


class _Notice(IntEnum):
    """The MPI tags with which a rank says where in hpc_dl it waits."""

    IN_JOIN = 1
    IN_COLLECTIVE = 2


class MixedJoinCheck:
    """The check that the stall watchdog of the world communicator makes on each of its rounds."""

    def __init__(self, comm: OverHorovod, ring: MPI.Comm):
        """Send the notices on ``ring``, which has the ranks of ``comm`` and no other messages."""
        self._watchdog = comm.watchdog
        self._hvd = comm.hvd
        self._ring = ring
        self._previous = (comm.rank - 1) % comm.size
        self._next = (comm.rank + 1) % comm.size
        self._empty = np.empty(0, np.uint8)
        self._sending = MPI.REQUEST_NULL
        self._horovod_call: FrameType | None = None
        self._notices = 0
        """The number of notices that have found this rank in that call."""

    def __call__(self, waited: float) -> str:
        """Return the report of a deadlock, or an empty string.

        Args:
            waited: The seconds that this rank has spent in its current collective of hpc_dl.
        """
        if MPI.Is_finalized():
            return ""
        call = self._watchdog.agreeing_on
        is_stuck = call is not None and waited >= _CHECKS and _main_thread_waits_here()
        if is_stuck and self._sending.Test():
            tag = _Notice.IN_JOIN if call.what == "join" else _Notice.IN_COLLECTIVE
            self._sending = self._ring.Isend(self._empty, self._next, tag)

        notice = self._receive()
        if notice is None and self._horovod_call is None:
            return ""
        horovod_call = _direct_call_of_horovod() if call is None else None
        if horovod_call is not self._horovod_call:
            self._horovod_call = horovod_call
            self._notices = 0
        if notice is None or horovod_call is None:
            return ""
        self._notices += 1
        return self._report(notice, horovod_call) if self._notices >= _CHECKS else ""

    def _receive(self) -> _Notice | None:
        notice = None
        status = MPI.Status()
        while self._ring.Iprobe(self._previous, status=status):
            notice = _Notice(status.tag)
            self._ring.Recv(self._empty, self._previous, notice)
        return notice

    def _report(self, notice: _Notice, horovod_call: FrameType) -> str:
        function = horovod_call.f_code.co_name
        # A collective on one of the script's own process sets may not need the joined rank.
        registered = self._hvd.mpi_ops._basics._get_process_set_ids_and_ranks()
        needs_all_ranks = len(registered) == 1 + len(process_sets)
        if function != "join" and not (notice is _Notice.IN_JOIN and needs_all_ranks):
            return ""
        ours = "join()" if notice is _Notice.IN_JOIN else "collective"
        return (
            f"rank {self._previous} waits in hpc_dl's {ours}, and rank {self._watchdog.rank} in "
            f"Horovod's {function}(). {ONE_JOIN}"
        )


def _main_frames() -> list[tuple[str, FrameType]]:
    """Return the frames of the main thread with the names of their modules, outermost first."""
    main = other_frames().get(threading.main_thread().ident or 0)
    return [(frame.f_globals.get("__name__", ""), frame) for frame in reversed(frame_chain(main))]


def _main_thread_waits_here() -> bool:
    """Return False if the collective is asynchronous, and the script goes on meanwhile."""
    packages = ("hpc_dl.comm.", "hpc_dl.tensorflow.")
    return any(module.startswith(packages) for module, _ in _main_frames())


def _direct_call_of_horovod() -> FrameType | None:
    """Return the frame of the collective of Horovod that the main thread is in, if there is one."""
    for module, frame in _main_frames():
        if module.startswith("hpc_dl.comm."):
            return None
        if module in ("horovod.torch.mpi_ops", "horovod.tensorflow.mpi_ops"):
            return frame
    return None
