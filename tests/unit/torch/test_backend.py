"""The backend ``hpc_dl`` is there after ``import torch``, and its errors reach scripts."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import numpy as np
import pytest
import torch.distributed as dist

from hpc_dl.comm import Op
from hpc_dl.comm.torch.store import JobIdentity, gather, listen
from hpc_dl.errors import LaunchError, OptionError
from hpc_dl.torch.backend.collectives import connect, join, retain_store_for_next_group
from hpc_dl.torch_backend import NAME, check_autoload

pytestmark = pytest.mark.system

SCRIPT = """
import torch
from torch.distributed import HashStore, get_backend, init_process_group, group

# As it is written for another backend.
init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
assert get_backend() == "hpc_dl"

def fail(*arguments):
    raise ValueError("out of reach")

model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
model(torch.ones(1, 2)).sum().backward()
group.WORLD._collectives.allreduce = fail
try:
    model(torch.ones(1, 2)).sum().backward()
except RuntimeError as error:
    assert "out of reach" in str(error), error
else:
    raise SystemExit("no error")
"""


def test_a_script_that_names_gloo_trains_over_it() -> None:
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT],
        env={**os.environ, "HPC_DL_DDP_BACKEND": "hpc_dl"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    line = "hpc_dl: using the hpc_dl backend on 1 rank (cpu: shared memory)"
    assert line in done.stderr.splitlines()


def test_a_store_may_serve_one_group_after_the_other() -> None:
    """As that of torchrun does where a script makes its process group again."""
    store = dist.HashStore()

    def rank_main(rank: int) -> float:
        collectives = connect(join(store, rank, 2, timedelta(seconds=60)))
        x = np.full(50_000, rank + 1.0)
        collectives.allreduce(x, Op.SUM, 1.0)
        collectives.close()
        return float(x[-1])

    with ThreadPoolExecutor(2) as threads:
        for _ in range(2):
            assert list(threads.map(rank_main, range(2))) == [3, 3]


@pytest.mark.parametrize("early", [False, True])
def test_the_store_outlives_its_group_only_if_the_next_one_uses_it(early: bool) -> None:
    class Group:
        """Stands in for rank 0's process group, which owns the store."""

        store = None

    group = Group()
    group.store = listen("127.0.0.1", 0, 2)
    client = dist.TCPStore("127.0.0.1", group.store.port, 2, False, timedelta(seconds=30), False)
    retain_store_for_next_group(group, group.store, 2)
    client.add("joined", 2 + early)  # Both ranks, and perhaps rank 1 again.
    del group
    if early:
        assert gather(JobIdentity(client, 0, 1), "next", "here") == ["here"]
    else:
        with pytest.raises(LaunchError, match="lost the connection to the store"):
            gather(JobIdentity(client, 0, 1), "next", "here")


def test_nodes_of_different_sizes_reduce_large_arrays() -> None:
    """The nodes exchange the same pieces, also where a rank is alone and needs no shared memory."""
    store = dist.HashStore()

    def rank_main(rank: int) -> set[float]:
        member = join(store, rank, 3, timedelta(seconds=30), node_size=2)
        collectives = connect(member, mpi=False)
        x = np.full(400_000, rank + 1.0)
        collectives.allreduce(x, Op.SUM, 1.0)
        collectives.close()
        return set(x.tolist())

    with ThreadPoolExecutor(3) as threads:
        assert list(threads.map(rank_main, range(3))) == [{6.0}] * 3


def test_scripts_that_do_not_use_it_do_not_notice_it(monkeypatch: pytest.MonkeyPatch) -> None:
    for other in {*dict.keys(dist.Backend._plugins)} - {NAME.upper()}:  # of torch's own tests
        monkeypatch.delitem(dist.Backend._plugins, other)
    dist.init_process_group("cpu:gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert dist.group.WORLD.name() == "gloo"
    finally:
        dist.destroy_process_group()


def test_the_launcher_refuses_what_torch_would_ignore(monkeypatch: pytest.MonkeyPatch) -> None:
    check_autoload()
    monkeypatch.setenv("TORCH_DEVICE_BACKEND_AUTOLOAD", "0")
    with pytest.raises(OptionError, match="unset it"):
        check_autoload()
