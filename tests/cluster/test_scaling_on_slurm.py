"""``hpc-dl scaling --nodes`` measures a script, and ``--exclude-slow`` leaves a slow node out."""

import csv
import io
import json
import re
from pathlib import Path

import pytest
from disturbances import log_of, wait_for_the_end
from slurm_cluster import TIMEOUT, Cluster
from waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

PLAIN = ("--set", "preflight=false", "--mem", "8G")
#: Trains until it is told to stop, or the file `enough` exists. The file `slow` names a slow node.
SCRIPT = """\
import itertools, socket, sys, time
from pathlib import Path
import torch
import hpc_dl.torch as hvd

hvd.init()
node, slow = socket.gethostname(), Path("slow")
if hvd.rank() == 1 and "--slow" in sys.argv and not slow.exists():
    slow.write_text(node)
print("trains on", node, flush=True)
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.01))
for step in itertools.count(1):
    optimizer.zero_grad()
    time.sleep(0.5 if slow.exists() and slow.read_text() == node else 0.05)
    model(torch.ones(4, 8)).square().mean().backward()
    optimizer.step()
    hvd.report(step=step)
    if hvd.broadcast_object(Path("enough").exists()):
        break
"""


@pytest.fixture
def script(tmp_path: Path) -> Path:
    path = tmp_path / "train.py"
    path.write_text(SCRIPT)
    return path


@pytest.mark.slow
def test_a_script_without_an_end_is_measured_on_each_number_of_nodes(
    cluster: Cluster, tmp_path: Path, script: Path
) -> None:
    limits = ("--minutes", 1, "--set", "warn_seconds=5")
    command = ("scaling", script, "--nodes", "1,2", *PLAIN, *limits, "--run-dir", "runs")
    first = cluster.hpc_dl(tmp_path, *command)
    assert first.returncode == 0, first.stderr
    assert "To complete the missing sizes, rerun" in first.stderr
    assert "Request more --minutes" in first.stderr
    assert wait_until(lambda: not cluster.slurm("squeue", "-h", "-p", "main"), 3 * TIMEOUT)

    again = cluster.hpc_dl(tmp_path, *command, "--format", "csv")
    said = again.stderr + "".join(log_of(tmp_path / "runs" / f"train-{n}") for n in (1, 2))
    assert again.returncode == 0, said
    assert not cluster.slurm("squeue", "-h", "-p", "main")  # Nothing runs a second time.
    rows = list(csv.DictReader(io.StringIO(again.stdout)))
    assert [(row["nodes"], row["state"]) for row in rows] == [("1", "done"), ("2", "done")], said
    assert all(float(row["step_ms"]) >= 50 for row in rows)
    one, two = (float(row["batches_per_second"]) for row in rows)
    assert float(rows[1]["efficiency"]) == pytest.approx(two / one / 2)
    assert 0 < float(rows[1]["waiting"]) < 1
    assert (tmp_path / "runs" / "scaling.png").read_bytes().startswith(b"\x89PNG")

    plan = cluster.hpc_dl(tmp_path, "plan", "--from", "runs", "--compression", "none")
    assert plan.returncode == 0, plan.stderr


@pytest.mark.promise("straggler detection")
def test_the_next_start_leaves_a_slow_node_out(
    cluster: Cluster, tmp_path: Path, script: Path
) -> None:
    often = ("--set", "environment.HPC_DL_STEP_TIMES_SECONDS=1", "--set", "warn_seconds=5")
    options = ("--nodes", 2, "--time", 60, "--exclude-slow", 1.5, "--run-dir", "run", "--resumes")
    cluster.submit(tmp_path, script, *PLAIN, *often, *options, "--", "--slow")
    run = tmp_path / "run"
    assert wait_until(lambda: "leaves this node out" in log_of(run), 2 * TIMEOUT), log_of(run)
    slow = (tmp_path / "slow").read_text()
    assert f"rank 1 on {slow} has been a straggler since" in log_of(run)
    assert f"on {slow} has been a straggler" in " ".join(
        cluster.hpc_dl(tmp_path, "status", run).stdout.split()
    )

    (job,) = json.loads((run / "submit.json").read_text())["jobs"]
    cluster.slurm("scontrol", "requeue", job)
    assert wait_until(lambda: log_of(run).count("trains on") == 4, 2 * TIMEOUT), log_of(run)
    assert f"ExcNodeList={slow}" in cluster.slurm("scontrol", "show", "job", job).split()
    (tmp_path / "enough").touch()
    wait_for_the_end(run)
    nodes = re.findall(r"trains on (\w+)", log_of(run))
    assert slow in nodes[:2]
    assert slow not in nodes[2:], log_of(run)
