"""The goodput of a requeued job covers the nodes of all its starts."""

import json
from pathlib import Path

import pytest
from disturbances import wait_for_the_end
from slurm_cluster import Cluster

from hpc_dl.launch.slurm.record import history

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

#: Saves after step 2, asks to be requeued after step 4, and finishes after step 6.
SCRIPT = """\
import os, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
done = torch.load("step.pt") if os.path.exists("step.pt") else 0
for step in range(done + 1, 7):
    time.sleep(0.6)
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    if step == 2 and dist.get_rank() == 0:
        torch.save(step, "step.pt")
    if step == 4 and not done:
        dist.barrier()
        sys.exit(75)
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_both_starts_of_an_unchanged_script_count(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    size = ("--nodes", 2, "--tasks-per-node", 1)
    options = ("--resumes", "--set", "preflight=false", "--run-dir", "run")
    cluster.submit(tmp_path, "train.py", *size, *options)
    wait_for_the_end(tmp_path / "run")
    (status,) = json.loads(cluster.hpc_dl(tmp_path, "status", "run", "--json").stdout)
    starts = [[x.time for x in history(tmp_path / "run") if x.start == n] for n in range(2)]
    allocated = 2 * sum(max(times) - min(times) for times in starts)
    # The history is rounded to seconds.
    assert 3600 * status["goodput"]["node_hours"] == pytest.approx(allocated, abs=4.1)
    for name in ("training", "start-up", "checkpoints", "repeated steps"):
        assert status["goodput"]["categories"][name] > 0, name
