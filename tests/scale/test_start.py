"""``hvd.init()`` over torch: what a rank asks of the store, and what it opens."""

import json
from datetime import timedelta

import pytest
import torch.distributed as dist

from hpc_dl.comm.torch import store as torch_store
from hpc_dl.comm.torch.communicator import Ranks, TorchCommunicator
from hpc_dl.comm.torch.store import Job, announce, gather
from hpc_dl.errors import LaunchError
from scale.harness import CountingStore, measured, node_of, ranks_on_nodes, roles


def announce_others(store, rank, size):
    """Make the store calls that the other ranks make in ``Ranks``."""
    for other in sorted(set(range(size)) - {rank}):
        job, node = Job(store, other, size), node_of(other)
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
        comm = TorchCommunicator(Ranks(Job(store, rank, size)), range(size), "world")
    comm.close()
    assert (comm.local_size, comm.cross_size, comm.cross_rank) == (8, size // 8, rank // 8)
    assert store.operations.total() <= 16, store.operations  # This rank is the last to arrive.
    assert used.sockets <= 1
    assert used.threads <= 3
    assert used.lines < 12 * size + 1000  # It reads the table of all ranks once.
    assert len(store.get("places")) + len(store.get("address")) < 6 * size + 1000


def test_the_error_names_the_first_ranks_that_did_not_arrive(monkeypatch):
    monkeypatch.setattr(torch_store, "START_TIMEOUT", timedelta(milliseconds=10))
    store = dist.HashStore()
    announce(Job(store, 2, 100), "label", "text")
    with pytest.raises(LaunchError, match=r"rank\(s\) 1, 3, 4, .* 17 and 82 more of 100 timed out"):
        gather(Job(store, 0, 100), "label", "text")


def test_any_text_is_gathered_unchanged():
    store, texts = dist.HashStore(), ["", 'a,"b"]\n', "caf\udcc3\0é"]
    announce(Job(store, 2, 3), "label", texts[2])
    announce(Job(store, 0, 3), "label", texts[0])
    assert gather(Job(store, 1, 3), "label", texts[1]) == texts
