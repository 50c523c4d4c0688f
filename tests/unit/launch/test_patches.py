"""The launcher's check of Lightning, on a stand-in for its connector."""

import pytest

from hpc_dl.errors import LaunchError
from hpc_dl.launch.rank import lightning_guard as patches

pytestmark = pytest.mark.system


class SingleDeviceStrategy:
    pass


def test_ranks_that_would_train_alone_are_refused_unless_they_ask_for_it(monkeypatch):
    class Connector:
        def __init__(self, devices="auto", strategy="auto"):
            self.strategy = SingleDeviceStrategy()

    for name, value in {"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "RANK": "0"}.items():
        monkeypatch.setenv(name, value)
    patches._guard(Connector, "Trainer")
    with pytest.raises(LaunchError, match="Pass devices=2, num_nodes=2"):
        Connector()
    Connector(devices=1)
    Connector(strategy="single_device")
