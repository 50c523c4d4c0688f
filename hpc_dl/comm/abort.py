"""End the whole job when one rank fails, with that rank's traceback.

Without this a rank that raises would wait in ``MPI_Finalize`` while the others wait
for it in a collective: a hang instead of an error.
"""

import atexit
import io
import os
import sys
import threading
import traceback
from collections.abc import Callable
from types import TracebackType
from typing import Any, NoReturn

from hpc_dl.core.launcher_env import rank_label

#: Called before this rank ends the job, to inform processes that ``MPI_Abort`` does not reach.
before_end: list[Callable[[], object]] = []


def install() -> None:
    """Make an unhandled exception on any thread of this rank end the whole job.

    So does ``sys.exit`` with another code than 0.
    """
    if threading.excepthook is _report_thread:
        return
    sys.excepthook = report_and_end
    threading.excepthook = _report_thread
    track_exit()
    atexit.register(_end_job_after_failed_exit)


def end_job(code: int) -> NoReturn:
    """Flush the output and end every rank of the job with ``code``; does not return.

    Uses ``MPI_Abort`` where mpi4py runs; otherwise this process exits at once without
    finalising, which every launcher takes as the failure of the job.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    for call in before_end:
        call()
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is not None and mpi.Is_initialized() and not mpi.Is_finalized():
        mpi.COMM_WORLD.Abort(code)
    os._exit(code)


def report_and_end(
    kind: type[BaseException], error: BaseException | None, trace: TracebackType | None
) -> None:
    """Print the traceback with this rank's number, then end the job; an ``excepthook``."""
    if error is not None:
        error = original_error(error)
    text = "".join(traceback.format_exception(kind if error is None else type(error), error, trace))
    # torch.distributed collects what hooks print, and shows it when they return; this one does not.
    shown = sys.__stderr__ if isinstance(sys.stderr, io.StringIO) else sys.stderr
    if shown is not None:
        shown.write(f"hpc_dl: {rank_label()} failed; ending the job\n{text}")
        shown.flush()
    end_job(130 if issubclass(kind, KeyboardInterrupt) else 1)


def _report_thread(args: "threading.ExceptHookArgs") -> None:
    if not issubclass(args.exc_type, SystemExit):
        report_and_end(args.exc_type, args.exc_value, args.exc_traceback)


# --- errors that TensorFlow wraps -----------------------------------------------------

#: The last error raised in a place where TensorFlow passes on no more than its text.
_original: list[BaseException] = []


def keep_original_error(error: BaseException) -> None:
    """Keep an error that a framework will wrap into one of its own, for ``original_error``."""
    _original[:] = [error]


def original_error(error: BaseException) -> BaseException:
    """Return the error that a framework has wrapped, with the traceback of the wrapper."""
    original = _original[0] if _original else error
    wrapped = type(error).__module__.startswith("tensorflow.") and str(original) in str(error)
    return original.with_traceback(error.__traceback__) if wrapped else error


# --- sys.exit -------------------------------------------------------------------------


class _TrackedExit(SystemExit):
    """Raised by ``sys.exit``, to learn whether it ended the program or was caught.

    Python calls no hook for this exception. Where it is not caught, the interpreter drops it
    when no code of the program is running any more.
    """

    status = 0

    def __del__(self) -> None:
        if sys._getframe().f_back is None:
            code = self.code
            _TrackedExit.status = code if isinstance(code, int) else int(bool(code))


def track_exit() -> None:
    """Let ``fails`` know whether ``sys.exit`` has ended the program with an error."""
    sys.exit = _exit


def _exit(status: Any = None, /) -> NoReturn:
    """Raise SystemExit, as Python's own ``sys.exit`` does."""
    raise _TrackedExit(status)


def fails() -> bool:
    """Tell whether this rank is leaving the program with an error, which will end the job."""
    return bool(_TrackedExit.status)


def _end_job_after_failed_exit() -> None:
    if status := _TrackedExit.status:
        sys.stderr.write(f"hpc_dl: {rank_label()} left with exit code {status}; ending the job\n")
        end_job(status)
