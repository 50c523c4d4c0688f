"""Refuse a Lightning ``Trainer`` or ``Fabric`` with which each rank of a job would train alone.

With ``devices="auto"``, Lightning picks its single-device strategy whenever a process sees at most
one GPU, and ignores ``WORLD_SIZE``. Such scripts import nothing of this package, so the launcher
installs the check.
"""

import functools
import inspect
import logging
import os
from types import ModuleType
from typing import Any

from hpc_dl.core.import_hooks import when_imported
from hpc_dl.errors import LaunchError
from hpc_dl.health import independent_ranks

log = logging.getLogger("hpc_dl")

#: Module, the class in it that chooses the strategy, and the class that users call.
_CONNECTORS = (
    (
        "lightning.pytorch.trainer.connectors.accelerator_connector",
        "_AcceleratorConnector",
        "Trainer",
    ),
    (
        "pytorch_lightning.trainer.connectors.accelerator_connector",
        "_AcceleratorConnector",
        "Trainer",
    ),
    ("lightning.fabric.connector", "_Connector", "Fabric"),
    ("lightning_fabric.connector", "_Connector", "Fabric"),
)


def install() -> None:
    """Check every ``Trainer`` and ``Fabric`` that this process creates. Imports no Lightning."""
    for module, connector, name in _CONNECTORS:
        when_imported(module, functools.partial(_guard, connector, name))


def _guard(connector: str, name: str, module: ModuleType) -> None:
    kind: Any = getattr(module, connector, None)
    if kind is None:
        return
    init = kind.__init__

    @functools.wraps(init)
    def checked_init(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        given = inspect.signature(init).bind(self, *args, **kwargs).arguments
        is_alone = type(self.strategy).__name__ == "SingleDeviceStrategy"
        if is_alone and given.get("strategy", "auto") == "auto":
            _check(name, given.get("devices", "auto"))

    kind.__init__ = checked_init


def _check(name: str, devices: object) -> None:
    size = int(os.environ.get("WORLD_SIZE", "1"))
    if size == 1:
        return
    local_size = int(os.environ.get("LOCAL_WORLD_SIZE", size))
    remedy = f"Pass devices={local_size}, num_nodes={size // local_size}"
    if name == "Trainer":
        remedy += ", or import hpc_dl.lightning and pass strategy='hpc_dl'"
    if devices in ("auto", -1, "-1"):
        raise LaunchError(
            f"{name}(devices={devices!r}) chose a single device, so each of the {size} ranks would "
            f"train its own model. {remedy}. If the ranks are meant to be independent, pass "
            "devices=1"
        )
    # Lightning recommends a single-device Trainer on rank 0 for testing, which needs no warning.
    if os.environ.get("RANK") == "1":
        independent_ranks.check.is_settled = True
        log.warning(
            "%s(devices=%r): each of the %d ranks works alone, with its own model. %s to train "
            "one model",
            name,
            devices,
            size,
            remedy,
        )
