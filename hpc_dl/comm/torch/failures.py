"""Terminate all ranks when one fails, since ``torch.distributed`` has no ``MPI_Abort``."""

import os
import signal
import sys
import threading
import time
from collections.abc import Hashable, Sequence
from contextlib import suppress

import numpy as np

from hpc_dl.cluster.launcher_env import SAVE_SIGNAL, rank_label
from hpc_dl.comm import abort
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.protocol import ANY
from hpc_dl.comm.tcp.peer_connections import PeerConnections
from hpc_dl.comm.torch.tree import Bytes, parents_of
from hpc_dl.stopping import shutdown

#: Seconds that the launcher has to terminate the other ranks before they exit by themselves.
LAUNCHER_GRACE = 5.0
#: Seconds that a rank spends on notifying its neighbors, which may hang.
_SEND_SECONDS = 5.0
#: Seconds after which a notice is also routed around a neighbor that does not accept a connection.
_ANSWER_SECONDS = 1.0
#: Maximum number of ranks that one rank contacts, since all ranks often fail at once.
_MAX_CONTACTS = 32
_MAILBOX = "|failures"


class FailureNotices:
    """Exits this rank when another one fails, and notifies the others when this one does.

    The notice is flooded along the job's spanning tree, and is routed around ranks that have
    exited or accept no connection. This needs no connection to the store, and no traffic while the
    job is healthy. A rank that hangs after it was connected delays the notice to the ranks behind
    it, which the launcher then has to terminate.

    Args:
        connections: The connections to the other ranks.
        nodes: Identifies the node of each rank.
    """

    def __init__(self, connections: PeerConnections, rank: int, nodes: Sequence[Hashable]):
        self._connections = connections
        self._rank = rank
        self._nodes = nodes
        self._mailbox = connections.mailbox(_MAILBOX)
        self._process = os.getpid()
        self._closed = False
        self._sent = threading.Event()
        self._thread = threading.Thread(target=self._wait, name="hpc_dl.failures", daemon=True)
        self._thread.start()
        abort.before_end.append(self._announce)

    def _wait(self) -> None:
        buffer = np.empty(64, np.uint8)
        try:
            status = self._mailbox.receive(buffer, ANY, ANY).wait()
        except PeerFailedError:  # closed
            return
        notice = buffer[: status.nbytes]
        self._flood(notice, status.source)
        self._sent.set()
        if status.source != self._rank:
            time.sleep(LAUNCHER_GRACE)
            # A handler may be saving, unless it is a Checkpointer's, which needs all ranks.
            handler = signal.getsignal(signal.SIGTERM)
            if callable(handler) and handler != signal.getsignal(SAVE_SIGNAL):
                time.sleep(shutdown.timeout(os.environ))
            if shutdown.has_failed():  # Its shutdown has a time limit of its own.
                return
            failed = notice.tobytes().decode()
            sys.stderr.write(f"hpc_dl: {rank_label()} is exiting because {failed} has failed\n")
            abort.end_job(1)

    def _announce(self) -> None:
        """Have the listener thread notify the others, unless it has forwarded a notice already."""
        if os.getpid() == self._process:  # not in a forked child
            self._mailbox.put(self._rank, 0, rank_label().encode())
            self._sent.wait(_SEND_SECONDS)

    def _flood(self, notice: Bytes, source: int) -> None:
        """Send a notice to all tree neighbors except ``source``."""
        parents = np.array(parents_of(self._nodes))
        seen = {-1, self._rank, source}
        contacts: list[tuple[int, threading.Thread, float]] = []

        def notify(rank: int) -> None:
            with suppress(OSError):  # out of file descriptors
                if self._connections.has_ended(rank):
                    notify_neighbors(rank)
                else:
                    self._connections.send(rank, _MAILBOX, self._rank, 0, notice)

        def notify_neighbors(rank: int) -> None:
            for other in (int(parents[rank]), *np.flatnonzero(parents == rank).tolist()):
                if other not in seen and len(seen) < _MAX_CONTACTS:
                    seen.add(other)
                    # One thread each, so that a hung rank does not delay the others.
                    thread = threading.Thread(target=notify, args=(other,), daemon=True)
                    try:
                        thread.start()
                    except RuntimeError:  # Python 3.12 starts no threads at exit.
                        notify(other)
                    else:
                        contacts.append((other, thread, time.monotonic()))

        deadline = time.monotonic() + _SEND_SECONDS
        notify_neighbors(self._rank)
        for rank, thread, began in contacts:  # The list grows meanwhile.
            thread.join(max(0.0, min(began + _ANSWER_SECONDS, deadline) - time.monotonic()))
            if thread.is_alive():  # The rank holds the GIL, is suspended, or its node is down.
                notify_neighbors(rank)
        for _, thread, _ in contacts:
            thread.join(max(0.0, deadline - time.monotonic()))

    def close(self) -> None:
        """Stop the listener thread. If a notice has already arrived, this rank exits instead."""
        if not self._closed:
            self._closed = True
            abort.before_end.remove(self._announce)
            self._mailbox.abort("closed")
            self._thread.join()
