"""Refuse a Lightning script whose ranks would each train alone. Tested on Lightning 2.4 and 2.6.

The launcher installs these patches without importing torch or Lightning.
"""

import functools
import inspect
import logging
import os
from typing import Any

from hpc_dl.core.patching import patch
from hpc_dl.errors import LaunchError
from hpc_dl.health import independent_ranks

log = logging.getLogger("hpc_dl")


def guard_lightning() -> None:
    """Refuse a ``Trainer`` or ``Fabric`` with which each rank of a job would train alone.

    With ``devices="auto"``, Lightning picks its single-device strategy whenever a process sees at
    most one GPU, and ignores ``WORLD_SIZE``.
    """
    _guard_trainer.install()
    _guard_fabric.install()


@patch(
    "lightning.pytorch",
    "pytorch_lightning",
    replaces=["trainer.connectors.accelerator_connector._AcceleratorConnector.__init__"],
    feature="the check that the ranks of a Trainer train one model",
)
def _guard_trainer(package: Any) -> None:
    _guard(package.trainer.connectors.accelerator_connector._AcceleratorConnector, "Trainer")


@patch(
    "lightning.fabric",
    "lightning_fabric",
    replaces=["connector._Connector.__init__"],
    feature="the check that the ranks of a Fabric train one model",
)
def _guard_fabric(package: Any) -> None:
    _guard(package.connector._Connector, "Fabric")


def _guard(kind: Any, name: str) -> None:
    """Wrap the class that chooses the strategy for the class ``name``, which users call."""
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
