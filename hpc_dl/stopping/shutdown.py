"""Let a failed rank go through Python's shutdown, without waiting for the other ranks.

The shutdown joins threads, runs exit handlers and flushes files, so skipping it loses work. But it
can also block: a thread may never end, and ``MPI_Finalize`` waits for ranks that are waiting for
this one. A failed rank therefore skips collective cleanup, and has a time limit for the rest.
"""

import _thread
import atexit
import ctypes
import math
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NoReturn

from hpc_dl.cluster.launcher_env import SAVE_SIGNAL, rank_label
from hpc_dl.errors import OptionError

#: Seconds for a rank to shut down after a failure. The default is what torchrun allows.
TIMEOUT = "HPC_DL_SHUTDOWN_TIMEOUT"
DEFAULT_TIMEOUT = 30.0
#: Further seconds after which the kernel ends a process that no longer runs Python threads.
_ALARM_DELAY = 5

#: Called before this rank ends the job, to inform processes that ``MPI_Abort`` does not reach.
before_end: list[Callable[[], object]] = []

_has_failed = False


def timeout(environ: Mapping[str, str]) -> float:
    """Return the seconds that ranks have to shut down after a failure.

    Raises:
        OptionError: ``HPC_DL_SHUTDOWN_TIMEOUT`` has an invalid value.
    """
    text = environ.get(TIMEOUT) or str(DEFAULT_TIMEOUT)
    with suppress(ValueError):
        if 0 <= (seconds := float(text)) < 1e9:
            return seconds
    raise OptionError(f"{TIMEOUT}={text!r}; give a number of seconds, 0 or more")


def has_failed() -> bool:
    """Return whether this rank is shutting down after a failure."""
    return _has_failed


def at_clean_exit(handler: Callable[[], object]) -> Callable[[], object]:
    """Register an exit handler that involves other ranks. Failed ranks and forks skip it."""
    process = os.getpid()

    def call() -> None:
        if not _has_failed and os.getpid() == process:
            handler()

    atexit.register(call)
    return handler


def begin_after_failure(code: int, abort_mpi: bool = True) -> None:
    """Prepare for the shutdown of a failed rank, which is about to exit with ``code``.

    Args:
        code: The exit code.
        abort_mpi: Whether the shutdown ends with ``MPI_Abort``, which kills the other ranks at
            once. Otherwise the launcher has to terminate them.
    """
    global _has_failed
    if _has_failed:
        return
    _has_failed = True
    seconds = DEFAULT_TIMEOUT
    with suppress(OptionError):  # This may be the error that is being reported.
        seconds = timeout(os.environ)
    with suppress(RuntimeError):  # The limit on threads has been reached.
        _thread.start_new_thread(_end_job_later, (seconds, code, abort_mpi))
    signal.signal(SAVE_SIGNAL, signal.SIG_IGN)  # A keeper kills ranks that handle it sooner.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(math.ceil(seconds) + _ALARM_DELAY)
    _notify_others()
    if not abort_mpi:
        skip_mpi_finalize(code)
    elif _is_mpi_running():
        from mpi4py.run import set_abort_status

        set_abort_status(code)


def skip_mpi_finalize(code: int) -> None:
    """Exit with ``code`` after Python's shutdown, just before mpi4py would finalize MPI."""
    # mpi4py finalizes in a Py_AtExit handler, and cannot be told otherwise once it is imported.
    if _is_mpi_running():
        set_exit_code(code)


def set_exit_code(code: int) -> None:
    """Exit with ``code`` after Python's shutdown. An exit handler has no other way to fail."""
    # The last Py_AtExit handler runs first, but must be a C function and gets no arguments. So it
    # is exit(), whose own handlers do get one: they flush C's streams, and set the exit code.
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(code), None)
    libc["__cxa_atexit"](libc.fflush, None, None)
    ctypes.pythonapi.Py_AtExit(libc.exit)


def end_job(code: int) -> NoReturn:
    """Flush the output and terminate every rank with exit code ``code``. Does not return.

    Uses ``MPI_Abort`` if MPI is running. Otherwise this process exits immediately without cleanup,
    which every launcher treats as a job failure.
    """
    flush_output()
    if not _has_failed:
        _notify_others()
    if _is_mpi_running():
        sys.modules["mpi4py.MPI"].COMM_WORLD.Abort(code)
    os._exit(code)


def flush_output() -> None:
    """Flush stdout and stderr, which the script may have closed or replaced."""
    for name in ("stdout", "stderr"):
        with suppress(Exception):
            getattr(sys, name).flush()


def _notify_others() -> None:
    for call in before_end:
        call()


def _is_mpi_running() -> bool:
    mpi = sys.modules.get("mpi4py.MPI")
    return mpi is not None and mpi.Is_initialized() and not mpi.Is_finalized()


def _end_job_later(seconds: float, code: int, abort_mpi: bool) -> None:
    time.sleep(seconds)
    with suppress(OSError):
        os.write(2, f"hpc-dl: {overdue_message(rank_label(), seconds)}\n".encode())
    if abort_mpi:
        end_job(code)
    os._exit(code)


def overdue_message(ranks: str, seconds: float) -> str:
    """Return the message for ranks that are killed because their shutdown takes too long."""
    return (
        f"killing {ranks}, still running {seconds:g} s after the failure; if a thread, exit "
        f"handler or signal handler needs longer to save, raise {TIMEOUT}"
    )
