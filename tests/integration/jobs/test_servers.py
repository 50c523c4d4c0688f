"""A job with servers of its own continues, and learns, when members are killed or hang."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from job_runs import ROOT, TIMEOUT, Finished, RunJob
from waiting import wait_until

from hpc_dl.cluster.launcher_env import ROSTER
from hpc_dl.launch.processes import process_environments

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

#: Three workers, and servers 3 and 4.
RANKS, SERVERS = 3, 2


def run(
    run_job: RunJob, faults: str, *options: object, ranks: int = RANKS, **more: object
) -> Finished:
    by = ("--servers", SERVERS, "-m", "hpc_dl.testing.faults", faults)
    chosen = ("--strategy", "parameter_server:replicas=1", "--epochs", 4, *options)
    return run_job("digits", *chosen, ranks=ranks, by=by, **more)


@pytest.mark.timeout(2 * TIMEOUT)
@pytest.mark.promise("With `--servers` and `replicas=N`")
def test_a_lost_server_changes_nothing(run_job: RunJob) -> None:
    undisturbed = run(run_job, "slow=1@0:0", "--epochs", 1, ranks=2).summary
    lost = run(run_job, "kill@3:10", "--epochs", 1, ranks=2)
    assert lost.summary["weights_digest"] == undisturbed["weights_digest"]
    assert "server 3 is lost (its connection broke); continuing without it" in lost.err


@pytest.mark.timeout(2 * TIMEOUT)
@pytest.mark.parametrize(
    ("framework", "faults"),
    [
        ("torch", "kill@0:20,stop@4:5"),  # also the rank that writes the results
        ("keras", "stop@1:20,kill@3:30"),
    ],
)
@pytest.mark.slow
def test_the_other_workers_train_on_the_data_of_lost_ones(
    run_job: RunJob, framework: str, faults: str
) -> None:
    done = run(run_job, faults, "--framework", framework)
    assert done.summary["world_size"] == RANKS - 1
    assert done.summary["test_accuracy"] >= 0.96
    assert "1 of 3 ranks are lost; the others continue" in done.err


def hpc_dl(*words: object) -> list[str]:
    return [sys.executable, "-m", "hpc_dl.cli", *map(str, words)]


def address_of(mark: str) -> str:
    """Return the address of the job that was started with this mark; there may be others."""
    jobs = (known for _, known in process_environments() if known.get("MARK") == mark)
    return next((known[ROSTER] for known in jobs if ROSTER in known), "")


def servers(job: str) -> list[str]:
    """Return the numbers of the servers of a running job."""
    asked = hpc_dl("server", "list", "--job", job)
    listed = subprocess.run(asked, capture_output=True, text=True, timeout=60, check=True)
    return [line.split()[0] for line in listed.stdout.splitlines() if "server" in line]


@pytest.mark.slow
@pytest.mark.timeout(2 * TIMEOUT)
def test_a_server_joins_and_another_leaves(tmp_path: Path) -> None:
    """The first server hands over all its shards."""
    run, job = tmp_path / "run", ROOT / "jobs" / "digits.py"
    # Slow steps leave time for all this. The first is exempt, because it waits for the server to
    # import torch, and five times that wait can exceed the timeout on a busy machine.
    slowly = ("-m", "hpc_dl.testing.faults", "slow=5@0:1")
    options = ("--strategy", "parameter_server", "--epochs", 12, "--run-dir", run)
    with (tmp_path / "log").open("w") as log, ExitStack() as started:

        def start(*words: object) -> "subprocess.Popen[bytes]":
            marked = {**os.environ, "MARK": str(tmp_path)}
            process = subprocess.Popen(hpc_dl(*words), stdout=log, env=marked)
            started.callback(process.wait)
            started.callback(process.kill)
            return process

        training = start("launch", "-n", 2, "--servers", 1, *slowly, job, *options)
        said = (tmp_path / "log").read_text
        assert wait_until(lambda: "test accuracy" in said(), 120), said()
        address = address_of(str(tmp_path))
        late = start("server", "add", "--job", address)
        assert wait_until(lambda: len(servers(address)) == 2, 60)
        subprocess.run(hpc_dl("server", "remove", "--job", address, 2), timeout=60, check=True)
        assert training.poll() is None, said()
        assert "2" not in servers(address)
        assert training.wait(TIMEOUT) == 0, said()
        assert late.wait(60) == 0
    assert json.loads((run / "summary.json").read_text())["test_accuracy"] >= 0.96


@pytest.mark.slow
@pytest.mark.timeout(2 * TIMEOUT)
def test_without_any_server_the_workers_save(run_job: RunJob) -> None:
    stopped = run(run_job, "kill@3:20,kill@4:20")
    assert stopped.code == os.EX_TEMPFAIL, stopped.out + stopped.err
    assert "all servers are lost: saving the workers' weights" in stopped.err
    again = run(run_job, "slow=1@0:0", folder=stopped.folder)
    assert "resumes after" in again.out
    assert again.summary["test_accuracy"] >= 0.96
