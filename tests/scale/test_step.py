"""A training step, and the collectives that plan it, in large simulated jobs."""

from types import SimpleNamespace

import numpy as np
import pytest

from hpc_dl.comm.horovod.communicator import HorovodCommunicator
from hpc_dl.comm.small_collectives import max_over_ranks
from hpc_dl.sync.zero.partition import RowShard, lay_out, ranges_of
from hpc_dl.testing import run_threads
from hpc_dl.torch.parameters import from_rank_0
from scale.harness import SIZES, MirrorCommunicator, measured
from scale.phases_step import MODES, step


@pytest.mark.parametrize("mode", MODES)
def test_a_step_costs_the_same_at_any_size(mode):
    small = step(mode, SIZES[0])
    for size in SIZES:
        figures = step(mode, size)
        assert 1 <= figures["device_collectives"] <= 3
        # A sharded step also all-reduces the flags that say which gradients exist.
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
        assert layout.ranges[rank] == ranges_of(layout.places, rows, rank)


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
        _group=None,
        _name=str,
        _allgather_into_array=mirror.allgather_into_array,
        _binding=SimpleNamespace(alltoall=lambda x, rows, name, group: (x, rows)),
    )
    received = HorovodCommunicator._alltoall(comm, list(np.arange(size)[:, None]))
    np.testing.assert_array_equal(np.concatenate(received), np.arange(size))
    assert mirror.received == size
