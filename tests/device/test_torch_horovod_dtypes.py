"""Device tensors of dtypes that Horovod lacks, over a stand-in for its GPU build."""

from types import SimpleNamespace

import pytest
import torch

from hpc_dl.comm import Op
from hpc_dl.comm.horovod.communicator import HorovodCommunicator
from hpc_dl.errors import LaunchError

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]


class OneRankBinding:
    """Takes the dtypes for which Horovod 0.28 has CUDA functions (horovod/torch/mpi_ops_v2.cc)."""

    blocks = False
    reducible = frozenset({"int32", "int64", "float16", "float32", "float64"})
    hvd = SimpleNamespace(rank=lambda: 0, size=lambda: 2)  # This communicator has one of them.

    def allreduce_starter(self, x, op, scale, name, group):
        assert str(x.dtype).removeprefix("torch.") in self.reducible
        return lambda: x.mul_(scale) if scale != 1 else x

    def broadcast_start(self, x, root, name, group):
        assert x.dtype not in (torch.bfloat16, torch.bool)
        x.zero_()

    def finish(self, handle):
        pass


@pytest.fixture
def comm():
    comm = HorovodCommunicator(OneRankBinding(), None, [0])
    yield comm
    comm.close()


def test_bfloat16_is_reduced_on_the_device(comm, device, counted):
    x = torch.full((2, 3), 1.5, dtype=torch.bfloat16, device=device)
    start = comm.persistent_allreduce(x, Op.SUM, 2.0, "bucket")
    with counted() as counts:
        start().wait()
        start().wait()
        comm.run(lambda: comm.allreduce(x, Op.SUM, 2.0))  # as a compressor calls it
    assert x.tolist() == [[12.0] * 3] * 2
    assert (counts.syncs, counts.to_host) == (0, 0), counts


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.bool])
@pytest.mark.parametrize("shape", [(), (2, 3)])
def test_a_broadcast_sends_bytes(comm, device, dtype, shape):
    x = torch.ones(shape, dtype=dtype, device=device)
    assert not comm.broadcast(x, 0).any()


def test_more_ranks_than_gpus_are_refused(comm, device, monkeypatch):
    monkeypatch.setattr(torch.get_device_module(device), "device_count", lambda: 2)
    monkeypatch.setattr(comm.hvd, "nccl_built", lambda: True, raising=False)
    comm.local_size = 3
    for collective in (comm.allreduce_async, comm.broadcast):
        with pytest.raises(LaunchError, match=r"3 ranks and 2 GPUs.*no more ranks"):
            collective(torch.ones(2, device=device))
