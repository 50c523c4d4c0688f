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
def test_all_ranks_get_the_weights_of_the_others(make, most_exchanging, monkeypatch):
    monkeypatch.setattr(sharded_buffers, "MAX_EXCHANGING_RANKS", most_exchanging)

    def run(comm):
        shards = make(comm)
        buffer = shards.allocate(6)
        buffer.own[:] = 200 + comm.rank
        shards.allgather(buffer, [[(4, 6), (0, 1)], [], [(1, 4)]])
        return buffer.own.tolist()

    assert run_threads(RANKS, run) == [[200, 202, 202, 202, 200, 200]] * RANKS
