"""The ``threads`` communicator: ranks as threads of one process, for tests and examples.

All ranks share an address space, so they reduce each other's arrays directly.
"""

import threading
from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from hpc_dl.comm.kernels import reduce_in_place, share_bounds
from hpc_dl.comm.mailbox import Mailbox, MailboxCommunicator, PeerFailedError
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.stall import ArrivalCounters
from hpc_dl.errors import MismatchError

T = TypeVar("T")


def run_threads[T](size: int, function: Callable[["ThreadsCommunicator"], T]) -> list[T]:
    """Run ``function(communicator)`` on ``size`` threads and return the results in rank order.

    If a rank raises an exception, the other ranks are aborted and the exception is re-raised.
    """
    group = ThreadGroup(size)
    results: list[Any] = [None] * size
    errors: list[BaseException | None] = [None] * size

    def rank_main(rank: int) -> None:
        communicator = ThreadsCommunicator(group, rank)
        try:
            results[rank] = function(communicator)
        except BaseException as error:
            errors[rank] = error
            group.abort()
        finally:
            communicator.close()

    threads = [threading.Thread(target=rank_main, args=(rank,)) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    raised = [error for error in errors if error is not None]
    causes = [error for error in raised if not isinstance(error, PeerFailedError)]
    if raised:
        raise (causes or raised)[0]
    return results


class ThreadGroup:
    """The state that the ranks of one group share."""

    def __init__(self, size: int):
        self.size = size
        self.barrier = threading.Barrier(size)
        self.slots: list[Any] = [None] * size
        self.mailboxes = [Mailbox() for _ in range(size)]
        self.counters = [memoryview(bytearray(8)).cast("q") for _ in range(size)]
        self.children: list[ThreadGroup] = []
        self.missing_ranks = ""
        """The error message if ranks have exited while others are waiting for them."""

    def abort(self) -> None:
        """Wake every rank that waits in this group, or in one split from it."""
        self.barrier.abort()
        for mailbox in self.mailboxes:
            mailbox.abort("another rank of this group failed; no message will come")
        for child in self.children:
            child.abort()


class ThreadsCommunicator(MailboxCommunicator):
    """Communicator for ranks that are threads of one process; see ``run_threads``."""

    name = "threads"

    def __init__(self, group: ThreadGroup, rank: int):
        super().__init__(rank, group.size)
        self._group = group
        self.watchdog.arrivals = ArrivalCounters(group.counters, range(group.size), rank)
        self.watchdog.on_missing_ranks = self._abort

    def _abort(self, report: str) -> None:
        self._group.missing_ranks = report
        self._group.abort()

    def _wait_for_all(self) -> None:
        try:
            self._group.barrier.wait()
        except threading.BrokenBarrierError:
            if self._group.missing_ranks:
                raise MismatchError(self._group.missing_ranks) from None
            raise PeerFailedError(
                f"rank {self.rank}: another rank of this group failed; its error is the cause"
            ) from None

    def _share(self, value: T) -> list[T]:
        """Return every rank's value. Call ``_wait_for_all`` before any of them is reused."""
        self._group.slots[self.rank] = value
        self._wait_for_all()
        return list(self._group.slots)

    def _allreduce(self, flat: Array, op: Op, scale: float) -> None:
        buffers = self._share(flat)
        lo, hi = share_bounds(len(flat), self.rank, self.size)
        reduce_in_place(buffers, lo, hi, op, scale)
        self._wait_for_all()

    def _allgather(self, x: Array) -> list[Array]:
        arrays = [array.copy() for array in self._share(x)]
        self._wait_for_all()
        return arrays

    def _broadcast(self, flat: Array, root: int) -> None:
        source = self._share(flat)[root]
        if self.rank != root:
            np.copyto(flat, source)
        self._wait_for_all()

    def _alltoall(self, parts: list[Array]) -> list[Array]:
        arrays = [sent[self.rank].copy() for sent in self._share(parts)]
        self._wait_for_all()
        return arrays

    def _allgather_into_array(self, row: Array) -> Array:
        rows = np.stack(self._share(row))
        self._wait_for_all()
        return rows

    def _barrier(self) -> None:
        self._wait_for_all()

    def split(self, color: int | None, key: int = 0) -> "ThreadsCommunicator | None":
        self._check_color(color)

        def form() -> tuple[ThreadGroup, int] | None:
            calls = self._share((color, key, self.rank))
            self._wait_for_all()
            members = [r for c, _, r in sorted(calls, key=lambda call: call[1:]) if c == color]
            leads = color is not None and self.rank == members[0]
            groups = self._share(ThreadGroup(len(members)) if leads else None)
            self._wait_for_all()
            if color is None:
                return None
            group = groups[members[0]]
            assert group is not None
            if leads:
                self._group.children.append(group)
            return group, members.index(self.rank)

        place: tuple[ThreadGroup, int] | None = self._queue.run(form)
        return None if place is None else ThreadsCommunicator(*place)

    def shared(self, nbytes: int) -> NDArray[np.uint8]:
        """Allocate zeroed memory shared by all ranks. Collective: every rank must call it."""

        def form() -> NDArray[np.uint8]:
            memory = self._share(np.zeros(nbytes, np.uint8))[0]
            self._wait_for_all()
            return memory

        memory: NDArray[np.uint8] = self._queue.run(form)
        return memory

    def _deliver(self, x: Array, dest: int, tag: int) -> None:
        self._group.mailboxes[dest].put(self.rank, tag, x.tobytes())

    def _mailbox(self) -> Mailbox:
        return self._group.mailboxes[self.rank]
