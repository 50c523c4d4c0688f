"""The one rule by which file operations outlive a brief fault of the file system.

An operation that fails with an error that may pass is repeated at once, and then with growing
pauses for `RETRY_SECONDS`, but never beyond the job's time limit. Each rank repeats its own
operations, so a job in which nothing fails pays nothing.
"""

import errno
import logging
import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

log = logging.getLogger("hpc_dl")

#: The longest wait for one fault. It outlasts a quota that is full for a minute, and is far below
#: the ten minutes after which NCCL's watchdog ends the ranks that wait for this one.
RETRY_SECONDS = 120.0
#: The pause doubles from the first value to the second, so a fault costs about 20 attempts.
_FIRST_PAUSE = 0.25
_LONGEST_PAUSE = 10.0
#: Errors that may pass: those of a failover, an evicted Lustre client (ESHUTDOWN), a restarted FUSE
#: daemon (ENOTCONN), a soft NFS mount or an unreachable BeeGFS server (ECOMM and EREMOTEIO, which
#: only Linux has), and a lack of space that others may free.
_TRANSIENT_NAMES = {
    "EIO",
    "ESTALE",
    "ESHUTDOWN",
    "ENOTCONN",
    "ETIMEDOUT",
    "ECOMM",
    "EREMOTEIO",
    "EDQUOT",
    "ENOSPC",
}
_TRANSIENT = frozenset(code for code, name in errno.errorcode.items() if name in _TRANSIENT_NAMES)

#: Returns the seconds that the job can still spend waiting. A ``Checkpointer`` sets it.
time_left: Callable[[], float] | None = None
_may_wait = ContextVar("may_wait", default=True)
_gave_up_at = -math.inf


def is_transient(error: BaseException | None) -> bool:
    """Return whether an error of the file system may pass by itself."""
    return isinstance(error, OSError) and error.errno in _TRANSIENT


def retry[T](operation: Callable[[], T], path: str | os.PathLike[str]) -> T:
    """Return the result of a file operation, repeating it while the file system has a brief fault.

    Args:
        operation: It must start over each time, from opening the file: a stale handle stays stale,
            and a second ``fsync`` succeeds although the first has lost data.
        path: The file to name in the log.

    Raises:
        OSError: The error is not transient, or it has lasted.
    """
    pauses = None
    while True:
        try:
            return operation()
        except OSError as error:
            if not is_transient(error):
                raise
            pauses = pauses or _pauses(path, error)
            if (pause := next(pauses, None)) is None:
                raise
        _sleep(pause)


@contextmanager
def without_waiting() -> Iterator[None]:
    """Repeat this thread's operations only once, for work that training must not wait for."""
    token = _may_wait.set(False)
    try:
        yield
    finally:
        _may_wait.reset(token)


def _pauses(path: str | os.PathLike[str], error: OSError) -> Iterator[float]:
    """Yield the seconds to wait before each further attempt."""
    global _gave_up_at
    yield 0.0
    start = time.monotonic()
    # Otherwise, each of the operations that follow a lasting fault would wait for it again.
    if not _may_wait.get() or start < _gave_up_at + RETRY_SECONDS:
        return

    def left() -> float:
        own = start + RETRY_SECONDS - time.monotonic()
        return own if time_left is None else min(own, time_left())

    if left() > 0:
        log.warning("%s: %s; retrying for up to %.0f s", path, error.strerror, left())
    pause = _FIRST_PAUSE
    while (seconds := left()) > 0:
        # Spread the attempts of a large job, without drawing from the script's generator.
        yield min(seconds, pause * (1 - os.urandom(1)[0] / 512))
        pause = min(2 * pause, _LONGEST_PAUSE)
    _gave_up_at = time.monotonic()


def _sleep(seconds: float) -> None:
    """Sleep, and tell the hang monitor, if there is one, that this wait will end."""
    while seconds > 0:
        if (probe := sys.modules.get("hpc_dl.health.probe")) is not None:
            probe.progress()
        time.sleep(min(seconds, 1.0))
        seconds -= 1.0
