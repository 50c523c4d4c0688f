"""ZeRO on CPUs and in elastic jobs: one rank's work in large simulated jobs."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.cluster import signing
from hpc_dl.comm import Op, sharded_buffers
from hpc_dl.compress import policy_of
from hpc_dl.core.arrays import Parameter
from hpc_dl.sync.step_monitor import StepMonitor
from hpc_dl.sync.zero import replicas
from hpc_dl.sync.zero.partition import RowShard, SentRanges, divide
from hpc_dl.sync.zero.reduce_scatter import OwnRows, RowReduction
from hpc_dl.world import Group
from scale.harness import SIZES, MirrorCommunicator, measured, node_of

pytestmark = pytest.mark.system

SHAPE = 8192, 128


@pytest.fixture(autouse=True)
def _simulated_ranks(monkeypatch):
    # Simulated ranks cannot meet in shared memory.
    monkeypatch.setattr(sharded_buffers, "_nodes", lambda comm: [[r] for r in range(comm.size)])
    # Compiling a sum of 64 arrays would take longer than all of these tests.
    monkeypatch.setattr("hpc_dl.comm.kernels.MIN_BYTES", 1 << 40)
    monkeypatch.setattr("hpc_dl.comm.abort.install", lambda: None)  # pytest is not a rank.
    monkeypatch.setattr(StepMonitor, "end_step", lambda self: None)  # It does not run every step.


def count(comm, step):
    """Return the lines and the collectives of a step in the steady state."""
    step()
    step()
    comm.reset()
    with measured(lines=True) as used:
        step()
    return used.lines, dict(comm.calls)


def torch_step(size):
    comm, weight = MirrorCommunicator(0, size), torch.nn.Parameter(torch.ones(SHAPE))
    comm.submit = lambda call: pytest.fail("the counters do not see the communication thread")
    hvd.shutdown()
    hvd.init(comm)
    try:
        optimizer = torch.optim.SGD([weight], lr=0.1)
        optimizer = hvd.DistributedOptimizer(optimizer, shard="gradients", guard=False)
        return count(
            comm, lambda: (optimizer.zero_grad(), weight.sum().backward(), optimizer.step())
        )
    finally:
        hvd.shutdown()


def keras_reduction(size):
    comm, (shards,) = MirrorCommunicator(0, size), divide([SHAPE], size)
    reduction = RowReduction(Group(comm), "test", Op.AVERAGE, 1.0, policy_of("none"), True)
    gradient, own = np.ones(SHAPE, np.float32), OwnRows(shards, (shards[0].stop, SHAPE[1]))
    parameter = Parameter("weight", SHAPE, gradient.dtype)
    return count(comm, lambda: reduction.reduce([parameter], [gradient], [own]))


def elastic_gather(size):
    comm, members = MirrorCommunicator(0, size), tuple(range(size))
    comm.members = comm.agreed_members = members
    comm.is_new = False
    comm.member = SimpleNamespace(number=0, node=node_of)
    state = replicas.Replicas(SimpleNamespace(elastic=comm), "test", None)
    shards, sent = sharded_buffers.PrivateHostBuffers(comm), SentRanges()
    buffer, ranges = shards.allocate(size), [[(rank, rank + 1)] for rank in members]

    def step():
        state.follow_ranks()
        shards.allgather(buffer, sent(ranges, state.senders))

    return count(comm, step)


@pytest.mark.parametrize("step", [torch_step, keras_reduction, elastic_gather])
def test_a_step_has_no_loop_over_the_ranks_of_a_large_job(step, monkeypatch):
    monkeypatch.setattr("hpc_dl.torch.zero.reduction.OVERLAP_BYTES", 1 << 40)
    small, large, largest = map(step, SIZES)
    assert large == largest
    assert largest[0] < small[0]
    assert set(largest[1]) == {"allreduce"}


@pytest.mark.parametrize("size", SIZES)
def test_replicas_are_placed_in_linear_time(size):
    nodes = [node_of(rank) for rank in range(size)]
    with measured(lines=True) as used:
        placement = replicas.Placement(tuple(range(size)), replicas.place_replicas(nodes))
        senders = placement.senders(range(1, size))
    assert used.lines < 30 * size
    assert sorted(placement.replicas) == list(range(size))
    assert all(nodes[rank] != nodes[other] for rank, other in enumerate(placement.replicas))
    assert senders[placement.replicas[0] - 1] == [0, placement.replicas[0]]


@pytest.mark.parametrize("nodes", ["aab", "abaaaba", "abab", "abbbc", "aabbc", "abc"])
def test_replicas_are_on_other_nodes_and_spread_evenly(nodes):
    found = replicas.place_replicas(nodes)
    assert all(nodes[rank] != nodes[other] for rank, other in enumerate(found))
    largest = max(map(nodes.count, nodes))
    assert max(map(found.count, found)) == -(-largest // (len(nodes) - largest))


class Survivors(MirrorCommunicator):
    """Rank 0 after the loss of the last rank; a reply is the range of rows that was requested."""

    def _allgather(self, x):
        self._count("allgather", x.nbytes * self.size)
        before = self.size + 1
        return [np.array([3, before, rank, (rank - 1) % before]) for rank in range(self.size)]

    def _alltoall(self, parts):
        self._count("alltoall", sum(part.nbytes for part in parts))
        return parts


@pytest.mark.parametrize("size", SIZES)
def test_resharding_takes_linear_time_and_gathers_no_table(size, monkeypatch):
    # Finding the key in the environment takes a number of lines that depends on its variables.
    monkeypatch.setattr(signing, "job_key", lambda: bytes(signing.KEY_BYTES))
    comm = Survivors(0, size - 1)
    division = [[RowShard(rank, 2 * rank, 2 * rank + 2) for rank in range(size)]] * 20
    wanted = [replicas.RowRange(number, 1, 5) for number in range(20)]
    own = replicas.Holding(3, size, [0, size - 1], range(size))
    with measured(lines=True) as used:
        updates, found = replicas.exchange_rows(comm, own, lambda _: division, wanted, tuple)
    assert updates == 3
    assert found[wanted[7]] == [(7, 1, 2), (7, 2, 4), (7, 4, 5)]
    assert used.lines < 50 * size + 2000
    assert comm.received < 32 * size + 4000
