"""SyncBatchNorm on an accelerator, with PyTorch's fused kernels and without."""

import copy

import pytest
import torch
from torch import nn

import hpc_dl.torch as hvd
from hpc_dl.torch import sync_batch_norm as device_batch_norm
from hpc_dl.world import current

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]


@pytest.fixture(params=["fused", "unfused"])
def kernels(request, device, monkeypatch):
    if request.param == "unfused":
        monkeypatch.setattr(device_batch_norm, "has_fused_kernels", lambda _: False)
    else:
        assert device_batch_norm.has_fused_kernels(device.type)


@pytest.fixture(autouse=True)
def _world():
    hvd.init()


def images(rows, seed=0):
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(rows, 3, 4, 2, generator=generator)


@pytest.mark.parametrize("momentum", [0.1, None])
def test_one_collective_each_way_and_no_synchronization(momentum, kernels, device, counted):
    layer, group = hvd.SyncBatchNorm(3, momentum=momentum).to(device), current().group
    x = images(4).to(device, torch.bfloat16, memory_format=torch.channels_last).requires_grad_()
    layer(x).sum().backward()
    agreements = group.calls
    with counted() as forward:
        y = layer(x)
    with counted() as backward:
        y.backward(y.detach())
    for c in (forward, backward):
        assert (c.syncs, c.to_host, c.to_device, c.collectives) == (0, 0, 0, {"allreduce": 1}), c
    assert group.calls - agreements == 1
    assert (y.dtype, y.stride()) == (x.dtype, x.stride())


@pytest.mark.parametrize("first_rank", ["has samples", "has none", "has joined"])
def test_it_equals_batch_norm_over_all_samples(first_rank, kernels, device):
    """The mean is far from zero, where sums of squares in float32 would lose the variance."""
    first = 2 if first_rank == "has samples" else 0
    sizes = [first, *[3] * (hvd.size() - 1)]
    data, grads = (images(sum(sizes)) + 1000).requires_grad_(), images(sum(sizes), seed=1)
    whole = nn.BatchNorm2d(3)
    nn.init.constant_(whole.weight, 2.0)
    layer = hvd.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(whole)).to(device)
    expected = whole.double()(data.double())
    expected.backward(grads.double())

    def mine(x):
        return x.detach().float().split(sizes)[hvd.rank()].to(device)

    close = {"rtol": 1e-3, "atol": 1e-3}
    if first_rank != "has joined" or hvd.rank():
        y = layer(x := mine(data).requires_grad_())
        y.backward(mine(grads))
        torch.testing.assert_close(y, mine(expected), **close)
        torch.testing.assert_close(x.grad, mine(data.grad), **close)
        torch.testing.assert_close(layer.running_var.cpu().double(), whole.running_var, **close)
    hvd.join()
    for p, q in zip(layer.parameters(), whole.parameters(), strict=True):
        own = torch.zeros_like(p) if p.grad is None else p.grad
        torch.testing.assert_close(hvd.allreduce(own, op=hvd.Sum).cpu().double(), q.grad, **close)


def test_empty_batches_on_all_ranks_leave_the_statistics_alone(device):
    layer = hvd.SyncBatchNorm(3).to(device)
    layer(images(0).to(device).requires_grad_()).sum().backward()
    assert layer.running_var.tolist() == [1, 1, 1]
    assert layer.weight.grad.tolist() == [0, 0, 0]


def test_a_process_set_has_its_own_statistics(device):
    members = hvd.add_process_set(list(range(hvd.size())[-2:])) if hvd.size() > 2 else None
    members = members or hvd.global_process_set
    if members.included():
        layer = hvd.SyncBatchNorm(3, momentum=1.0, process_set=members).to(device)
        layer(torch.full((2, 3), float(hvd.rank()), device=device))
        assert layer.running_mean.tolist() == [hvd.size() - 1.5] * 3


def test_ranks_may_skip_different_layers_with_one_group(device, monkeypatch):
    """Otherwise their buckets would come at different places among the layer's all-reduces."""
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.DEVICE_BUCKET_BYTES", 16)
    monkeypatch.setattr("hpc_dl.sync.reducer.OVERLAP_BYTES", 0)
    torch.manual_seed(0)
    layers = [torch.nn.Linear(3, 3), hvd.SyncBatchNorm(3), torch.nn.Linear(3, 3)]
    net = torch.nn.Sequential(*layers, torch.nn.Linear(3, 3)).to(device)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), groups=1)
    for step in range(5):
        skips = step >= 3 and hvd.rank() == 1
        optimizer.zero_grad()
        x = net[:2](torch.rand(4, 3).to(device) + hvd.rank())
        net[3](x if skips else net[2](x)).square().mean().backward()
        optimizer.step()
    weights = hvd.allgather(net[2].weight.detach()[None])
    assert (weights == weights[0]).all()
