"""``--as-horovod``: make ``import horovod`` give this package's adapters.

This directory is put on ``sys.path``, where its ``horovod.py`` hides an installed Horovod.
Unlike an entry in ``sys.modules``, that also reaches the processes that a script starts, such as
the workers of a ``DataLoader``, which import the script again.
"""

import importlib
import importlib.util
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

from hpc_dl.cluster.launcher_env import AS_HOROVOD, runs_as_horovod

_DIRECTORY = os.path.dirname(os.path.abspath(__file__))
#: Horovod's packages that have a counterpart of the same name. ``hpc_dl.data`` is unrelated.
_PACKAGES = ("common", "keras", "runner", "tensorflow", "torch")


def install() -> None:
    """Replace Horovod in this process and its children, if ``HPC_DL_AS_HOROVOD`` requests it."""
    if not runs_as_horovod():
        return
    importlib.import_module("hpc_dl.launch.rank.keras2_recipe")  # After a failure, it is too late.
    HorovodFinder.register()
    sys.path.insert(1, _DIRECTORY)  # The first entry is the script's directory.
    inherited = os.environ.get("PYTHONPATH", "")
    os.environ["PYTHONPATH"] = _DIRECTORY + (os.pathsep + inherited if inherited else "")


class HorovodFinder:
    """An import finder that resolves ``horovod.NAME`` to the module ``hpc_dl.NAME`` itself."""

    @classmethod
    def register(cls) -> None:
        """Put this finder before all others."""
        if cls not in sys.meta_path:
            sys.meta_path.insert(0, cls)

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a Horovod module, without importing its counterpart."""
        if name == "horovod":
            return PathFinder.find_spec(name, [_DIRECTORY])
        package, _, rest = name.partition(".")
        if package != "horovod" or rest.partition(".")[0] not in _PACKAGES:
            return None
        counterpart = importlib.util.find_spec(f"hpc_dl.{rest}")
        if counterpart is None:
            return None
        loader: Any = _AliasLoader()
        is_package = counterpart.submodule_search_locations is not None
        return ModuleSpec(name, loader, origin=counterpart.origin, is_package=is_package)


class _AliasLoader:
    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module creation."""

    def exec_module(self, module: ModuleType) -> None:
        # `import` returns whatever is in sys.modules afterwards. Executing the adapter again under
        # Horovod's name would duplicate its classes and state.
        name = module.__name__
        sys.modules[name] = importlib.import_module("hpc_dl" + name.removeprefix("horovod"))


def explain_import_error(error: BaseException) -> None:
    """Add the remedy to the message of a failed import of Horovod that has caused ``error``."""
    seen: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in seen:
        if isinstance(cause, ImportError) and (remedy := _remedy(cause)):
            first, newline, rest = str(cause).partition("\n")  # Summaries show the first line.
            cause.msg = f"{first.rstrip('.')}. {remedy}{newline}{rest}"
            return
        seen.append(cause)
        cause = cause.__cause__ or cause.__context__


def _remedy(error: ImportError) -> str:
    is_missing = (error.name or "").partition(".")[0] == "horovod"
    if HorovodFinder in sys.meta_path:
        unknown = "hpc_dl has no counterpart of this part of Horovod; it needs Horovod itself"
        return f"{unknown}, without --as-horovod" if is_missing else ""
    # Horovod may be installed, but built for another framework or another version of it.
    is_broken = "Extension horovod." in str(error) or "/horovod/" in (error.path or "")
    if not (is_missing or is_broken):
        return ""
    return (
        "To run this script on hpc_dl instead of Horovod, pass --as-horovod to `hpc-dl launch` or "
        f"`hpc-dl submit`, or set {AS_HOROVOD}=1"
    )
