"""A training step, and the collectives that plan it, in large simulated jobs."""

from types import SimpleNamespace

import numpy as np
import pytest

from hpc_dl.arrays import Parameter, plan
from hpc_dl.comm.horovod.communicator import HorovodCommunicator
from hpc_dl.comm.small_collectives import max_over_ranks
from hpc_dl.compress import make
from hpc_dl.sync.bucket_compression import BucketCompression
from hpc_dl.sync.exchange.two_phase import BATCHED_RANKS
from hpc_dl.sync.zero.partition import RowShard, lay_out, ranges_by_rank
from hpc_dl.testing import run_threads
from hpc_dl.torch.parameters import from_rank_0
from scale.harness import SIZES, MirrorCommunicator, measured
from scale.phases_step import MODES, step

pytestmark = pytest.mark.system


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.promise("jobs of up to 8,192 ranks")
def test_a_step_costs_the_same_at_any_size(mode):
    small = step(mode, SIZES[0])
    for size in SIZES:
        figures = step(mode, size)
        # Hierarchical compression adds a reduce-scatter and an all-gather within the node.
        assert 1 <= figures["device_collectives"] <= (3 if mode in ("plain", "sharded") else 5)
        # A sharded step also all-reduces a hash of which gradients exist; see `_exchange_flags`.
        assert figures["messages"] <= (2 if mode == "sharded" else 1)
        assert figures["bytes"] <= 100
        assert figures["lines"] <= small["lines"] + 50


@pytest.mark.parametrize("size", SIZES)
def test_shards_are_laid_out_in_linear_time(size):
    rows = {name: [RowShard(rank, rank, rank + 1) for rank in range(size)] for name in "ab"}
    with measured(lines=True) as used:
        layout = lay_out(dict.fromkeys(rows, (1024 * size, size)), rows, size)
    assert used.lines < 20 * size
    for rank in (0, size - 1):
        assert layout.ranges[rank] == ranges_by_rank(layout.places, rows, rank + 1)[rank]


def _agree_on_order(comm):
    own = np.roll(np.arange(300), comm.rank + 1)
    return max_over_ranks(comm, from_rank_0(comm, own))


@pytest.mark.parametrize("size", SIZES)
def test_the_plan_gathers_no_table(size):
    comm = MirrorCommunicator(0, size)
    _agree_on_order(comm)
    assert (comm.calls, comm.received) == ({"allreduce": 1}, 300 * 8)


@pytest.mark.parametrize("size", [3, 17])
def test_all_ranks_adopt_the_order_of_rank_0(size):
    for order in run_threads(size, _agree_on_order):
        np.testing.assert_array_equal(order, np.roll(np.arange(300), 1))


@pytest.mark.parametrize("size", SIZES)
def test_an_alltoall_over_horovod_gathers_one_byte_per_rank(size):
    mirror = MirrorCommunicator(0, size)
    comm = SimpleNamespace(
        size=size,
        rank=0,
        _allgather_into_array=mirror.allgather_into_array,
        _exchange_rows=lambda x, rows: (x, rows),
    )
    received = HorovodCommunicator._alltoall(comm, list(np.arange(size)[:, None]))
    np.testing.assert_array_equal(np.concatenate(received), np.arange(size))
    assert mirror.received == size


class FlatMirror(MirrorCommunicator):
    """A mirror that, like ``mpi``, makes the flat collectives without a loop over the ranks."""

    def _alltoall_flat(self, x, counts):
        own = x[counts[: self.rank].sum() :][: counts[self.rank]]
        self._count("alltoall", own.nbytes * self.size)
        self._rows = len(x)
        return np.tile(own, (self.size, 1))

    def _allgather_flat(self, x):
        self._count("allgather", 0)
        return np.resize(x, (getattr(self, "_rows", len(x)), x.shape[1]))

    def split_by_node(self):
        node = FlatMirror(self.local_rank, self.local_size, counts=self._counts)
        return node, FlatMirror(self.cross_rank, self.cross_size, 1, self._counts)


@pytest.mark.parametrize("per_node", [1, 4])
@pytest.mark.parametrize(
    "spec", ["int8", "eden:warmup=0", "onebit", "topk:ratio=0.01", "topk:ratio=0.00001"]
)
def test_a_compressed_cpu_bucket_has_no_loop_over_the_ranks(spec, per_node, monkeypatch):
    layout = plan([Parameter("weight", (256, 256), np.dtype(np.float32))], 1 << 30)
    lines = []
    for size in SIZES:
        comm = FlatMirror(size - 1, size, per_node)
        # The loop, which a mirror cannot serve, is the default for the smallest size.
        limit = 1 if size <= BATCHED_RANKS else BATCHED_RANKS
        monkeypatch.setattr("hpc_dl.sync.exchange.two_phase.BATCHED_RANKS", limit)
        compression = BucketCompression(comm, layout, [make(spec)])
        x = np.random.default_rng(0).standard_normal(1 << 16, np.float32)
        compression.run(0, x.copy())  # Load the kernels.
        comm.reset()
        with measured(lines=True) as used:
            compression.run(0, x)
        assert np.isfinite(x).all()
        checksums = 1 if spec == "eden:warmup=0" else 0
        assert comm.calls.total() <= (2 if per_node == 1 else 4) + checksums
        lines.append(used.lines)
    assert max(lines) <= min(lines) + 150
