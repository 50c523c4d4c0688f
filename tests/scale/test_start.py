"""``hvd.init()`` over torch: what a rank asks of the store, and what it opens."""

import json
import os
import shutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch.distributed as dist
from waiting import wait_until

from hpc_dl.comm import Choice
from hpc_dl.comm.torch import store as torch_store
from hpc_dl.comm.torch.communicator import JobRanks, TorchCommunicator
from hpc_dl.comm.torch.store import JobIdentity, announce, gather, join_once
from hpc_dl.core.network import check_address
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import LaunchError
from hpc_dl.world import World, process_sets
from hpc_dl.world.timeline import Timeline
from scale.harness import (
    CountingStore,
    MirrorCommunicator,
    measured,
    node_of,
    ranks_on_nodes,
    roles,
)

pytestmark = pytest.mark.system


def announce_others(store, rank, size, key=b""):
    """Make the store calls that the other ranks make in ``JobRanks``."""
    for other in sorted(set(range(size)) - {rank}):
        job, node = JobIdentity(store, other, size, key), node_of(other)
        announce(job, "places", json.dumps([node, node, "" if other else "0" * 64]))
        port = 32768 + other * 7919 % 28000  # as hard to compress as the kernel's choice
        announce(job, "address", f"127.0.{other // 2048}.{other // 8 % 256} {port}")


@pytest.mark.parametrize(("size", "role"), [*((64, r) for r in roles(64)), (8192, "rank 0")])
def test_a_rank_starts_with_a_constant_number_of_store_operations(size, role):
    rank, store = roles(size)[role], dist.HashStore()
    announce_others(store, rank, size)
    store = CountingStore(store)
    with ranks_on_nodes() as claim, measured(lines=True) as used:
        claim(node_of(rank))
        comm = TorchCommunicator(JobRanks(JobIdentity(store, rank, size)), range(size), "world")
    comm.close()
    assert (comm.local_size, comm.cross_size, comm.cross_rank) == (8, size // 8, rank // 8)
    assert store.operations.total() <= 16, store.operations  # This rank is the last to arrive.
    assert used.sockets <= 1
    assert used.threads <= 3
    # It reads the table of all ranks once, and as the last to arrive, verifies their two entries.
    assert used.lines < (12 + 2 * 3) * size + 1000
    assert len(store.get("places")) + len(store.get("address")) < 6 * size + 1000


def test_joining_takes_a_constant_number_of_store_operations(monkeypatch):
    shared = dist.HashStore()
    stores = {rank: CountingStore(shared) for rank in (0, 8191)}
    monkeypatch.setattr(dist, "PrefixStore", lambda prefix, store: store)
    for rank, store in stores.items():
        join_once(JobIdentity(store, rank, 8192, b"key"))
        assert store.operations.total() <= 3, store.operations


def test_the_error_names_the_first_ranks_that_did_not_arrive(monkeypatch):
    monkeypatch.setattr(torch_store, "START_TIMEOUT", timedelta(milliseconds=10))
    store = dist.HashStore()
    announce(JobIdentity(store, 2, 100), "label", "text")
    with pytest.raises(LaunchError, match=r"ranks 1, 3, 4, .* 17 and 82 more of 100 timed out"):
        gather(JobIdentity(store, 0, 100), "label", "text")


def test_any_text_is_gathered_unchanged():
    store, texts = dist.HashStore(), ["", 'a,"b"]\n', "caf\udcc3\0é"]
    announce(JobIdentity(store, 2, 3), "label", texts[2])
    announce(JobIdentity(store, 0, 3), "label", texts[0])
    assert gather(JobIdentity(store, 1, 3), "label", texts[1]) == texts


def test_a_rank_has_one_connection_to_the_store():
    server, size = torch_store.listen("127.0.0.1", 0, 64), 64
    announce_others(server, 9, size)
    with ranks_on_nodes() as claim, measured() as used:
        claim(node_of(9))
        store = torch_store.open_store("127.0.0.1", server.port, size, False)
        comm = TorchCommunicator(JobRanks(JobIdentity(store, 9, size)), range(size), "world")
    comm.close()
    assert used.sockets == 3  # both ends of that connection, and the listener for other ranks


RANK_0 = """
import os, sys, time
from hpc_dl.comm.torch.store import dist, find_job, gather
from scale.harness import open_sockets
before = open_sockets()
print("starting", flush=True)
job = find_job()
gather(job, "ranks", "0")
print(open_sockets() - before, flush=True)
# This is how init_process_group() hosts its store.
dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), None, True, multi_tenant=True)
if os.fork() == 0:  # like a DataLoader's worker, which outlives its rank for a while
    sys.stdin.read()
    os._exit(0)
print("done", flush=True)
time.sleep(600)
"""


@pytest.mark.slow
def test_a_child_process_hosts_the_store_of_a_large_job_and_exits_with_rank_0():
    size = 72
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    environ = {
        "RANK": "0",
        "WORLD_SIZE": str(size),
        "PYTHONPATH": os.pathsep.join(sys.path),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "HPC_DL_SECRET_FILE": "none",
    }
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", RANK_0], env=environ, **pipes) as rank_0:
        try:
            assert rank_0.stdout.readline() == "starting\n"
            connect = torch_store._tcp_store.__wrapped__
            stores = [connect("127.0.0.1", port, rank, size) for rank in range(1, size)]
            jobs = [
                JobIdentity(dist.PrefixStore("hpc_dl/0", store), rank, size)
                for rank, store in enumerate(stores, 1)
            ]
            with ThreadPoolExecutor(size) as threads:
                for job in threads.map(join_once, jobs):
                    announce(job, "ranks", "")
            assert int(rank_0.stdout.readline()) <= 8
            assert rank_0.stdout.readline() == "done\n"
        finally:
            rank_0.kill()
        rank_0.wait()
        assert wait_until(lambda: not check_address("127.0.0.1", str(stores[0].port)), 30)


USES_THE_STORE_AT_EXIT = """
import atexit
from hpc_dl.comm.torch.store import host_store
atexit.register(lambda: print(store.add("key", 7)))  # like the handler of an earlier hvd.init()
store = host_store("127.0.0.1", 64)
"""


@pytest.mark.slow
def test_the_store_outlives_the_exit_handlers_of_rank_0():
    command = [sys.executable, "-W", "error::ResourceWarning", "-c", USES_THE_STORE_AT_EXIT]
    run = subprocess.run(command, capture_output=True, text=True, timeout=240, check=True)
    assert run.stdout == "7\n", run.stderr
    assert "ResourceWarning" not in run.stderr


def test_the_groups_of_a_large_elastic_job_share_a_store_outside_rank_0(monkeypatch):
    monkeypatch.setattr(torch_store, "raise_open_file_limit", lambda needed: None)
    first = torch_store.host_elastic_store("127.0.0.1", 8192)
    before = len(os.listdir("/proc/self/fd"))
    clients = [torch_store.open_store("127.0.0.1", first.port, None, False) for _ in range(100)]
    assert [client.add("key", 1) for client in clients] == list(range(1, 101))
    # Only the clients' ends of the connections are in this process.
    assert len(os.listdir("/proc/self/fd")) - before < 1.5 * len(clients)
    assert torch_store.host_elastic_store("127.0.0.1", 8184).port == first.port


@pytest.mark.parametrize("host", [torch_store.host_store, torch_store.host_elastic_store])
def test_rank_0_hosts_the_store_if_the_server_process_fails(host, monkeypatch, caplog):
    torch_store._elastic_server.cache_clear()
    monkeypatch.setattr(sys, "executable", shutil.which("false"))
    monkeypatch.setattr(torch_store, "raise_open_file_limit", lambda needed: None)
    assert host("127.0.0.1", 64).add("key", 1) == 1
    assert "rank 0 hosts the store itself" in caplog.text


def test_the_cost_of_a_timeline_start_and_of_a_process_set_does_not_grow(tmp_path, monkeypatch):
    def start(size):
        comm = MirrorCommunicator(size - 1, size)
        world = World(comm, Choice("mirror", ""), None)
        monkeypatch.setattr("hpc_dl.world.state._process_world", world)
        try:
            with measured(lines=True) as used:
                Timeline(world, tmp_path / "timeline.json", mark_cycles=False)
                process_sets.start(world, [[0, 1]])
        finally:
            clock.events = None
            comm.close()
        return comm.received, dict(comm.calls), used.lines

    start(64)  # fills caches
    assert start(64) == start(512) == start(8192)
