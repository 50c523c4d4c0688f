"""Real jobs for docs/reference/security.md. Each looks only at its own sockets and files."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from job_sockets import listeners, rejects_another_secret

from hpc_dl.launch.staging.connection import SECRET
from hpc_dl.launch.staging.nodes import AgentConnections, write_agent

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]


def hpc_dl(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "hpc_dl.cli", *arguments],
        cwd=folder,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )


def launch(folder: Path, script: str, *options: str) -> Any:
    """Run a script on two ranks, and return what it has written to ``result.json``."""
    (folder / "train.py").write_text(script)
    done = hpc_dl(folder, "launch", "-n", "2", "--timeout", "120", *options, "train.py")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads((folder / "result.json").read_text())


LISTENERS = """
import gc, json, os, sys, time
from pathlib import Path
from job_sockets import ancestors, listeners, local_peers, rejects_another_secret
from hpc_dl import world
from hpc_dl.core.connection import AuthenticatedListener

world.init_framework()
world.allgather_object(0)
if world.rank() == 0:
    parents = ancestors(below=int(os.environ["TEST_PID"]))
    (monitor,) = local_peers() - {os.getpid(), *parents}
    # The ports of mpirun are not ours.
    launcher = [pid for pid in parents if os.path.samefile(f"/proc/{pid}/exe", sys.executable)]
    of_launcher = [address for pid in launcher for address in listeners(pid)]
    while not of_launcher and not listeners(monitor):  # The monitor starts in the background.
        time.sleep(0.05)
    ours = {each.port for each in gc.get_objects() if type(each) is AuthenticatedListener}
    of_rank = listeners(os.getpid())
    found = {
        "launcher": of_launcher,
        "monitor": listeners(monitor),
        "rank": [(host, port) for host, port in of_rank if port in ours],
    }
    result = {
        name: [[host, rejects_another_secret(host, port)] for host, port in addresses]
        for name, addresses in found.items()
    }
    if os.environ.get("HPC_DL_COMM") == "torch":
        from torch.distributed import TCPStore

        (store,) = [each for each in of_rank if each[1] == int(os.environ["MASTER_PORT"])]
        result["store"] = [store[0], TCPStore(*store).check(["hpc_dl/0/start"])]
    Path("result.json").write_text(json.dumps(result))
world.allgather_object(0)
"""
#: A listener on the loopback interface that closes a connection with another secret.
PRIVATE = ["127.0.0.1", True]


def link_job_sockets(folder: Path) -> None:
    (folder / "job_sockets.py").symlink_to(Path(__file__).parents[1] / "support/job_sockets.py")


def listeners_of_a_job(folder: Path, *options: str) -> Any:
    link_job_sockets(folder)
    return launch(folder, LISTENERS, f"--env=TEST_PID={os.getpid()}", *options)


def test_a_job_over_mpi_opens_only_the_port_of_the_hang_diagnosis(tmp_path: Path) -> None:
    assert listeners_of_a_job(tmp_path) == {"launcher": [], "monitor": [PRIVATE], "rank": []}


@pytest.mark.parametrize(
    "option", ["--elastic=2:2", pytest.param("--servers=1", marks=pytest.mark.slow)]
)
def test_the_ports_of_a_fault_tolerant_job(tmp_path: Path, option: str) -> None:
    expected = {"launcher": [PRIVATE] * 2, "monitor": [], "rank": [PRIVATE]}
    assert listeners_of_a_job(tmp_path, option) == expected


@pytest.mark.slow
@pytest.mark.needs("torch")
def test_the_store_of_torch_serves_a_client_without_a_secret(tmp_path: Path) -> None:
    found = listeners_of_a_job(tmp_path, "--env=HPC_DL_COMM=torch")
    assert found.pop("store") == ["127.0.0.1", True]
    assert found == {"launcher": [], "monitor": [PRIVATE], "rank": [PRIVATE]}


PROCESS_GROUP = """
import json, os
from pathlib import Path
from job_sockets import listeners
from torch.distributed import TCPStore, distributed_c10d
import hpc_dl.torch as hvd

hvd.init(process_group=True)
if hvd.rank() == 0:
    store = distributed_c10d._get_default_store().underlying_store
    store.set("of the job", "")
    (address,) = [each for each in listeners(os.getpid()) if each[1] == store.port]
    is_readable = TCPStore(*address).check(["of the job"])
    Path("result.json").write_text(json.dumps([address[0], is_readable]))
hvd.barrier()
"""


@pytest.mark.slow
@pytest.mark.needs("torch")
def test_torch_distributed_opens_that_store_over_mpi_too(tmp_path: Path) -> None:
    link_job_sockets(tmp_path)
    assert launch(tmp_path, PROCESS_GROUP, "--env=HPC_DL_COMM=mpi") == ["127.0.0.1", True]


# A pickle can run code only through a name that it looks up, and Python audits each lookup.
UNPICKLED = """
import json, sys
from collections import Counter
from pathlib import Path
import numpy as np
from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import PackedDataset

world.init_framework()
state = {"weights": np.ones(3), "counts": Counter("aab")}
with Checkpointer("saved").track(state=state) as checkpoint:
    checkpoint.save(1)
state.update(weights=np.zeros(3), counts=Counter())

names = []
sys.addaudithook(lambda event, args: event == "pickle.find_class" and names.append(args[1]))
with Checkpointer("saved").track(state=state) as checkpoint:
    assert checkpoint.restore() == 1
assert state["counts"] == Counter("aab") and state["weights"].all()
assert PackedDataset("packed", "train")[0]["x"].all()
from_files = names.copy()
names.clear()
world.broadcast_object(Counter("aab"), 1)
if world.rank() == 0:
    Path("result.json").write_text(json.dumps({"files": from_files, "ranks": names}))
"""


def test_objects_from_other_ranks_are_unpickled_but_files_are_not(tmp_path: Path) -> None:
    np.savez(tmp_path / "train.npz", x=np.ones((8, 3)), label=np.arange(8) % 2)
    done = hpc_dl(tmp_path, "data", "pack", "train.npz", "packed")
    assert done.returncode == 0, done.stdout + done.stderr
    assert launch(tmp_path, UNPICKLED) == {"files": [], "ranks": ["Counter"]}


IMPORTED = """
import json, sys
from collections import Counter
from pathlib import Path
import numpy as np
import torch
import torch.distributed.checkpoint as dcp
import hpc_dl.torch as hvd
from click.testing import CliRunner
from hpc_dl.checkpoint.export.dcp import load_dcp
from hpc_dl.cli import main

hvd.init()
model = torch.nn.Linear(2, 1, bias=False)
if hvd.rank() == 0:
    dcp.save({"model": {"weight": torch.ones(1, 2)}}, checkpoint_id="saved")
    np.savez("train.npz", x=np.array([Counter("aab")]), label=[0])
hvd.barrier()

names = []
sys.addaudithook(lambda event, args: event == "pickle.find_class" and names.append(args[1]))
load_dcp("saved", model=model)
assert model.weight.tolist() == [[1, 1]]
if hvd.rank() == 0:
    packing = CliRunner().invoke(main, ["data", "pack", "train.npz", "packed"])
    ours = names.copy()
    dcp.load({"model": model.state_dict()}, checkpoint_id="saved")
    np.load("train.npz", allow_pickle=True)["x"]
    result = {"ours": ours, "control": names, "packing": packing.output}
    Path("result.json").write_text(json.dumps(result))
"""


@pytest.mark.slow
@pytest.mark.needs("torch")
def test_the_pickles_of_dcp_directories_and_data_sources_are_not_loaded(tmp_path: Path) -> None:
    found = launch(tmp_path, IMPORTED)
    assert found["ours"] == []
    assert {"Metadata", "Counter"} <= set(found["control"])
    assert "pickled" in found["packing"]


def test_the_ports_of_staging(tmp_path: Path) -> None:
    nodes = AgentConnections(["a"], "127.0.0.1")
    write_agent(tmp_path / "agent.pyz")
    command = [sys.executable, "-IS", tmp_path / "agent.pyz", "127.0.0.1", str(nodes.port), "7"]
    variables = {SECRET: nodes.secret, "SLURMD_NODENAME": "a", "HPC_DL_SCRATCH": str(tmp_path)}
    agent = subprocess.Popen(command, env=os.environ | variables)
    try:
        assert rejects_another_secret("127.0.0.1", nodes.port)
        nodes.wait_for_agents(lambda: agent.poll() is None)
        ((host, port),) = listeners(agent.pid)
        assert host == "0.0.0.0"  # It does not know at which address other nodes would reach it.
        assert rejects_another_secret("127.0.0.1", port)
    finally:
        nodes.end(False)
        agent.wait(60)
