"""Programs that tests start load large modules when they use them, not when something names them.

An optimizer of torch imports ``torch._dynamo``, 2 s of processor time on every rank, to call two
functions that do nothing outside of compiled code. Keras and TensorFlow import what draws pictures,
filters sound and converts models for telephones, 3 s. A quarter of the rest goes to the garbage
collector, which searches the objects of the frameworks again and again, and once more at the exit.
``tests/conftest.py`` puts this folder on ``PYTHONPATH``, where Python finds this file when it
starts. Users have none of these changes, so tests with the marker ``unmodified_torch`` turn them
all off with ``HPC_DL_TEST_UNMODIFIED=1``.

With ``HPC_DL_TEST_DEVICE=sim``, importing torch also installs the simulated accelerator.
"""

import gc
import os
import sys
from collections.abc import Callable, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from threading import RLock
from types import FrameType, ModuleType, SimpleNamespace
from typing import Any

#: What the import system and ``inspect`` read of all modules.
METADATA = {"__class__", "__dict__", "__file__", "__name__", "__spec__"}


def _disable(function: Any = None, *_: Any, **__: Any) -> Any:
    """Leave a function as it is, also one that is decorated with ``disable()``."""
    return _disable if function is None else function


#: Modules that are loaded late, with what acts as theirs until then: what optimizers,
#: ``init_process_group`` and Lightning take does nothing where nothing was compiled.
LATE: dict[str, dict[str, Any]] = {
    "torch._dynamo": {
        "disable": _disable,
        "graph_break": lambda: None,
        "OptimizedModule": type("OptimizedModule", (), {}),  # Lightning asks for its instances.
        "trace_rules": SimpleNamespace(clear_lru_cache=lambda: None),
    },
    # How operations act on tensors without data; most do without it.
    "torch._meta_registrations": {},
    "matplotlib.pyplot": {},
    "scipy.signal": {},
}
#: Modules that need one of these, loaded before them, without naming it.
SILENT_USERS = {
    "torch._meta_registrations": (
        "torch._dynamo",
        "torch.distributed.pipelining",
        "torch.distributed.tensor",
        "torch.utils._content_store",
        "transformers",
    )
}
#: Packages that these modules import if they are installed, and go on without.
UNNEEDED = {
    "sklearn": ("keras.src.wrappers.",),
    "jax": ("keras.src.callbacks.", "tensorflow.lite."),
}
#: What these make when they are imported stays until the exit. Scripts import them first, so that
#: their own objects, and those of this package, are collected as usual.
PERMANENT = ("torch", "tensorflow", "keras")

_lock = RLock()


class LoadingModule(ModuleType):
    """A module while it is loaded: other threads wait for it."""

    def __getattribute__(self, name: str) -> Any:
        with _lock:
            return super().__getattribute__(name)


class LazyModule(ModuleType):
    """A module before anything else is taken from it."""

    def __getattribute__(self, name: str) -> Any:
        if name in METADATA:
            return super().__getattribute__(name)
        # A submodule is about to be imported if this is asked for there; else something is taken.
        if name == "__path__" and sys._getframe(1).f_code.co_name != "_find_and_load_unlocked":
            return super().__getattribute__(name)
        known = LATE[super().__getattribute__("__name__")]
        if name in known:
            return known[name]
        with _lock:
            if self.__class__ is LazyModule:
                _load_for(super().__getattribute__("__name__"))
                self.__class__ = LoadingModule
                self.__loader__.loader.exec_module(self)
                self.__class__ = ModuleType
        return getattr(self, name)


def _load_for(user: str) -> None:
    """Load what a module needs that is about to be loaded itself."""
    for name, users in SILENT_USERS.items():
        if user in users and name in sys.modules:
            getattr(sys.modules[name], "__all__", None)


def _prepare_generators() -> None:
    """Let scripts make a ``torch.Generator``, which this module prepares in newer versions."""
    core = sys.modules["torch._C"]
    if hasattr(core, "_set_generator_metaclass"):
        try:
            from torch._custom_class_base import CustomClassBaseMeta as Metaclass
        except ImportError:  # before torch 2.14
            from torch._opaque_base import OpaqueBaseMeta as Metaclass

        core._set_generator_metaclass(Metaclass)


def _importer() -> str:
    """Return the name of the module whose import statement runs now."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and frame.f_globals.get("__name__", "").startswith("importlib."):
        frame = frame.f_back
    return "" if frame is None else str(frame.f_globals.get("__name__"))


class LazyLoader(Loader):
    """Leaves the loading to ``LazyModule``."""

    def __init__(self, loader: Any):
        self.loader = loader

    def exec_module(self, module: ModuleType) -> None:
        """Let the module load itself later."""
        if module.__name__ == "torch._meta_registrations":
            _prepare_generators()
        module.__class__ = LazyModule


def _install_simulator() -> None:
    """Import ``tests/support/simulator``, without leaving the other test modules on the path."""
    support = os.path.dirname(os.path.dirname(__file__))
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


class SimulatorFinder(MetaPathFinder):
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


class LazyFinder(MetaPathFinder):
    """Finds these modules."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return how one of them is loaded later, if it is installed."""
        if name not in LATE:
            _load_for(name)
        if name in UNNEEDED and _importer().startswith(UNNEEDED[name]):
            raise ModuleNotFoundError(f"{name} is left out, see {__file__}", name=name)
        spec = PathFinder.find_spec(name, path) if name in LATE or name in PERMANENT else None
        if spec is not None and name in LATE:
            spec.loader = LazyLoader(spec.loader)
        elif spec is not None and spec.loader is not None:
            _after_loading(spec.loader, gc.freeze)
        return spec


if not os.environ.get("HPC_DL_TEST_UNMODIFIED"):
    sys.meta_path.insert(0, LazyFinder())
    gc.set_threshold(50_000)
if os.environ.get("HPC_DL_TEST_DEVICE") == "sim":
    sys.meta_path.insert(0, SimulatorFinder())
