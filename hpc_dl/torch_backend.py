"""Register the ``torch.distributed`` backend ``hpc_dl``, and let Accelerate train on CPUs.

``import torch`` loads this module through an entry point, in every process of an environment in
which hpc_dl is installed. It therefore imports as little as possible, and its patches of
``torch.distributed`` cannot live in ``hpc_dl.torch``.
"""

import functools
import os
import re
from collections.abc import MutableMapping
from datetime import timedelta
from importlib import import_module, metadata
from typing import Any

from hpc_dl.errors import OptionError

#: The backend name to pass to ``torch.distributed.init_process_group``.
NAME = "hpc_dl"
#: If this variable is ``hpc_dl``, scripts that request gloo, or no backend, get this one.
DDP_BACKEND = "HPC_DL_DDP_BACKEND"


def check_autoload() -> None:
    """Check that ``import torch`` loads this module, which replacing gloo requires.

    Raises:
        OptionError: It does not; the message gives the reason and the remedy.
    """
    try:
        version = metadata.version("torch")
    except metadata.PackageNotFoundError:
        return  # The script reports the missing package itself.
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < (2, 5):
        reason = f"torch {version} does not autoload backends; 2.5 and later do"
    elif os.environ.get("TORCH_DEVICE_BACKEND_AUTOLOAD", "1") != "1":
        reason = "TORCH_DEVICE_BACKEND_AUTOLOAD=0 prevents torch from loading it; unset it"
    elif not metadata.entry_points(group="torch.backends", name=NAME):
        reason = "hpc_dl was installed by an earlier version; run the same `pip install` again"
    else:
        return
    raise OptionError(
        f"--ddp-backend {NAME}: {reason}. Or write `import hpc_dl.torch` and "
        f"`init_process_group({NAME!r})` in the script"
    )


def register() -> None:
    """Register the backend for ``init_process_group("hpc_dl")``. Repeated calls do nothing."""
    import torch.distributed as dist

    use_cpus_in_accelerate(os.environ)
    if "HPC_DL_TASK" in os.environ:  # No worker runs the processes of a shell script or mp.spawn.
        import_module("hpc_dl.health.sweep_guard").install()
    if not dist.is_available() or NAME in dist.Backend.backend_list:
        return
    dist.Backend.register_backend(NAME, _create, extended_api=True, devices=["cpu"])
    dist.Backend._plugins = _Plugins(dist.Backend._plugins)
    _allow_monitored_barrier(dist)
    if os.environ.get(DDP_BACKEND) == NAME:
        _replace_gloo(dist)


class _Plugins(dict[str, Any]):
    """The registry of third-party backends, which hides ours from ``keys()``.

    If any plugin is listed, torch does not make gloo the default backend of a process group created
    with ``cpu:gloo`` or ``cpu:gloo,xpu:xccl``. Scripts that do not use our backend must not be
    affected.
    """

    def keys(self) -> Any:
        return dict.fromkeys(name for name in self if name != NAME.upper()).keys()


def use_cpus_in_accelerate(environ: MutableMapping[str, str]) -> None:
    """Configure Accelerate for CPU training in launched ranks that see no accelerator.

    Otherwise each rank of an Accelerate or Transformers script silently trains alone.
    """
    if "HPC_DL_LAUNCH_VARIABLES" not in environ or environ.get("WORLD_SIZE", "1") == "1":
        return
    import torch

    # In torch 2.6 and 2.7, torch.accelerator initializes the GPU to count devices, after which
    # forked processes cannot use it.
    modules = [getattr(torch, kind) for kind in ("cuda", "xpu") if hasattr(torch, kind)]
    # Other packages may register their devices only after this call.
    has_gpu = any(module.device_count() for module in modules)
    if not has_gpu and len(metadata.entry_points(group="torch.backends")) <= 1:
        environ.setdefault("ACCELERATE_USE_CPU", "true")


def _create(options: Any, given: Any) -> Any:
    # Imported by name, because `hpc_dl.torch` imports this module.
    return import_module("hpc_dl.torch.backend.process_group").create(options, given)


def _allow_monitored_barrier(dist: Any) -> None:
    """Let ``monitored_barrier``, which checks the backend's name, use the Gloo inside ours."""
    original = dist.monitored_barrier

    @functools.wraps(original)
    def monitored_barrier(
        group: Any = None, timeout: Any = None, wait_all_ranks: bool = False
    ) -> Any:
        used = dist.group.WORLD if group is None else group
        if getattr(used, "getBackendName", str)() != NAME:
            return original(group, timeout, wait_all_ranks)
        if isinstance(timeout, float):
            timeout = timedelta(seconds=timeout)
        timeout = dist.default_pg_timeout if timeout is None else timeout
        return used.monitored_barrier(timeout, wait_all_ranks=wait_all_ranks)

    for module in (dist, dist.distributed_c10d):
        module.monitored_barrier = monitored_barrier


def _replace_gloo(dist: Any) -> None:
    """Use this backend for process groups that request gloo or no backend."""
    dist.Backend.default_device_backend_map["cpu"] = NAME
    init = dist.init_process_group

    @functools.wraps(init)
    def init_process_group(backend: str | None = None, *arguments: Any, **options: Any) -> None:
        init(backend and re.sub("gloo", NAME, backend, flags=re.I), *arguments, **options)

    for module in (dist, dist.distributed_c10d):
        module.init_process_group = init_process_group
