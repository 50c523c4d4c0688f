"""The memory of a language model's loss at its real size, from CUDA's caching allocator."""

import re
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs("mock_gpus")]


def test_the_chunked_loss_takes_at_most_a_quarter(hpc_dl):
    script = Path(__file__).parents[2] / "benchmarks" / "mesh.py"
    variables = {"MOCK_GPU_COMPUTE": "0", "MOCK_GPU_MEGABYTES": "40000"}
    variables["MOCK_GPU_LARGEST_COPY"] = "16384"
    output = hpc_dl("launch", "-n", 2, script, "loss", **variables)
    rows = re.findall(r"(?:autocast|=2)\W+([\d.]+)\W+([\d.]+)", output)
    assert len(rows) == 3
    for whole, chunked in rows:
        assert float(chunked) <= float(whole) / 4
