"""A job whose ranks are threads that outlive a call, so that a test can drive them rule by rule."""

import re
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent import futures
from queue import SimpleQueue
from typing import TypeVar

import hpc_dl.torch as hvd
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.threads import ThreadGroup, ThreadsCommunicator
from hpc_dl.errors import HpcDlError

T = TypeVar("T")

#: A call takes milliseconds, so ranks that need this long are waiting for each other.
HANG_SECONDS = 60
#: Errors that a rank raises while the others may already be in a collective. Telling them would
#: cost another collective in every step, so they wait until the launcher ends the job.
UNSHARED_ERRORS = re.compile("but before it was reduced|gradients that are already sharded")


class RefusedError(Exception):
    """All ranks have raised one of our errors."""


class ThreadJob:
    """Runs functions on all ranks, each of which has called ``hvd.init()``."""

    def __init__(self, size: int):
        self._group = ThreadGroup(size)
        self._calls = [SimpleQueue() for _ in range(size)]
        self._threads = [
            threading.Thread(target=self._serve, args=(rank,), daemon=True) for rank in range(size)
        ]
        for thread in self._threads:
            thread.start()

    def _serve(self, rank: int) -> None:
        comm = ThreadsCommunicator(self._group, rank)
        hvd.init(comm)
        while (call := self._calls[rank].get()) is not None:
            function, future = call
            try:
                future.set_result(function(rank))
            except BaseException as error:
                future.set_exception(error)
        comm.close()  # `hvd.shutdown()` would finish a strategy, which a crash does not.

    def run(self, function: Callable[[int], T]) -> list[T]:
        """Call ``function(rank)`` on all ranks, and return the results.

        Raises:
            RefusedError: All ranks have raised an ``HpcDlError``.
            AssertionError: Only some have, or a rank hangs.
        """
        calls = [futures.Future() for _ in self._calls]
        for queue, future in zip(self._calls, calls, strict=True):
            queue.put((function, future))
        done, _ = futures.wait(calls, HANG_SECONDS, futures.FIRST_EXCEPTION)
        errors = [call.exception() for call in done if call.exception() is not None]
        if errors and _is_refusal(errors[0]) and UNSHARED_ERRORS.search(str(errors[0])):
            self._group.abort()
            futures.wait(calls, HANG_SECONDS)
            raise RefusedError(str(errors[0])) from errors[0]
        if errors and all(map(_is_refusal, errors)):
            done, _ = futures.wait(calls, HANG_SECONDS)
            errors = [call.exception() for call in done if call.exception() is not None]
        for error in errors:
            if not _is_refusal(error):
                raise error
        if len(done) < len(calls):
            raise AssertionError(f"a rank hangs; the others raised {errors}\n{self._stacks()}")
        if len(errors) == len(calls):
            raise RefusedError(str(calls[0].exception())) from calls[0].exception()
        if errors:
            raise AssertionError(f"only {len(errors)} ranks have raised an error") from errors[0]
        return [call.result() for call in calls]

    def _stacks(self) -> str:
        frames = sys._current_frames()
        return "\n".join(
            f"rank {rank}:\n{''.join(traceback.format_stack(frames[thread.ident], limit=20))}"
            for rank, thread in enumerate(self._threads)
        )

    def kill(self) -> None:
        """End all ranks, wherever they are."""
        self._group.abort()
        for queue in self._calls:
            queue.put(None)
        for thread in self._threads:
            thread.join(HANG_SECONDS)


def _is_refusal(error: BaseException) -> bool:
    return isinstance(error, HpcDlError) and not isinstance(error, PeerFailedError)
