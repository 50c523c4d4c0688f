"""Abort the whole job when one rank fails, and print that rank's traceback.

Otherwise a rank that raises would block in ``MPI_Finalize`` while the others wait for it in a
collective, and the job would hang instead of failing.
"""

import io
import os
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import TracebackType

from hpc_dl.cluster.launcher_env import rank_label
from hpc_dl.core.patches import on_uncaught_exit
from hpc_dl.stopping import shutdown
from hpc_dl.stopping.shutdown import before_end as before_end
from hpc_dl.stopping.shutdown import end_job as end_job

#: The process that has called `install`.
_rank_process = 0


def install() -> None:
    """Abort the job on an unhandled exception in any thread, or on a nonzero ``sys.exit``.

    After a failure of the main thread, Python shuts down first.
    """
    global _rank_process
    if getattr(threading.excepthook, "func", None) is _report_thread:
        return
    _rank_process, previous = os.getpid(), sys.excepthook

    def report(
        kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        if os.getpid() == _rank_process and not shutdown.has_failed():
            shutdown.begin_after_failure(130 if issubclass(kind, KeyboardInterrupt) else 1)
            sys.stderr.write(f"hpc_dl: {rank_label()} failed; ending the job\n")
        error = original_error(error)
        previous(type(error), error, trace)

    sys.excepthook = report
    threading.excepthook = partial(_report_thread, threading.excepthook)
    track_exit()


def report_and_end(
    kind: type[BaseException], error: BaseException | None, trace: TracebackType | None
) -> None:
    """Exception hook that prints the traceback with the rank number and aborts the job."""
    if error is not None:
        error = original_error(error)
    text = "".join(traceback.format_exception(kind if error is None else type(error), error, trace))
    # torch.distributed captures a hook's output and prints it when the hook returns, which this one
    # never does.
    shown = sys.__stderr__ if isinstance(sys.stderr, io.StringIO) else sys.stderr
    if shown is not None:
        shown.write(f"hpc_dl: {rank_label()} failed; ending the job\n{text}")
        shown.flush()
    end_job(130 if issubclass(kind, KeyboardInterrupt) else 1)


def _report_thread(previous: Callable[..., object], args: "threading.ExceptHookArgs") -> None:
    try:
        if previous is not threading.__excepthook__:  # That would print the traceback twice.
            previous(args)
    finally:
        if not issubclass(args.exc_type, SystemExit):
            report_and_end(args.exc_type, args.exc_value, args.exc_traceback)


# --- errors that TensorFlow wraps -----------------------------------------------------

#: The last exception raised in a callback from which TensorFlow propagates only the message.
_original: list[BaseException] = []


def keep_original_error(error: BaseException) -> None:
    """Remember an exception that a framework is about to wrap, for ``original_error``."""
    _original[:] = [error]


def original_error(error: BaseException) -> BaseException:
    """Return the error that a framework has wrapped, with the traceback of the wrapper."""
    original = _original[0] if _original else error
    wrapped = type(error).__module__.startswith("tensorflow.") and str(original) in str(error)
    return original.with_traceback(error.__traceback__) if wrapped else error


# --- sys.exit -------------------------------------------------------------------------


#: The nonzero code of the ``sys.exit`` that has ended the program, or 0.
_exit_status = 0


def track_exit() -> None:
    """Patch ``sys.exit`` so that ``fails`` can detect a nonzero exit without the worker."""
    on_uncaught_exit(_note_exit)


def _note_exit(code: object) -> None:
    global _exit_status
    _exit_status = code if isinstance(code, int) else int(bool(code))
    if _exit_status and os.getpid() == _rank_process:
        shutdown.begin_after_failure(_exit_status)
        with suppress(OSError):
            text = f"{rank_label()} left with exit code {_exit_status}; ending the job"
            os.write(2, f"hpc_dl: {text}\n".encode())


def fails() -> bool:
    """Return whether this rank is exiting with an error, which will abort the job."""
    return bool(_exit_status) or shutdown.has_failed()
