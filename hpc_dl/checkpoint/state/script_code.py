"""Values in a state that are code, such as functions and classes.

Saving code would need pickle. A checkpoint has a placeholder instead, and on restore the object
gets back the value that the script has built.
"""

from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from typing import Any

from hpc_dl.checkpoint.format.containers import FACTORIES, Code, items_of, like
from hpc_dl.errors import CheckpointError

_MISSING = object()


def _is_code(x: Any) -> bool:
    if isinstance(x, type | partial | Code) or (callable(x) and hasattr(x, "__name__")):
        return True
    # Leaving out any other callable would lose its weights or attributes.
    if callable(x) and hasattr(x, "state_dict"):
        return not x.state_dict()
    return callable(x) and not getattr(x, "__dict__", None) and not getattr(x, "__slots__", None)


def _has_code_as_factory(x: Any) -> bool:
    return isinstance(x, defaultdict) and x.default_factory not in (None, *FACTORIES.values())


def has_code(state: Any) -> bool:
    """Return whether `code_paths` would yield anything, in a fraction of its time."""
    if type(state) is dict:
        return any(map(has_code, state.values()))
    if type(state) is list:
        return any(map(has_code, state))
    items = items_of(state)
    if items is None:
        return callable(state) and _is_code(state)
    return _has_code_as_factory(state) or any(has_code(value) for _, value in items)


def code_paths(state: Any, path: str = "") -> Iterator[str]:
    """Yield the paths of the code in a nested state, or of its placeholders."""
    items = items_of(state)
    if _is_code(state) if items is None else _has_code_as_factory(state):
        yield path.removeprefix("/")
    for key, value in items or ():
        if has_code(value):
            yield from code_paths(value, f"{path}/{key}")


def _placeholder(x: Any) -> Code:
    return Code(getattr(x, "__qualname__", type(x).__qualname__))


def without_code(state: Any) -> Any:
    """Return a copy of a nested state with placeholders for its code."""
    items = items_of(state)
    if items is None:
        return _placeholder(state) if _is_code(state) else state
    copy = like(state, {key: without_code(value) for key, value in items})
    if _has_code_as_factory(state):
        copy.default_factory = _placeholder(state.default_factory)
    return copy


def with_code(saved: Any, own: Any, path: str) -> Any:
    """Replace the placeholders in a saved state by the values at the same paths in ``own``.

    An entry of a dict that ``own`` lacks is left out.

    Raises:
        CheckpointError: ``own`` lacks an item of a sequence.
    """
    if isinstance(saved, Code):
        if own is _MISSING:
            raise CheckpointError(
                f"{path} was {saved.name} in the run that saved it, and a checkpoint does not "
                "contain code; create it before calling restore()"
            )
        return own
    items = items_of(saved)
    if items is None:
        return saved
    built = dict(items_of(own) or ())
    filled = {
        key: with_code(value, built.get(key, _MISSING), f"{path}/{key}")
        for key, value in items
        if key in built or not (isinstance(saved, dict) and isinstance(value, Code))
    }
    copy = like(saved, filled)
    if _has_code_as_factory(saved):
        copy.default_factory = getattr(own, "default_factory", saved.default_factory)
    return copy
