"""Postpone garbage collection while a checkpoint's metadata is built.

A state of thousands of tensors becomes many small lists and dicts, none of which is cyclic garbage.
They would trigger several collections of the whole process, which take as long as the save itself.
"""

import gc
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_is_paused = False


@contextmanager
def collection_paused() -> Iterator[None]:
    """Pause the cyclic garbage collector in a block that runs no code of the script.

    On other threads than the main one, this does nothing. The script runs beside them, and may
    fork a worker or change the setting meanwhile.
    """
    global _is_paused
    if not gc.isenabled() or threading.current_thread() is not threading.main_thread():
        yield
        return
    try:
        _is_paused = True
        gc.disable()
        yield
    finally:
        _end_pause()


def _end_pause() -> None:
    global _is_paused
    if _is_paused:
        gc.enable()
        _is_paused = False


# A pool replaces its workers from a thread of its own, and such a child never leaves the block.
os.register_at_fork(after_in_child=_end_pause)
