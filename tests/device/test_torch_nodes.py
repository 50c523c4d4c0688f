"""Hybrid sharding on an accelerator gives the weights that it gives on CPUs."""

import gc

import optimizer_guard
import pytest
import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy

import hpc_dl.torch as hvd
from hpc_dl.compress import only

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]


@pytest.fixture(autouse=True, scope="module")
def _world():
    hvd.init()
    yield
    optimizer_guard.remove()
    if torch.distributed.is_initialized():  # Other tests make groups of their own.
        torch.distributed.destroy_process_group()


def model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 33), nn.Tanh(), nn.Linear(33, 33), nn.Linear(33, 3))


def train(net, optimizer, device, counted):
    generator = torch.Generator().manual_seed(hvd.rank())
    # The replica guard reads the weights until the third step.
    for x in torch.randn(4, 8, 5, generator=generator).to(device):
        with counted() as c:
            optimizer.zero_grad()
            net(x).square().mean().backward()
            optimizer.step()
    return c


@pytest.mark.slow
@pytest.mark.parametrize(
    ("node_size", "compression"), [(2, "none"), (1, "none"), (1, "powersgd:rank=2")]
)
def test_it_trains_as_on_the_cpu(node_size, compression, device, counted):
    policy, whole, net = only("*", compression, min_bytes=0), model(), model().to(device)
    optimizer = torch.optim.SGD(whole.parameters(), 0.1)
    optimizer = hvd.DistributedOptimizer(optimizer, whole.named_parameters(), policy)
    train(whole, optimizer, "cpu", counted)

    state = hvd.shard_in_node(net, policy, mesh=hvd.node_mesh(node_size=node_size))
    c = train(net, torch.optim.SGD(net.parameters(), 0.1), device, counted)
    assert c.syncs == 0, c
    assert (state.traffic().bytes_sent > 0) == (hvd.size() > node_size)
    for p, q in zip(net.parameters(), whole.parameters(), strict=True):
        torch.testing.assert_close(p.to_local().cpu(), q.chunk(node_size)[hvd.rank() % node_size])


@pytest.mark.parametrize(("node_size", "compression"), [(2, "none"), (1, "fp16")])
@pytest.mark.parametrize(("passes", "reduce_dtype"), [(2, None), (1, torch.bfloat16)])
def test_gradients_are_not_overwritten_during_their_reduction(
    passes, reduce_dtype, node_size, compression, device
):
    """FSDP frees them once it has added them to earlier ones, or cast them to another dtype."""
    policy, whole, net = only("*", compression, min_bytes=0), model(), model().to(device)
    precision = MixedPrecisionPolicy(reduce_dtype=reduce_dtype)
    mesh = hvd.node_mesh(node_size=node_size)
    hvd.shard_in_node(net, policy, mesh=mesh, layers=[net[0], net[2]], mp_policy=precision)
    data = torch.randn(passes, hvd.size(), 8, 5, generator=torch.Generator().manual_seed(0))
    for x, on_device in zip(data, data.to(device), strict=True):
        whole(x).square().mean().backward()
        net(on_device[hvd.rank()]).square().mean().backward()
    for p, q in zip(net.parameters(), whole.parameters(), strict=True):
        expected = q.grad.chunk(node_size)[hvd.rank() % node_size]
        torch.testing.assert_close(p.grad.to_local().cpu(), expected, rtol=0.02, atol=2e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "most"), [("diloco:every=2", 3.2), ("sparseloco:every=2", 10)]
)
def test_the_rounds_of_sharded_workers_stay_on_the_device(strategy, most, device, counted):
    """A round does not synchronize, and keeps three more copies of the rank's shard.

    Its temporaries are as large as a parameter. SparseLoCo encodes a bucket in one batch, which
    takes up to seven copies of it. Here the whole model is one bucket.
    """
    torch.manual_seed(0)
    net = nn.Sequential(*(nn.Linear(256, 256) for _ in range(24))).to(device)
    hvd.shard_in_node(net, mesh=hvd.node_mesh(node_size=hvd.size() // 2), strategy=strategy)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1))
    shard = sum(p.to_local().nbytes for p in net.parameters())
    x, without_strategy, peak = torch.randn(2, 256).to(device), 0, 0
    for step in range(6):
        optimizer.zero_grad()
        net(x).square().mean().backward()
        torch.accelerator.synchronize()
        gc.collect()  # Tensors of earlier tests must not count.
        without_strategy = without_strategy or torch.accelerator.memory_allocated()
        torch.accelerator.reset_peak_memory_stats()
        with counted() as c:
            optimizer.step()
        assert step < 2 or c.syncs == 0, c
        peak = max(peak, torch.accelerator.max_memory_allocated())
    torch.accelerator.synchronize()
    assert (torch.accelerator.memory_allocated() - without_strategy) / shard <= 3.2
    optimizer.finish()
    assert (peak - without_strategy) / shard <= most
