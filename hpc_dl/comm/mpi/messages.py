"""Messages over MPI."""

import threading
import time
from collections.abc import Callable

import numpy as np
from mpi4py import MPI

from hpc_dl.comm.mailbox import message_too_long
from hpc_dl.comm.mpi.large_count import as_bytes
from hpc_dl.comm.protocol import ANY, Array, Status
from hpc_dl.errors import OptionError

#: Seconds for which a thread beside the training polls without a pause, and its longest pause.
_SPIN_SECONDS, _LONGEST_SLEEP = 5e-5, 2.5e-4


class MpiMessage:
    """A message under way; it keeps its memory alive."""

    def __init__(self, request: MPI.Request, flat: Array):
        self._request, self._flat = request, flat
        self._status: Status | None = None
        self._error: OptionError | None = None

    def done(self) -> bool:
        return self._complete(self._request.Test)

    def wait(self) -> Status:
        self._complete(self._request.Wait)
        if self._error is not None:
            raise self._error
        assert self._status is not None
        return self._status

    def _complete(self, test: Callable[[MPI.Status], bool]) -> bool:
        if self._status is None and self._error is None:
            status = MPI.Status()
            try:
                if test(status):
                    self._status = read_status(status)
            except MPI.Exception as error:
                if error.Get_error_class() != MPI.ERR_TRUNCATE:
                    raise
                source, tag = status.Get_source(), status.Get_tag()
                self._error = message_too_long(self._flat.nbytes, source, tag)
        return self._status is not None or self._error is not None


def receive(comm: MPI.Comm, flat: Array, source: int, tag: int) -> Status:
    """Wait for a message, check its size, and write it to the front of ``flat``.

    Open MPI 5.0 writes a message that is too long beyond the end of the memory before it reports
    the error (from about 4 KB on, where it copies from process to process in one go), so this
    probes first.
    """
    found = MPI.Status()
    message = comm.Mprobe(*wildcards(source, tag), found)
    status = read_status(found)
    too_long = status.nbytes > flat.nbytes
    buffer = np.empty(status.nbytes, np.uint8) if too_long else flat
    with as_bytes(buffer.view(np.uint8)[: status.nbytes]) as described:
        message.Recv(described)
    if too_long:
        raise message_too_long(flat.nbytes, status.source, status.tag)
    return status


def wait_beside_training(request: MPI.Request) -> None:
    """Wait for a request. MPI spins: on another thread it would take the core from the training."""
    if threading.current_thread() is threading.main_thread():
        request.Wait()
        return
    began = time.perf_counter()
    while not request.Test():
        if (waited := time.perf_counter() - began) > _SPIN_SECONDS:
            time.sleep(min(waited / 8, _LONGEST_SLEEP))


def wildcards(source: int, tag: int) -> tuple[int, int]:
    """Translate ANY to MPI's constants."""
    return (
        MPI.ANY_SOURCE if source == ANY else source,
        MPI.ANY_TAG if tag == ANY else tag,
    )


def read_status(status: MPI.Status) -> Status:
    """Return the source, the tag and the bytes of a message."""
    return Status(status.Get_source(), status.Get_tag(), status.Get_elements(MPI.BYTE))


# --- ranks that leave -----------------------------------------------------------------

#: The tag of these messages; all-to-all and all-reduce between nodes use 0 and 1.
_LEAVE_TAG = 2
#: Seconds to wait for the previous rank to leave, too, and between probes.
_LEAVE_TIMEOUT, _POLL_SECONDS = 1.0, 0.001


class MpiRingNeighbours:
    """The ranks before and after this one; see ``hpc_dl.comm.stall.RingNeighbours``."""

    def __init__(self, comm: MPI.Comm):
        """Take a communicator on which no other message has this tag."""
        self._comm = comm
        self._previous = (comm.rank - 1) % comm.size
        self._sent = np.empty(1, np.int64)
        self._entered: int | None = None
        """How many collectives the previous rank had entered when it left."""

    def announce_leave(self, entered: int) -> None:
        if MPI.Is_finalized():  # by the script: no rank waits any more
            return
        self._sent[0] = entered
        next_rank = (self._comm.rank + 1) % self._comm.size
        self._sending = self._comm.Isend(self._sent, next_rank, _LEAVE_TAG)

    def has_left(self, entered: int) -> int | None:
        """Return the previous rank if it has left before it had entered so many collectives.

        For the thread of the watchdog, while another one waits in MPI.
        """
        self._receive()
        left = self._entered is not None and self._entered < entered
        return self._previous if left else None

    def free(self) -> None:
        """Free the communicator, unless a message may still come: it must not outlive that.

        Call this when this rank has left.
        """
        deadline = time.monotonic() + _LEAVE_TIMEOUT
        while not self._receive():
            if time.monotonic() > deadline:
                return
            time.sleep(_POLL_SECONDS)
        self._sending.Wait()
        self._comm.Free()

    def _receive(self) -> bool:
        if self._entered is None and self._comm.Iprobe(self._previous, _LEAVE_TAG):
            received = np.empty(1, np.int64)
            self._comm.Recv(received, self._previous, _LEAVE_TAG)
            self._entered = int(received[0])
        return self._entered is not None
