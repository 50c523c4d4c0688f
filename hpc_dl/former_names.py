"""Keep the module paths and names of earlier releases importable.

``former_names.json`` maps each released module that has moved or lost names to the modules that
define them now. An entry is ``name``, ``name=new_name``, or ``*`` for all other names. The table
also lists former packages, and the modules from which Horovod scripts import names. A module that
has moved as a whole maps to just its new path.
"""

import functools
import importlib
import json
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar, cast

PACKAGE = "hpc_dl."
F = TypeVar("F", bound=Callable[..., Any])


def renamed_keywords(**current: str) -> Callable[[F], F]:
    """Return a decorator that accepts the former names of keyword arguments.

    Args:
        current: Maps each former name to the current one.
    """

    def decorate(function: F) -> F:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            for former in current.keys() & kwargs.keys():
                if current[former] in kwargs:
                    raise TypeError(f"{former!r} is an alias of {current[former]!r}; pass only one")
                kwargs[current[former]] = kwargs.pop(former)
            return function(*args, **kwargs)

        vars(call)["former_keywords"] = current
        return cast(F, call)

    return decorate


def renamed_attribute(current: str) -> Any:
    """Return a property that forwards an attribute's former name to its current one."""
    return property(
        lambda self: getattr(self, current),
        lambda self, value: setattr(self, current, value),
        doc=f"Alias of ``{current}``.",
    )


def install() -> None:
    """Register the import hook."""
    if FormerNames not in sys.meta_path:
        # Before Python's own finder, and after those that test frameworks put first.
        index = sys.meta_path.index(PathFinder) if PathFinder in sys.meta_path else 0
        sys.meta_path.insert(index, FormerNames)


class FormerNames:
    """An import finder for the modules in the table, whether or not they still exist."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a module in the table, or None for any other module."""
        if not name.startswith(PACKAGE) or name.removeprefix(PACKAGE) not in _table():
            return None
        loader: Any
        if isinstance(_table()[name.removeprefix(PACKAGE)], str):
            loader = _MovedModuleLoader()
            return ModuleSpec(name, loader)
        spec = PathFinder.find_spec(name, path, target)
        # An updated checkout may keep a removed package's directory, for its __pycache__.
        if spec is None or spec.origin is None:
            # The module may have been a package, and Python finds submodules only in packages.
            loader = _RemovedModuleLoader()
            return ModuleSpec(name, loader, is_package=True)
        if type(spec.loader) is SourceFileLoader:
            spec.loader = _ChangedModuleLoader(name, spec.loader.path)
        return spec


class _MovedModuleLoader:
    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module creation."""

    def exec_module(self, module: ModuleType) -> None:
        # Both paths give the same object, so setting an attribute by the former path has an effect.
        current = _table()[module.__name__.removeprefix(PACKAGE)]
        sys.modules[module.__name__] = importlib.import_module(PACKAGE + current)


class _RemovedModuleLoader:
    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module creation."""

    def exec_module(self, module: ModuleType) -> None:
        _forward_former_names(module)
        sys.modules[module.__name__.rpartition(".")[0]].__class__ = _FormerParent


class _ChangedModuleLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _forward_former_names(module)
        prefix = f"{module.__name__.removeprefix(PACKAGE)}."
        if any(former.startswith(prefix) for former in _table()):
            vars(module).setdefault("__path__", [])  # It was a package, as in `find_spec`.


class _FormerParent(ModuleType):
    """A package from which a module was removed."""

    def __setattr__(self, name: str, value: Any) -> None:
        # Importing a submodule binds it in its package. A former submodule must not hide the
        # function of the same name, such as `hpc_dl.torch.comm_hook`.
        is_submodule = isinstance(value, ModuleType) and value.__name__ == f"{self.__name__}.{name}"
        is_former = is_submodule and isinstance(value.__loader__, _RemovedModuleLoader)
        if not (is_former and callable(getattr(self, name, None))):
            super().__setattr__(name, value)


def _forward_former_names(module: ModuleType) -> None:
    """Give a module a ``__getattr__`` that looks its former names up in their current modules."""
    own = vars(module).get("__getattr__")
    places = _table()[module.__name__.removeprefix(PACKAGE)]
    moved = {
        former: (PACKAGE + place, new or former)
        for place, names in places.items()
        for former, _, new in (text.partition("=") for text in names.split())
    }

    def find(name: str) -> Any:
        if name in moved:
            place, new = moved[name]
            return getattr(importlib.import_module(place), new)
        if name == "__all__":  # for `from module import *`
            source = vars(importlib.import_module(moved["*"][0]) if "*" in moved else module)
            public = [key for key in source if not key.startswith("_")]
            return sorted({*source.get(name, public), *moved} - {"*"})
        if "*" in moved and not name.startswith("__"):
            successor = importlib.import_module(moved["*"][0])
            submodule = f"{module.__name__}.{name}"
            is_former_submodule = submodule.removeprefix(PACKAGE) in _table()
            if is_former_submodule and not callable(getattr(successor, name, None)):
                return importlib.import_module(submodule)  # Its own entry has its former names.
            if hasattr(successor, name):
                return getattr(successor, name)
        if own is not None:
            return own(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    module.__getattr__ = find  # type: ignore[method-assign]


@functools.cache
def _table() -> dict[str, Any]:
    table: dict[str, Any] = json.loads(Path(__file__).with_suffix(".json").read_text())
    return table
