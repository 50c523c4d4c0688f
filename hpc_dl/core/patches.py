"""Patches of Python and PyTorch that are needed below the adapters. Tested on torch 2.6 to 2.16.

``import torch`` loads this module through ``hpc_dl.torch_backend``, so it imports only modules of
the standard library that torch loads anyway.
"""

import functools
import re
import sys
import traceback
from collections.abc import Callable
from datetime import timedelta
from typing import Any, NoReturn

# --- sys.exit -------------------------------------------------------------------------


class _TrackedExit(SystemExit):
    """Raised by ``sys.exit``, to detect whether the exit was caught or terminated the program.

    Python calls no hook for ``SystemExit``. If it is not caught, the interpreter releases it when
    no frame of the program is left.
    """

    callback: Callable[[object], None]

    def __del__(self) -> None:
        if sys._getframe().f_back is None:
            _TrackedExit.callback(self.code)


def on_uncaught_exit(callback: Callable[[object], None]) -> None:
    """Call ``callback`` with the argument of the ``sys.exit`` that ends the program."""
    _TrackedExit.callback = callback
    sys.exit = _exit


def _exit(status: Any = None, /) -> NoReturn:
    """Raise ``SystemExit``, like the built-in ``sys.exit``."""
    raise _TrackedExit(status)


# --- the choice of a GPU --------------------------------------------------------------


@functools.cache
def initialize_cuda_first() -> None:
    """Make pinning and new streams run the deferred calls of ``torch.cuda``, as other uses do.

    They would create a context on GPU 0 otherwise. The first use of a GPU removes the patch.
    """
    torch = sys.modules["torch"]
    _initialize_before(torch.Tensor, "pin_memory")
    _initialize_before(torch.cuda.Stream, "__new__")


def _initialize_before(owner: type, name: str) -> None:
    cuda, method, own = sys.modules["torch"].cuda, getattr(owner, name), vars(owner).get(name)

    @functools.wraps(method)
    def initializing(*arguments: Any, **options: Any) -> Any:
        cuda.init()
        return method(*arguments, **options)

    setattr(owner, name, initializing)
    cuda._lazy_call(lambda: delattr(owner, name) if own is None else setattr(owner, name, own))


def is_choosing_device(module: Any) -> bool:
    """Return whether torch is initializing the accelerator for the script's own ``set_device``.

    The local rank's GPU may then be another rank's. torch passes nothing to its deferred calls, so
    only the stack can tell.
    """
    setters = (module.set_device, sys.modules["torch"].accelerator.set_device_index)
    codes = [getattr(setter, "__code__", None) for setter in setters]
    return any(frame.f_code in codes for frame, _ in traceback.walk_stack(sys._getframe()))


# --- torch.distributed ----------------------------------------------------------------


class _Plugins(dict[str, Any]):
    """The registry of third-party backends, which hides one of them from ``keys()``."""

    hidden = ""

    def keys(self) -> Any:
        return dict.fromkeys(name for name in self if name != self.hidden).keys()


def hide_backend(dist: Any, name: str) -> None:
    """Keep a registered backend from affecting scripts that do not use it.

    If any plugin is listed, torch does not make gloo the default backend of a process group created
    with ``cpu:gloo`` or ``cpu:gloo,xpu:xccl``.
    """
    plugins = dist.Backend._plugins = _Plugins(dist.Backend._plugins)
    plugins.hidden = name.upper()


def allow_monitored_barrier(dist: Any, name: str) -> None:
    """Let ``monitored_barrier``, which checks the backend's name, use the Gloo inside ours."""
    original = dist.monitored_barrier

    @functools.wraps(original)
    def monitored_barrier(
        group: Any = None, timeout: Any = None, wait_all_ranks: bool = False
    ) -> Any:
        used = dist.group.WORLD if group is None else group
        if getattr(used, "getBackendName", str)() != name:
            return original(group, timeout, wait_all_ranks)
        if isinstance(timeout, float):
            timeout = timedelta(seconds=timeout)
        timeout = dist.default_pg_timeout if timeout is None else timeout
        return used.monitored_barrier(timeout, wait_all_ranks=wait_all_ranks)

    for module in (dist, dist.distributed_c10d):
        module.monitored_barrier = monitored_barrier


def replace_gloo(dist: Any, name: str) -> None:
    """Use the backend ``name`` for process groups that request gloo or no backend."""
    dist.Backend.default_device_backend_map["cpu"] = name
    init = dist.init_process_group

    @functools.wraps(init)
    def init_process_group(backend: str | None = None, *arguments: Any, **options: Any) -> None:
        init(backend and re.sub("gloo", name, backend, flags=re.I), *arguments, **options)

    for module in (dist, dist.distributed_c10d):
        module.init_process_group = init_process_group
