"""The queue of small file writes, such as metrics and heartbeats, that training does not wait for.

The writes run in order, on a thread that ends whenever the queue is empty. It is not a daemon, so
Python waits for it at exit, even in a child of ``multiprocessing`` that skips the exit handlers.

Callers hold no lock that another thread needs: a signal handler may interrupt them anywhere and
wait for a save, whose thread flushes the queue.
"""

import logging
import os
import threading
from collections import OrderedDict
from collections.abc import Callable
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
        # Its operations are atomic, because no key is hashed or compared by Python code.
        self._pending = OrderedDict[object, Callable[[], object]]()
        self._writing = threading.Lock()

    def submit(self, call: Callable[[], object], key: str | os.PathLike[str] | None = None) -> None:
        """Queue a write. It should handle disk errors itself; any exception is logged.

        Args:
            call: Makes the write. It must not use the queue.
            key: Identifies a file that is replaced as a whole. A pending write with the same key is
                superseded, so that a slow file system builds up no backlog of heartbeats.
        """
        name = object() if key is None else os.fspath(key)
        if len(self._pending) >= MAX_PENDING and name not in self._pending:
            self.flush()
        self._pending[name] = call
        self._start()

    def flush(self) -> None:
        """Wait for the writes that were submitted before this call. Any thread may call it."""
        if not self._pending and not self._writing.locked():
            return
        done = threading.Lock()  # An `Event` has a lock that its waiter holds briefly.
        done.acquire()
        self._pending[object()] = done.release
        self._start()
        self._wait(done)

    def _wait(self, done: threading.Lock) -> None:
        if not done.acquire(timeout=WARN_AFTER):
            log.warning(
                "still waiting after %.0f s for metrics and heartbeats to be written; check that "
                "the disk of the run directory and its server are responding",
                WARN_AFTER,
            )
            done.acquire()

    def _start(self) -> None:
        """Have the pending writes made: on a thread if possible, and otherwise at once."""
        if self._writing.locked():
            return
        # In an exit handler, Python has already waited for its threads.
        if threading.main_thread().is_alive():
            with suppress(RuntimeError):  # The limit on threads has been reached.
                threading.Thread(target=self._run, name="hpc_dl.writes", daemon=False).start()
                return
        self._run()

    def _run(self) -> None:
        # A write that arrives just before the release starts no thread, so look again after it.
        while self._pending and self._writing.acquire(blocking=False):
            try:
                while self._pending:
                    self._pending.popitem(last=False)[1]()
            except BaseException:  # Even an audit hook's SystemExit must not strand the others.
                log.exception("a write to the run directory has failed")
            finally:
                self._writing.release()


#: The queue of this process.
write_queue = WriteQueue()
os.register_at_fork(after_in_child=write_queue.reset)
