"""Start-up and the agreement of a step over the ``torch`` communicator."""

import time

import numpy as np
import torch.distributed as dist

from hpc_dl.comm import Op
from hpc_dl.comm.torch.communicator import JobRanks, TorchCommunicator
from hpc_dl.comm.torch.store import START_TIMEOUT, JobIdentity, join_once
from hpc_dl.comm.torch.tree import Tree
from scale.harness import CountingStore, measured, node_of, ranks_on_nodes
from scale.test_start import announce_others


def init(size):
    """Start rank 0 against a real store, to which one client makes the calls of all other ranks."""
    server = dist.TCPStore("127.0.0.1", 0, None, True, START_TIMEOUT, False)
    client = dist.TCPStore("127.0.0.1", server.port, None, False, START_TIMEOUT, False)
    begin = time.process_time() - time.thread_time()
    with measured() as joining:
        job = join_once(JobIdentity(client, 0, size, bytes(32)))
    for rank in range(1, size):
        join_once(JobIdentity(client, rank, size, bytes(32)))
    announce_others(job.store, 0, size, job.key)
    store = CountingStore(job.store)
    with ranks_on_nodes() as claim, measured() as used:
        claim(node_of(0))
        comm = TorchCommunicator(JobRanks(job._replace(store=store)), range(size), "world")
    for _ in range(size - 1):
        for label in ("places", "address"):
            job.store.get(label)
    store_cpu = time.process_time() - time.thread_time() - begin  # of the server's thread
    comm.close()
    return {
        "cpu_s": joining.cpu + used.cpu,
        "store_cpu_s": store_cpu,
        "store_operations": store.operations.total(),
        "threads": used.threads,
    }


class Echo:
    """Tree links on which every neighbour sends the same row."""

    def __init__(self, row):
        self.row, self.messages = row.view(np.uint8), 0

    def send(self, data, dest):
        self.messages += 1

    def receive(self, source):
        return self.row


def agreement(size):
    """All-reduce an agreement's 32 bytes on rank 0, which has the most neighbours."""
    row = np.arange(4)
    links, repeats = Echo(row.copy()), 100
    tree = Tree(links, 0, [node_of(rank) for rank in range(size)])
    with measured() as used:
        for _ in range(repeats):
            tree.allreduce(row, Op.MAX)
    return {"cpu_s": used.cpu / repeats, "messages": links.messages // repeats}


PHASES = {"hvd.init()": init, "agreement": agreement}
