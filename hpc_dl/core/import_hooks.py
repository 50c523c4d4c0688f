"""Run a function after a module has been imported, without importing the module."""

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any


def when_imported(name: str, hook: Callable[[ModuleType], None]) -> None:
    """Call ``hook(module)`` once: now if the module is loaded, or else right after its import."""
    module = sys.modules.get(name)
    if module is not None:
        hook(module)
    else:
        sys.meta_path.insert(0, _Finder(name, hook))


class _Finder:
    """Lets the other finders locate one module, and adds a hook to its loader."""

    def __init__(self, name: str, hook: Callable[[ModuleType], None]):
        self._name, self._hook = name, hook
        self._is_searching = False

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = find_spec(name)
        finally:
            self._is_searching = False
        if spec is None or spec.loader is None:
            return spec
        loader: Any = spec.loader
        execute = loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            # A zip archive has one loader for all of its modules.
            if module.__name__ == name and self in sys.meta_path:
                sys.meta_path.remove(self)
                self._hook(module)

        loader.exec_module = exec_module
        return spec
