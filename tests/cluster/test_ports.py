"""The ports of two-node jobs, for docs/reference/security.md. Each looks only at its own."""

import json
import shutil
from pathlib import Path

import pytest
from slurm_cluster import ROOT, Cluster

pytestmark = [pytest.mark.slow, pytest.mark.needs("slurm")]

SCRIPT = """
import json, os, socket, sys, time
from contextlib import suppress
from pathlib import Path
from job_sockets import listeners, rejects_another_secret
from hpc_dl import world

def python_processes_of_this_job():
    # Each test node has its own PID and network namespaces, and runs no other job.
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (path / "exe").samefile(sys.executable):
                yield int(path.name)

def describe(host, port):
    if host not in ("0.0.0.0", "::"):
        return "one address"
    if str(port) == os.environ.get("MASTER_PORT"):
        return "store"
    return "secret" if rejects_another_secret("127.0.0.1", port) else "no secret"

def survey():
    return [describe(*each) for pid in python_processes_of_this_job() for each in listeners(pid)]

world.init_framework()
world.allgather_object(0)
while world.rank() == 0 and "secret" not in survey():  # The monitor starts in the background.
    time.sleep(0.2)
nodes = dict(world.allgather_object((socket.gethostname(), survey())))
if world.rank() == 0:
    Path("result.json").write_text(json.dumps(list(nodes.values())))
"""


def listeners_of_a_job(cluster: Cluster, folder: Path, script: str, *options: str) -> list[str]:
    """Return how each listener on all addresses is protected, and "one address" for the others."""
    (folder / "train.py").write_text(script)
    shutil.copy(ROOT / "tests/support/job_sockets.py", folder)
    options += ("--nodes=2", "--tasks-per-node=1", "--set=preflight=false", "--run-dir=run")
    done = cluster.hpc_dl(folder, "submit", "train.py", "--wait", *options)
    assert done.returncode == 0, done.stderr + (folder / "run/job.log").read_text()
    first, second = json.loads((folder / "result.json").read_text())
    return sorted(first + second)


def test_an_elastic_job(cluster: Cluster, tmp_path: Path) -> None:
    found = listeners_of_a_job(cluster, tmp_path, SCRIPT, "--elastic", "--set=spare_nodes=0")
    # The two ranks; then the hang diagnosis, the membership service and the control of the nodes.
    assert found == ["one address"] * 2 + ["secret"] * 3


def test_a_job_over_torch(cluster: Cluster, tmp_path: Path) -> None:
    script = SCRIPT.replace("init_framework()", "init_framework('torch')")
    # The ranks would otherwise meet through MPI, which opens ports of its own.
    found = listeners_of_a_job(cluster, tmp_path, script, "--set=mpi=none")
    assert set(found) == {"one address", "secret", "store"}
