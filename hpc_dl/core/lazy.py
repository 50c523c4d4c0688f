"""Refer to the optional parts of the package without importing them.

Every rank imports the core from a shared file system, so an optional part is imported only when a
script uses it.
"""

import importlib
import random
import shlex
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
        exports: Maps each module to the names that it provides, none of which may be the name of a
            submodule, whose import would replace it.
    """
    namespace = vars(sys.modules[package])
    sources = {name: module for module, names in exports.items() for name in names}

    def get_attribute(name: str) -> Any:
        if name in sources:
            namespace[name] = getattr(importlib.import_module(sources[name]), name)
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


def require(module: str, purpose: str, requirement: str, alternative: str = "") -> Any:
    """Import and return a module of an optional library.

    Args:
        module: Its name.
        purpose: What needs it, such as ``"reading HDF5 files"``.
        requirement: What pip has to install, such as ``"hpc_dl[hdf5]"``.
        alternative: Appended to the error message.

    Raises:
        MissingComponentError: It cannot be imported.
    """
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise MissingComponentError(
            f"{purpose} needs the package {module.partition('.')[0]}, which cannot be imported "
            f"({error}); run `pip install {shlex.quote(requirement)}`{alternative}"
        ) from error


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
