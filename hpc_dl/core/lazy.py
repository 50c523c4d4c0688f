"""Refer to the optional parts of the package without importing them.

Every rank imports the core from a shared file system, so an optional part is imported only when a
script uses it.
"""

import importlib
import random
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from hpc_dl.errors import MissingComponentError


def lazy_exports(
    package: str, exports: Mapping[str, Sequence[str]]
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return the ``__getattr__`` and ``__dir__`` of a package that imports names on first use.

    Submodules are imported on first use, too. Call this in the ``else`` of an ``if TYPE_CHECKING``
    that imports the same names: type checkers then know them, and still reject all others.

    Args:
        package: The package's ``__name__``.
        exports: Maps each module to the names that it provides, as ``name`` or ``alias=name``. None
            may be the name of a submodule, whose import would replace it.
    """
    namespace = vars(sys.modules[package])
    sources = {
        alias: (module, name or alias)
        for module, names in exports.items()
        for alias, _, name in (entry.partition("=") for entry in names)
    }

    def get_attribute(name: str) -> Any:
        if name in sources:
            module, original = sources[name]
            namespace[name] = getattr(importlib.import_module(module), original)
            return namespace[name]
        if name.isidentifier() and not name.startswith("_"):
            try:
                return importlib.import_module(f"{package}.{name}")
            except ModuleNotFoundError as error:
                if error.name != f"{package}.{name}":  # The submodule lacks a dependency.
                    raise
            except MissingComponentError as error:
                raise AttributeError(str(error)) from error  # `hasattr` expects no other error.
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    def list_attributes() -> list[str]:
        return sorted({*namespace, *namespace.get("__all__", ())})

    return get_attribute, list_attributes


def is_instance(value: object, module: str, name: str) -> bool:
    """Return ``isinstance(value, module.name)``; a class that was not imported has no instances."""
    kind = getattr(sys.modules.get(module), name, None)
    return kind is not None and isinstance(value, kind)


@contextmanager
def preserve_random_state() -> Iterator[None]:
    """Undo the draws from ``random`` that a library, such as rich, makes when it is imported.

    An optional part may be first used after the script has seeded or restored that generator.
    """
    state = random.getstate()
    try:
        yield
    finally:
        random.setstate(state)
