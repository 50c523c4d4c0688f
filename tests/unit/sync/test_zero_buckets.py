"""The reduce-scatter that PyTorch and Keras share gives the same bits for any bucket layout."""

import numpy as np
import pytest

from hpc_dl.comm import Op, sharded_buffers
from hpc_dl.compress import policy_of
from hpc_dl.core.arrays import Parameter
from hpc_dl.sync.zero import partition, reduce_scatter
from hpc_dl.testing import run_threads
from hpc_dl.world import Group

RANKS = 3
SHAPES = [(50, 7), (), (2, 300), (0, 4), (401,), (3,)]


@pytest.mark.parametrize("most_exchanging", [RANKS, 0], ids=["reduce-scatter", "all-reduce"])
@pytest.mark.parametrize("bucket_bytes", [200, 1500, 1 << 20])
def test_each_rank_gets_the_sum_of_its_rows(most_exchanging, bucket_bytes, monkeypatch):
    monkeypatch.setattr(sharded_buffers, "MAX_EXCHANGING_RANKS", most_exchanging)
    monkeypatch.setattr(reduce_scatter, "BUCKET_BYTES", bucket_bytes)
    monkeypatch.setattr(partition, "MEDIUM", 100)
    generator, division = np.random.default_rng(0), partition.divide(SHAPES, RANKS)
    given = [generator.standard_normal((RANKS, *shape), np.float32) for shape in SHAPES]
    parameters = [Parameter(str(shape), shape, np.dtype(np.float32)) for shape in SHAPES]

    def run(comm):
        expected, rows = [], []
        for x, shards in zip(given, division, strict=True):
            _, first, stop = partition.shard_of(shards, comm.rank) or (0, 0, 0)
            expected.append(np.atleast_1d(x[0] + x[1] + x[2])[first:stop])
            rows.append(reduce_scatter.OwnRows(shards, expected[-1].shape))
        casts = policy_of("none")
        reduction = reduce_scatter.RowReduction(Group(comm), "test", Op.SUM, 1.0, casts, False)
        found = reduction.reduce(parameters, [x[comm.rank] for x in given], rows)
        for one, other in zip(found, expected, strict=True):
            np.testing.assert_array_equal(one, other, strict=True)

    run_threads(RANKS, run)


@pytest.mark.parametrize("most_exchanging", [RANKS, 0], ids=["all-gather", "all-reduce"])
@pytest.mark.parametrize("make", [sharded_buffers.host_shards, sharded_buffers.PrivateHostBuffers])
@pytest.mark.parametrize("size", [6, 8], ids=["bytes", "words"])
def test_all_ranks_get_the_weights_of_the_others(size, make, most_exchanging, monkeypatch):
    monkeypatch.setattr(sharded_buffers, "MAX_EXCHANGING_RANKS", most_exchanging)

    def run(comm):
        shards = make(comm)
        buffer = shards.allocate(size)
        buffer.own[:] = 200 + comm.rank
        shards.allgather(buffer, [[(4, size), (0, 1)], [], [(1, 4)]])
        return buffer.own.tolist()

    assert run_threads(RANKS, run) == [[200, 202, 202, 202] + [200] * (size - 4)] * RANKS


def test_ranges_are_merged_over_padding_but_not_over_a_short_shard():
    shard = partition.RowShard
    rows = {"split": [shard(0, 0, 15), shard(1, 15, 16)], "a": [shard(0, 0, 3)]}
    rows["b"] = rows["a"]
    layout = partition.lay_out({"split": (64, 16), "a": (12, 3), "b": (12, 3)}, rows, 2)
    assert layout.ranges == [[(0, 60), (64, 140)], [(60, 64)]]


def test_allreduce_shards_reduce_scatter_a_buffer_that_is_ordered_by_rank():
    def run(comm):
        shards, bounds = sharded_buffers.AllReduceShards(comm, comm.allocate), [0, 3, 3, 4]
        buffer = sharded_buffers.Buffer(np.arange(4.0) * comm.rank, [])
        out = np.empty(bounds[comm.rank + 1] - bounds[comm.rank])
        shards.reduce_scatter(buffer, bounds, [out[:1], out[1:]], Op.SUM, 2.0)
        return out.tolist()

    assert run_threads(RANKS, run) == [[0, 6, 12], [], [18]]
