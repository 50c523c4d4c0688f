"""Complete the saves of a script that ends normally without closing its ``Checkpointer``.

The worker and ``hvd.shutdown()`` call `finish_all`. An exit handler serves all other scripts. None
of them knows that the state is still that of the last step, so they save it only as a result.
"""

import atexit
import os
import sys
import threading
from collections.abc import Callable

from hpc_dl.core.patches import watch_exits
from hpc_dl.errors import Interrupted
from hpc_dl.stopping import shutdown
from hpc_dl.world import current, is_initialized

#: For each open session that has trained or saved, the collective call that completes it.
_calls: dict[object, Callable[[], None]] = {}
_last_exit: object = None
"""The argument of the last ``sys.exit``, which exit handlers are not told."""


def add(session: object, finish: Callable[[], None]) -> None:
    """Call ``finish`` at the normal end of the script, unless `forget` comes first."""
    # A rank that is a thread has ended by then, and cannot take part in a save.
    if session in _calls or threading.current_thread() is not threading.main_thread():
        return
    _calls[session] = finish
    watch_exits(_note_exit)
    if is_initialized():
        current().unfinished["checkpoint"] = finish_all
    # Exit handlers run in reverse order, and this one needs the lock and the communicator.
    atexit.unregister(_at_exit)
    atexit.register(_at_exit)


def forget(session: object) -> None:
    """Forget a session that has been closed."""
    _calls.pop(session, None)


def finish_all() -> None:
    """Complete all open sessions. Collective: every rank must call it.

    Raises:
        CheckpointError: A save failed. Raised on every rank.
    """
    try:
        while _calls:
            _calls.pop(next(iter(_calls)))()
    except Exception as error:
        error.add_note("The script has ended without Checkpointer.close(), which makes this save.")
        raise


def _at_exit() -> None:
    has_failed = hasattr(sys, "last_value") or _last_exit or shutdown.has_failed()
    if has_failed or Interrupted.raised:
        _calls.clear()
    try:
        finish_all()
    except Interrupted as stop:
        shutdown.set_exit_code(os.EX_TEMPFAIL)
        print(stop.message, file=sys.stderr)
    except Exception as error:  # Python would print it, and exit with 0.
        shutdown.set_exit_code(1)
        sys.excepthook(type(error), error, error.__traceback__)


def _note_exit(status: object) -> None:
    global _last_exit
    _last_exit = status


os.register_at_fork(after_in_child=_calls.clear)
