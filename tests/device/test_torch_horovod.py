"""Horovod's NCCL follows the caller's stream, and lets the host run ahead."""

import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.comm import make
from hpc_dl.world import current

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, comm="horovod", device=("mock", "gpu"), suite="slow"),
]

CALLS = {
    "broadcast": lambda x: hvd.broadcast_async_(x, 0),
    "allreduce": hvd.allreduce_async_,
    "allgather": hvd.allgather_async,
    "alltoall": hvd.alltoall_async,
    "reducescatter": hvd.reducescatter_async,
}


@pytest.fixture(autouse=True)
def _world(device):
    hvd.init()


@pytest.fixture(scope="module")
def writer(device):
    """Return torch's NCCL, whose collectives write their results later, even on mock GPUs."""
    comm, _ = make("torch")
    comm.allreduce(torch.ones(1, device=device))
    yield comm
    comm.close()


@pytest.mark.parametrize("name", CALLS)
def test_a_collective_waits_for_the_callers_stream(name, device, writer):
    x, delay = torch.ones(2 * hvd.size(), device=device), torch.ones(1 << 23, device=device)
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        writer.allreduce(delay)
        writer.allreduce(x)
        assert set(CALLS[name](x).wait().tolist()) == {hvd.size()}


@pytest.mark.parametrize("name", CALLS)
def test_all_ranks_may_pass_empty_tensors(name, device):
    assert CALLS[name](torch.ones(0, 3, device=device)).wait().shape == (0, 3)


@pytest.fixture
def _stream_ordered():
    if not current().comm.is_stream_ordered:
        pytest.skip("this Horovod lacks the patches of `hpc-dl horovod build`")


@pytest.mark.usefixtures("_stream_ordered")
def test_bfloat16_is_summed_as_by_torchs_nccl(device, writer):
    torch.manual_seed(hvd.rank())
    x = torch.randn(1000).to(device, torch.bfloat16)
    ours = hvd.allreduce(x, op=hvd.Sum)
    writer.allreduce(x)
    assert ours.equal(x)


@pytest.mark.usefixtures("_stream_ordered")
@pytest.mark.parametrize(
    "options",
    [{"shard": "optimizer"}, {"shard": "gradients"}, {"compression": "int8"}],
    ids=str,
)
def test_shards_and_payloads_need_no_synchronization(options, device, counted):
    net = torch.nn.Linear(300, 300, device=device)
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    optimizer = hvd.DistributedOptimizer(optimizer, guard=False, **options)
    for _ in range(8):  # The first steps plan the buckets, and compare the ranks' speeds.
        with counted() as counts:
            optimizer.zero_grad()
            net(torch.ones(300, device=device)).sum().backward()
            optimizer.step()
    assert (counts.syncs, counts.to_host) == (0, 0), counts
