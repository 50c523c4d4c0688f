"""The queue of small file writes, such as metrics and heartbeats, that training does not wait for.

The writes run in order, on a thread that ends whenever the queue is empty. It is not a daemon, so
Python waits for it at exit, even in a child of ``multiprocessing`` that skips the exit handlers.
"""

import logging
import os
import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable
from contextlib import suppress

log = logging.getLogger("hpc_dl")

#: Beyond this many pending writes, training waits. They hold hours of rate-limited reports.
MAX_PENDING = 10_000
#: Seconds after which a wait for the queue is logged.
WARN_AFTER = 60.0


class WriteQueue:
    """Runs file writes in the background, in the order in which they were submitted."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all writes. A forked child must leave them to its parent."""
        self._changed = threading.Condition()
        self._pending = OrderedDict[Hashable, Callable[[], object]]()
        self._taken = 0
        self._completed = 0
        self._is_running = False

    def submit(self, call: Callable[[], object], key: Hashable = None) -> None:
        """Queue a write. It should handle disk errors itself; any exception is logged.

        Args:
            call: Makes the write. It must not use the queue.
            key: Identifies a file that is replaced as a whole. A pending write with the same key is
                superseded, so that a slow file system builds up no backlog of heartbeats.
        """
        with self._changed:
            self._wait_until(lambda: key in self._pending or len(self._pending) < MAX_PENDING)
            self._pending[object() if key is None else key] = call
            self._start()

    def flush(self) -> None:
        """Wait for the writes that were submitted before this call. Any thread may call it."""
        with self._changed:
            last = self._taken + len(self._pending)
            self._wait_until(lambda: self._completed >= last)

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        if condition():
            return
        self._start()  # A signal handler's exception may have cut `submit` short.
        if not self._changed.wait_for(condition, WARN_AFTER):
            log.warning(
                "still waiting after %.0f s for metrics and heartbeats to be written; check that "
                "the disk of the run directory and its server are responding",
                WARN_AFTER,
            )
            self._changed.wait_for(condition)

    def _start(self) -> None:
        """Have the pending writes made: on a thread if possible, and otherwise at once."""
        if self._is_running:
            return
        # In an exit handler, Python has already waited for its threads.
        if threading.main_thread().is_alive():
            with suppress(RuntimeError):  # The limit on threads has been reached.
                threading.Thread(target=self._run, name="hpc_dl.writes", daemon=False).start()
                return
        self._run()

    def _run(self) -> None:
        with self._changed:
            if self._is_running:
                return
            self._is_running = True
        while (write := self._next()) is not None:
            try:
                write()
            except BaseException:  # Even an audit hook's SystemExit must not strand the others.
                log.exception("a write to the run directory has failed")

    def _next(self) -> Callable[[], object] | None:
        """Count the previous write as complete, and take the next one, if there is one."""
        with self._changed:
            self._completed = self._taken
            self._changed.notify_all()
            if not self._pending:
                self._is_running = False
                return None
            self._taken += 1
            return self._pending.popitem(last=False)[1]


#: The queue of this process.
write_queue = WriteQueue()
os.register_at_fork(after_in_child=write_queue.reset)
