"""With ``HPC_DL_TEST_DEVICE=sim``, importing torch also installs the simulated accelerator.

With ``HPC_DL_TEST_OMISSIONS=FILE``, warnings about omissions are also appended to that file.
In every process, full garbage collections are rarer, so that frameworks are imported sooner.
Python runs this file at its start if the directory is on ``PYTHONPATH``.
"""

import gc
import os
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


def _install_simulator() -> None:
    """Import ``tests/support/simulator``, without leaving the other test modules on the path."""
    support = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
    sys.path.insert(0, support)
    try:
        import simulator
    finally:
        sys.path.remove(support)
    simulator.install()


def _after_loading(loader: Any, action: Callable[[], None]) -> None:
    """Call ``action`` when a loader has run its module."""
    load = loader.exec_module

    def exec_module(module: ModuleType) -> None:
        load(module)
        action()

    loader.exec_module = exec_module


class SimulatorFinder:
    """Installs the simulated accelerator when torch has been imported."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return what the other finders say of torch."""
        if name != "torch":
            return None
        others = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next(filter(None, (finder.find_spec(name, path) for finder in others)), None)
        if spec is not None:
            _after_loading(spec.loader, _install_simulator)
        return spec


# Full collections find almost nothing during imports, but take a tenth of their time. Young objects
# are collected as usual, and so is everything at exit.
gc.set_threshold(*gc.get_threshold()[:2], 200)

if os.environ.get("HPC_DL_TEST_DEVICE") == "sim":
    sys.meta_path.insert(0, SimulatorFinder())

if omissions := os.environ.get("HPC_DL_TEST_OMISSIONS"):
    import logging

    def _record(record: logging.LogRecord) -> bool:
        with open(omissions, "a") as file:
            print(*sys.argv, f"(in {os.getcwd()}):", record.getMessage(), file=file)
        return True

    logging.getLogger("hpc_dl.omissions").addFilter(_record)
