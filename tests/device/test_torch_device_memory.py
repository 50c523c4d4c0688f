"""The monitor reads a rank's device memory from another thread."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from hpc_dl.health.memory_usage import device_memory

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]


def test_the_reserved_memory_is_reported(device):
    if device.type == "cpu":
        pytest.skip("needs an accelerator")
    kept = torch.empty(1 << 22, dtype=torch.uint8, device=device)
    with ThreadPoolExecutor(1) as other:
        found = other.submit(device_memory).result()
    assert found is not None
    assert kept.numel() <= found.used <= found.peak <= found.total
