"""Ranks over the communicator ``torch`` that no launcher watches end each other when one fails."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from hpc_dl.launch.ports import free_port

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]


SCRIPT = """
import os
import sys

import numpy as np
import torch
import torch.distributed as dist
import hpc_dl.torch as hvd
from hpc_dl.world import current

hvd.init("torch")
child = os.fork()
if child == 0:
    sys.exit()  # which is not the end of the rank
os.waitpid(child, 0)
dist.init_process_group("gloo")  # at the same port
dist.barrier()
assert hvd.allreduce(torch.ones(1), op=hvd.Sum) == 2
if hvd.rank() == 1:
    raise ZeroDivisionError("on purpose")
current().comm.recv(np.empty(1))  # never comes
"""


def start(folder: Path, rank: int, port: int) -> subprocess.Popen[str]:
    """Start a rank by hand."""
    inherited = {name: os.environ[name] for name in ("PATH", "HPC_DL_SECRET_FILE")}
    place = {"RANK": str(rank), "WORLD_SIZE": "2", "LOCAL_RANK": str(rank)}
    return subprocess.Popen(
        [sys.executable, str(folder / "script.py")],
        env={**inherited, **place, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)},
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.slow
def test_a_failed_rank_ends_the_other(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    port = free_port()
    with socket.create_server(("127.0.0.1", port)):
        # Rank 0 finds the port taken; the others never come to meet it.
        taken = start(tmp_path, 0, port)
        assert f"port {port} (MASTER_PORT) is taken" in taken.communicate(timeout=120)[1]
    ranks = [start(tmp_path, rank, port) for rank in (0, 1)]
    errors = [rank.communicate(timeout=120)[1] for rank in ranks]
    assert [rank.returncode for rank in ranks] == [1, 1]
    assert "ZeroDivisionError: on purpose" in errors[1]
    assert "rank 0 is exiting because rank 1 has failed" in errors[0]
