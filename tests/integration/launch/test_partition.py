"""A job continues without a host that has lost its network; on three hosts."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from launches import lend_hosts
from network_hosts import Hosts
from waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

ROOT = Path(__file__).parents[3]


@pytest.fixture
def three() -> Iterator[Hosts]:
    yield from lend_hosts(3, "1gbit")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_job_continues_without_a_disconnected_host(three: Hosts, tmp_path: Path) -> None:
    """Each host runs a rank and a server."""
    command = [
        *(sys.executable, "-m", "hpc_dl.cli", "launch", "--hosts", "h1:1,h2:1,h3:1"),
        *("--servers", "3", "--timeout", "360", ROOT / "jobs" / "digits.py", "--epochs", "8"),
        *("--strategy", "parameter_server:replicas=1", "--run-dir", tmp_path / "run"),
    ]
    with (tmp_path / "out").open("w") as out:
        job = subprocess.Popen(
            [str(word) for word in command],
            cwd=tmp_path,
            env={**os.environ, "HPC_DL_SSH": str(three.agent)},
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
        )
        output = (tmp_path / "out").read_text
        try:
            assert wait_until(lambda: "epoch 2/8" in output() or job.poll() is not None, 180), (
                output()
            )
            three.cut(1)
            cut = time.monotonic()
            assert job.wait(180) == 0, output()
        finally:
            job.kill()
            job.wait()
    print(output(), time.monotonic() - cut)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["world_size"] == 2
    assert summary["test_accuracy"] >= 0.96
    assert "rank 1 is lost (it sent no heartbeat for" in output()
