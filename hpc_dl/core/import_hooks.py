"""Run a function after a module has been imported, without importing the module."""

import logging
import sys
from collections.abc import Callable, Sequence
from functools import cache
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any


def when_imported(name: str, hook: Callable[[ModuleType], None]) -> None:
    """Call ``hook(module)`` once: now if the module is loaded, or else right after its import.

    An error of a deferred hook is only logged, because it would fail another library's import.
    """
    module = sys.modules.get(name)
    if module is not None:
        hook(module)
        return
    _finder.hooks.setdefault(name, []).append(hook)
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


@cache
def warn_on_first_rank(message: str) -> None:
    """Log a problem that all ranks share, once. Unlike ``warnings.warn``, this cannot raise."""
    from hpc_dl.cluster.launcher_env import find_place  # It would slow down every `import torch`.

    if find_place().rank == 0:
        logging.getLogger("hpc_dl").warning(message)


def hide_frame(error: BaseException) -> None:
    """Drop the catching frame from a traceback. A bare ``raise`` does not add it again."""
    if error.__traceback__ is not None:
        error.__traceback__ = error.__traceback__.tb_next


class _Finder:
    """Lets the other finders locate the awaited modules, and adds the hooks to their loaders."""

    def __init__(self) -> None:
        self.hooks: dict[str, list[Callable[[ModuleType], None]]] = {}
        self._searching: set[str] = set()

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in self.hooks or name in self._searching:
            return None
        self._searching.add(name)
        try:
            spec = find_spec(name)
        finally:
            self._searching.discard(name)
        if spec is None or spec.loader is None:
            return spec
        loader: Any = spec.loader
        execute = loader.exec_module

        def exec_module(module: ModuleType) -> None:
            try:
                execute(module)
            except BaseException as error:
                hide_frame(error)
                raise
            if module.__name__ == name:  # A zip archive has one loader for all of its modules.
                for hook in self.hooks.pop(name, ()):
                    try:
                        hook(module)
                    except Exception as error:
                        warn_on_first_rank(f"hpc_dl could not set up {name}: {error!r}")

        loader.exec_module = exec_module
        return spec


_finder = _Finder()
