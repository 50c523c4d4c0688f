"""A job that Slurm stops loses no step, whatever children its ranks have."""

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from disturbances import log_of
from slurm_cluster import ROOT, TIMEOUT, Cluster
from waiting import wait_until

from hpc_dl.launch.slurm import record

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

#: Prints how often it has received the request, and whether its child has survived that.
COUNTS = """\
import os, signal, subprocess, sys, time
received = []
signal.signal(signal.SIGUSR1, lambda *_: received.append(1))
child = subprocess.Popen(["sleep", "600"])
print("waiting", flush=True)
while not received:
    time.sleep(0.05)
time.sleep(2)
print(f"received {len(received)}, child {child.poll()}", flush=True)
child.kill()
"""


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    yield importlib.import_module("stopping")
    for name in ("stopping", "printing"):
        sys.modules.pop(name)


def test_two_ranks_with_loader_workers_save_on_scancel(cluster: Cluster, bench: Any) -> None:
    (outcome,) = bench.measure(cluster, "scancel", [("loader workers", True)], ranks=2)
    assert outcome.lost == 0, outcome.log


@pytest.mark.slow
@pytest.mark.parametrize(
    "event", ["time limit", "scancel", "preemption with grace", "preemption without grace"]
)
def test_no_step_is_lost(cluster: Cluster, bench: Any, event: str) -> None:
    for outcome in bench.measure(cluster, event, [(script, True) for script in bench.SCRIPTS]):
        assert (outcome.lost, outcome.is_requeued) == (0, event != "scancel"), outcome.log


@pytest.mark.parametrize(
    "per", ["job", *(pytest.param(per, marks=pytest.mark.slow) for per in ("", "rank", "node"))]
)
def test_the_request_arrives_once_and_spares_the_children(
    cluster: Cluster, tmp_path: Path, per: str
) -> None:
    run = tmp_path / "run"
    (tmp_path / "train.py").write_text(COUNTS)
    # Like Apptainer, the task on the second node has none of Slurm's variables.
    task = "[[ $SLURM_PROCID == 0 ]] || exec -c python3 train.py; exec python3 train.py"
    command = f"srun bash -c '{task}'" if per == "job" else "python3 train.py"
    (tmp_path / "job.sh").write_text(f"#!/bin/bash\n{command}\n")
    script = ("job.sh", "--shell-per", per) if per else ("train.py",)
    options = ("--set", "preflight=false", "--set", "restarts=0", "--run-dir", "run")
    cluster.submit(tmp_path, *script, "--nodes", 2, "--tasks-per-node", 1, *options)
    assert wait_until(lambda: log_of(run).count("waiting") == 2, TIMEOUT), log_of(run)
    cluster.slurm("scancel", "--batch", "--signal=USR1", record.read(run).jobs[0])
    assert wait_until(lambda: record.ending(run) is not None, TIMEOUT), log_of(run)
    assert log_of(run).count("received 1, child None") == 2, log_of(run)
    assert record.outcome(run) == "stopped", log_of(run)
