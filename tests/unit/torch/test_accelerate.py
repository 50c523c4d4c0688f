"""Accelerate trains on CPUs, too."""

import pytest
import torch

from hpc_dl.torch_backend import use_cpus_in_accelerate

pytestmark = pytest.mark.system


RANK = {"HPC_DL_LAUNCH_VARIABLES": "RANK WORLD_SIZE", "WORLD_SIZE": "2"}


@pytest.mark.parametrize(
    ("environ", "devices", "found"),
    [
        (RANK, 0, "true"),
        (RANK, 1, None),
        ({**RANK, "WORLD_SIZE": "1"}, 0, None),
        ({"WORLD_SIZE": "2"}, 0, None),  # of torchrun
        ({**RANK, "ACCELERATE_USE_CPU": "false"}, 0, "false"),
    ],
)
def test_accelerate_is_told_to_use_cpus_where_ranks_have_nothing_else(
    monkeypatch: pytest.MonkeyPatch, environ: dict[str, str], devices: int, found: str | None
) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: devices)
    variables = dict(environ)
    use_cpus_in_accelerate(variables)
    assert variables.get("ACCELERATE_USE_CPU") == found
