"""The traffic, memory and Python of small collectives and of a model's broadcast in large jobs."""

import numpy as np
import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.comm.small_collectives import TABLE_BYTES, Rows, allgather_slots, alltoall_slots
from scale.harness import SIZES, MirrorCommunicator, measured

pytestmark = pytest.mark.system


@pytest.mark.parametrize("size", SIZES)
def test_a_number_for_each_rank_takes_one_small_exchange(size):
    comm = MirrorCommunicator(0, size)
    sent = Rows(np.ones(size, np.int64), np.arange(size, dtype=np.float64))
    tables = []

    def alltoall(table):
        tables.append(table.nbytes)
        return table.copy()

    with measured(lines=True, memory=True) as used:
        _, gathered = allgather_slots(np.ones(1), size, comm.allgather_into_array)
        *_, received = alltoall_slots(sent, 1, alltoall)
    assert gathered.sum() == size
    np.testing.assert_array_equal(received, np.arange(size))
    data = max(TABLE_BYTES, 8 * size)
    assert (comm.calls, comm.received) == ({"allgather": 1}, 8 * size + data)
    assert tables == [16 * size + data]
    assert used.lines < 200
    assert used.memory < 200_000 + 150 * size


@pytest.fixture
def mirror(request):
    hvd.shutdown()
    comm = MirrorCommunicator(0, request.param)
    hvd.init(comm)
    yield comm
    hvd.shutdown()


@pytest.mark.parametrize("mirror", [SIZES[-1]], indirect=True)
def test_a_model_is_sent_once_through_one_bucket_at_a_time(mirror):
    tensors = {f"layer.{i}": torch.zeros(4096) for i in range(1000)}
    nbytes = sum(tensor.nbytes for tensor in tensors.values())
    mirror.reset()
    with measured(memory=True) as used:
        hvd.broadcast_parameters(tensors)
    # Each bucket has an agreement, and so has the comparison of the shapes.
    assert mirror.calls == {"broadcast": 8, "allreduce": 8 + 2}
    assert mirror.received <= nbytes + 1000
    assert used.memory < nbytes / 2


@pytest.mark.parametrize("mirror", [SIZES[-1]], indirect=True)
def test_batch_norm_sends_a_few_numbers_for_each_channel(mirror):
    x = torch.randn(4, 16, 3, requires_grad=True)
    mirror.reset()
    hvd.SyncBatchNorm(16)(x).sum().backward()
    assert mirror.calls == {"allreduce": 2 + 2}
    assert mirror.received == 2 * 32 + 8 * (2 * 16 + 1) + 4 * 2 * 16
