"""Names of parameters and modules, independent of what ``torch.compile`` has wrapped.

``torch.compile(module)`` returns a wrapper that holds the module as ``_orig_mod``, and so adds that
word to every name below it. We save and export names without it. Earlier releases and other
libraries have saved it, so a saved name matches any name that differs only in this word.
"""

from collections.abc import Iterable, Mapping
from typing import Any

_WRAPPED = "_orig_mod"


def uncompiled(model: Any) -> Any:
    """Return the module inside a result of ``torch.compile``, and any other object itself."""
    return getattr(model, _WRAPPED, model)


def uncompiled_name(name: str) -> str:
    """Return the name that a parameter or a module has if nothing is compiled.

    >>> uncompiled_name("_orig_mod.blocks.0._orig_mod.weight")
    'blocks.0.weight'
    """
    if _WRAPPED not in name:
        return name
    return ".".join(part for part in name.split(".") if part != _WRAPPED)


def uncompiled_keys[T](entries: Mapping[str, T]) -> dict[str, T]:
    """Return a copy of a mapping with `uncompiled_name` applied to its keys."""
    return {uncompiled_name(name): value for name, value in entries.items()}


def renamed_like[T](saved: Mapping[Any, T], names: Iterable[Any]) -> dict[Any, T]:
    """Give saved entries the names that they have in this run; unknown ones keep theirs.

    >>> renamed_like({"_orig_mod.a.weight": 1, "b": 2}, ["a._orig_mod.weight"])
    {'a._orig_mod.weight': 1, 'b': 2}
    """
    own = dict.fromkeys(names)
    free = {uncompiled_name(n): n for n in own if isinstance(n, str) and n not in saved}
    renamed = {}
    for key, value in saved.items():
        if isinstance(key, str) and key not in own:
            key = free.pop(uncompiled_name(key), key)
        renamed[key] = value
    return renamed
