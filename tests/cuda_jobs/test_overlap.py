"""The bytes that reach NCCL during backward, and the peak memory, in eager mode and compiled."""

import json
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs("mock_gpus")]


#: The most MiB that a compiled step may take. DDP with bucket views takes 220.
PEAKS = {"DistributedOptimizer": 220.5, "ZeRO-1": 200.5, "ZeRO-2": 200.5}
OTHERS = "2 passes per step", "ZeRO-1, gather_during_forward", "ZeRO-2, bf16", "int8", "PowerSGD"


@pytest.mark.parametrize(
    "ways",
    [
        ("DistributedOptimizer", "ZeRO-1", "bf16"),
        ("ZeRO-2", *OTHERS),
    ],
    ids=["common", "others"],
)
def test_most_bytes_are_sent_during_backward(hpc_dl, tmp_path, ways):
    script = Path(__file__).parents[2] / "benchmarks" / "overlap.py"
    hpc_dl("launch", "-n", 2, script, "--json", "found.json", *ways)
    found = json.loads((tmp_path / "found.json").read_text())
    for way in ways:
        (eager_share, _, eager_loss), (share, peak, loss) = found[way]
        assert min(eager_share, share) >= 0.85, way
        assert peak <= PEAKS.get(way, peak), way
        assert loss == pytest.approx(eager_loss, rel=1e-4), way
