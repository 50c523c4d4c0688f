"""Register the backend ``hpc_dl`` of ``torch.distributed``, and let Accelerate train on CPUs.

``import torch`` loads this module, by an entry point, in every process of an environment that has
this package. So it imports little, and torch is there already.
"""

import functools
import os
import re
from collections.abc import MutableMapping
from datetime import timedelta
from importlib import import_module, metadata
from typing import Any

from hpc_dl.errors import OptionError

#: The name for ``torch.distributed.init_process_group``.
NAME = "hpc_dl"
#: Set to ``hpc_dl``, scripts use this backend where they name gloo, or none.
DDP_BACKEND = "HPC_DL_DDP_BACKEND"


def check_autoload() -> None:
    """Refuse to replace gloo where ``import torch`` does not load this module.

    Raises:
        OptionError: the message says why, and what helps.
    """
    try:
        version = metadata.version("torch")
    except metadata.PackageNotFoundError:
        return  # the script will say so
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < (2, 5):
        reason = f"torch {version} loads no backends; 2.5 and later do"
    elif os.environ.get("TORCH_DEVICE_BACKEND_AUTOLOAD", "1") != "1":
        reason = "TORCH_DEVICE_BACKEND_AUTOLOAD=0 forbids that torch loads it; unset it"
    elif not metadata.entry_points(group="torch.backends", name=NAME):
        reason = "hpc_dl was installed by an earlier version; run the same `pip install` again"
    else:
        return
    raise OptionError(
        f"--ddp-backend {NAME}: {reason}. Or write `import hpc_dl.torch` and "
        f"`init_process_group({NAME!r})` in the script"
    )


def register() -> None:
    """Let ``init_process_group("hpc_dl")`` find the backend; again, this does nothing."""
    import torch.distributed as dist

    use_cpus_in_accelerate(os.environ)
    if not dist.is_available() or NAME in dist.Backend.backend_list:
        return
    dist.Backend.register_backend(NAME, _create, extended_api=True, devices=["cpu"])
    dist.Backend._plugins = _Plugins(dist.Backend._plugins)
    _allow_monitored_barrier(dist)
    if os.environ.get(DDP_BACKEND) == NAME:
        _replace_gloo(dist)


class _Plugins(dict[str, Any]):
    """The backends by name; lists only those of others.

    Where there are any, torch forgets to make gloo the default backend of a process group for
    ``cpu:gloo`` or ``cpu:gloo,xpu:xccl``. Scripts that do not use this one should not notice it.
    """

    def keys(self) -> Any:
        return dict.fromkeys(name for name in self if name != NAME.upper()).keys()


def use_cpus_in_accelerate(environ: MutableMapping[str, str]) -> None:
    """Tell Accelerate to use the CPUs if ranks of this package's launchers see no other device.

    Otherwise each of its ranks trains alone, and says nothing. The same holds for Transformers.
    """
    if "HPC_DL_LAUNCH_VARIABLES" not in environ or environ.get("WORLD_SIZE", "1") == "1":
        return
    import torch

    # In torch 2.6 and 2.7 torch.accelerator starts the GPU to count, and no process that this one
    # forks could use it.
    modules = [getattr(torch, kind) for kind in ("cuda", "xpu") if hasattr(torch, kind)]
    # Other packages may bring their devices only after this.
    has_gpu = any(module.device_count() for module in modules)
    if not has_gpu and len(metadata.entry_points(group="torch.backends")) <= 1:
        environ.setdefault("ACCELERATE_USE_CPU", "true")


def _create(options: Any, given: Any) -> Any:
    # By its name, as `hpc_dl.torch` imports this module.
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
    """Let process groups of scripts that name gloo, or no backend, be of this one."""
    dist.Backend.default_device_backend_map["cpu"] = NAME
    init = dist.init_process_group

    @functools.wraps(init)
    def init_process_group(backend: str | None = None, *arguments: Any, **options: Any) -> None:
        init(backend and re.sub("gloo", NAME, backend, flags=re.I), *arguments, **options)

    for module in (dist, dist.distributed_c10d):
        module.init_process_group = init_process_group
