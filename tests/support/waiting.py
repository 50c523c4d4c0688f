"""Wait for what happens soon, and not at once."""

import gc
import time
from collections.abc import Callable
from typing import Any
from weakref import ref


def wait_until(holds: Callable[[], bool], seconds: float) -> bool:
    """Wait until a condition holds; tell whether it did in time."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if holds():
            return True
        time.sleep(0.05)
    return holds()


def buckets(group: Any) -> set[object]:
    """Return marks of all buckets that optimizers have in a group, and of their shared memory."""
    return {*map(ref, group._reducers.values()), *getattr(group.comm, "_segments", ())}


def are_gone(group: Any, made: set[object]) -> bool:
    """Tell whether the garbage collector frees buckets, and what was there before stays or not."""
    return wait_until(lambda: gc.collect() >= 0 and not made & buckets(group), 60.0)


def is_freed(kept: ref) -> bool:
    """Tell whether the garbage collector frees an object; the communication thread may be late."""

    def gone() -> bool:
        gc.collect()
        return kept() is None

    return wait_until(gone, 60.0)
