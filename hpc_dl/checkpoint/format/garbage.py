"""Postpone garbage collection while a checkpoint's metadata is built.

A state of thousands of tensors becomes many small lists and dicts, none of which is cyclic garbage.
They would trigger several collections of the whole process, which take as long as the save itself.
"""

import gc
import threading
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def collection_paused() -> Iterator[None]:
    """Pause the cyclic garbage collector in a block that runs no code of the script.

    On other threads than the main one, this does nothing. The script runs beside them, and may
    fork a worker or change the setting meanwhile.
    """
    pauses = gc.isenabled() and threading.current_thread() is threading.main_thread()
    if pauses:
        gc.disable()
    try:
        yield
    finally:
        if pauses:
            gc.enable()
