"""Wrap methods of single Lightning objects, at points of the loops that have no hook."""

from collections.abc import Callable
from typing import Any


class Patches:
    """A set of wrapped methods, which can be removed together."""

    def __init__(self, is_active: Callable[[], bool]):
        """Start with no patches. While ``is_active()`` is false, the wrappers are bypassed."""
        self._is_active = is_active
        self._previous: list[tuple[Any, str, Any]] = []

    def wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Make ``owner.name(*args)`` call ``wrapper(original, *args)``."""
        original = getattr(owner, name)

        def method(*args: Any, **kwargs: Any) -> Any:
            if self._is_active():
                return wrapper(original, *args, **kwargs)
            return original(*args, **kwargs)

        self._previous.append((owner, name, vars(owner).get(name)))
        setattr(owner, name, method)

    def remove(self) -> None:
        """Restore the original methods."""
        while self._previous:
            owner, name, previous = self._previous.pop()
            if previous is None:
                delattr(owner, name)
            else:
                setattr(owner, name, previous)
