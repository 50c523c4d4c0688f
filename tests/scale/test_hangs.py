"""Hang diagnosis at 8,192 ranks: bounded messages, file system calls, threads and output."""

from pathlib import Path

import pytest
from fake_monitors import FakeJob
from harness.components import missing

from hpc_dl.core.resources import raise_open_file_limit
from hpc_dl.health.coordinator import MAX_STATUS_RATE
from scale.harness import PER_NODE, measured

pytestmark = pytest.mark.system


@pytest.mark.parametrize("size", [64, pytest.param(8192, marks=pytest.mark.slow)])
def test_one_hung_rank_among_many(tmp_path: Path, size: int) -> None:
    nodes, seconds = size // PER_NODE, 30
    if raise_open_file_limit(3 * nodes) < 3 * nodes:
        missing(f"{3 * nodes} open files are not allowed; raise `ulimit -Hn`")
    with measured(tmp_path) as usage, FakeJob(tmp_path, nodes, PER_NODE, timeout=20) as job:
        job.nodes[-1].odd = {size - 3: ("gil", "train.py:41")}
        job.run(seconds)
        assert job.coordinator.ended.ranks == (size - 3,)
    hang = job.coordinator.ended
    assert hang.message.startswith(f"rank {size - 3} on n{nodes - 1} has been at train.py:41")
    assert hang.message.endswith(f"; {size - 1:,} ranks wait in all_reduce #812")
    assert (tmp_path / hang.stacks).stat().st_size < 1000
    assert sum(node.statuses for node in job.nodes) <= nodes + MAX_STATUS_RATE * seconds
    # Two surveys and the kill; the first node also prints, and each learns its interval.
    assert max(len(node.received) for node in job.nodes) <= 8
    # Besides two diagnoses, the coordinator only looks for requests once a second.
    assert sum(usage.files.values()) - usage.files["os.listdir"] <= 20
