"""Notice the script's calls of ``set_epoch`` on a sampler or stream that it has given a loader."""

import inspect
import threading
import weakref
from collections.abc import Iterable
from functools import wraps
from typing import Any

_UNKNOWN = "unknown"
_watches = weakref.WeakSet["EpochWatch"]()
_own_call = threading.local()


class EpochWatch:
    """Records the last epoch that the script has set on any of some objects."""

    def __init__(self, things: Iterable[object]):
        self.things = [x for x in things if hasattr(x, "set_epoch")]
        self.epoch: object = None
        for thing in self.things:
            if inspect.isfunction(inspect.getattr_static(type(thing), "set_epoch", None)):
                _observe(type(thing))
            else:  # Calls of anything but a plain method go unnoticed.
                self.epoch = _UNKNOWN
        _watches.add(self)

    def __reduce__(self) -> tuple[Any, ...]:
        # The copy of a loader has to notice the calls on the copy of its sampler.
        return EpochWatch, (self.things,), {"epoch": self.epoch}

    def earlier_epoch(self) -> object:
        """Return the epoch that is already set, if an object keeps it as torch's sampler does."""
        return next((x.epoch for x in self.things if hasattr(x, "epoch")), None)


def _observe(kind: Any) -> None:
    # A wrapper on the instance would be copied and pickled along with it.
    method = kind.set_epoch
    if hasattr(method, "_is_observed"):
        return

    @wraps(method)
    def set_epoch(self: object, *args: Any, **kwargs: Any) -> Any:
        if not getattr(_own_call, "is_running", False):
            for watch in _watches:
                if any(thing is self for thing in watch.things):
                    watch.epoch = next(iter((*args, *kwargs.values())), _UNKNOWN)
        return method(self, *args, **kwargs)

    vars(set_epoch)["_is_observed"] = True
    kind.set_epoch = set_epoch


def tell_epoch(thing: Any, epoch: int) -> None:
    """Call the ``set_epoch`` of an object that has one, on behalf of the loader."""
    if hasattr(thing, "set_epoch"):
        _own_call.is_running = True
        try:
            thing.set_epoch(epoch)
        finally:
            _own_call.is_running = False
