"""SyncBatchNorm over ranks equals BatchNorm over all their samples."""

import numpy as np
import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.torch import sync_batch_norm

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(3, suite="system"),
    pytest.mark.ranks(1, suite="slow"),
    pytest.mark.ranks(2, comm="horovod", suite="system"),
    pytest.mark.ranks(1, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device="sim", suite="system"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]


@pytest.fixture(autouse=True)
def _world():
    hvd.init()


def rows_of(rank: int) -> slice:
    """Give rank r the next r + 2 samples: ranks have different numbers of them."""
    start = sum(r + 2 for r in range(rank))
    return slice(start, start + rank + 2)


@pytest.mark.promise("`SyncBatchNorm` in place of batch normalization")
@pytest.mark.parametrize("momentum", [0.1, None])
@pytest.mark.parametrize("shape", [(3,), (3, 5), (3, 4, 2)])
def test_like_batch_norm_over_all_samples(shape, momentum, device):
    total = rows_of(hvd.size() - 1).stop
    generator = torch.Generator().manual_seed(1)
    data = torch.randn(total, *shape, generator=generator, dtype=torch.float64) * 3 + 100
    grads = torch.randn(total, *shape, generator=generator, dtype=torch.float64)
    kind = {1: torch.nn.BatchNorm1d, 2: torch.nn.BatchNorm1d, 3: torch.nn.BatchNorm2d}[len(shape)]
    whole = kind(3, momentum=momentum).double()
    torch.nn.init.normal_(whole.weight, generator=generator)
    synced = hvd.SyncBatchNorm(3, momentum=momentum).double()
    synced.load_state_dict(whole.state_dict())
    data, grads = data.to(device), grads.to(device)
    whole.to(device)
    synced.to(device)
    x = data.clone().requires_grad_()
    mine = data[rows_of(hvd.rank())].clone().requires_grad_()
    for _ in range(2):
        expected, got = whole(x), synced(mine)
        assert torch.allclose(got, expected[rows_of(hvd.rank())], atol=1e-10)
    (expected * grads).sum().backward()
    (got * grads[rows_of(hvd.rank())]).sum().backward()
    assert torch.allclose(mine.grad, x.grad[rows_of(hvd.rank())], atol=1e-10)
    summed = hvd.allreduce(synced.weight.grad, op=hvd.Sum)
    assert torch.allclose(summed, whole.weight.grad, atol=1e-9)
    for name, buffer in whole.named_buffers():
        assert torch.allclose(dict(synced.named_buffers())[name], buffer, atol=1e-10)
    whole.eval()
    synced.eval()
    assert torch.allclose(synced(data), whole(data), atol=1e-8)


def test_conversion_of_a_model():
    net = torch.nn.Sequential(
        torch.nn.Conv2d(1, 4, 3),
        torch.nn.BatchNorm2d(4),
        torch.nn.Sequential(torch.nn.BatchNorm1d(2)),
    )
    net[1].running_mean.fill_(3)
    converted = hvd.SyncBatchNorm.convert_sync_batchnorm(net)
    assert isinstance(converted[1], hvd.SyncBatchNorm)
    assert isinstance(converted[2][0], hvd.SyncBatchNorm)
    assert float(converted[1].running_mean[0]) == 3
    assert len(list(converted.parameters())) == len(list(net.parameters()))


def test_halves_are_summed_in_float32(device):
    layer = hvd.SyncBatchNorm(2).to(device, torch.bfloat16)
    x = torch.randn(64, 2, generator=torch.Generator().manual_seed(hvd.rank())).to(
        device, torch.bfloat16
    )
    out = layer(x)
    assert out.dtype == torch.bfloat16
    assert float(hvd.allreduce(out.detach().float().mean()).abs()) < 0.05


def test_too_few_dimensions():
    with pytest.raises(ValueError, match="2 dimensions"):
        hvd.SyncBatchNorm(3)(torch.zeros(3))


@pytest.mark.parametrize("options", [{}, {"affine": False}, {"track_running_stats": False}])
@pytest.mark.parametrize("channels", [1, 8])
def test_other_channels_are_refused(channels, options, device):
    layer = hvd.SyncBatchNorm(4, **options).to(device)
    with pytest.raises((ValueError, RuntimeError), match=rf"4 channels|should contain {channels}"):
        layer(torch.ones(3, channels, 5).to(device))


def test_integers_are_refused():
    with pytest.raises((ValueError, RuntimeError), match=r"uint8|Byte|mixed dtype"):
        hvd.SyncBatchNorm(4)(torch.ones(3, 4, dtype=torch.uint8))


@pytest.mark.parametrize("has_float64", [True, False])
def test_a_converted_layer_with_a_numpy_eps_and_no_bias(has_float64, device, monkeypatch):
    monkeypatch.setattr(sync_batch_norm, "_tries_float64", lambda _: has_float64)
    data = torch.randn(rows_of(hvd.size() - 1).stop, 3, generator=torch.Generator().manual_seed(0))
    whole = torch.nn.BatchNorm1d(3, eps=np.float64(0.1))
    whole.bias = None
    x = data.clone().requires_grad_()
    whole(x).pow(3).sum().backward()
    whole.zero_grad()
    synced = hvd.SyncBatchNorm.convert_sync_batchnorm(whole).to(device)
    mine = data[rows_of(hvd.rank())].to(device).requires_grad_()
    synced(mine).pow(3).sum().backward()
    torch.testing.assert_close(mine.grad.cpu(), x.grad[rows_of(hvd.rank())], rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize(
    ("dtype", "offset", "tolerance"),
    [
        *((torch.float32, offset, 1e-6) for offset in (0, 1e2, 1e4, 1e6)),
        *((torch.float64, offset, 1e-12) for offset in (0, 10, 1e3)),
        (torch.float64, 1e9, 1e-7),  # The ranks' means are rounded to 1e-7.
    ],
)
def test_a_large_mean_costs_the_variance_no_digits(dtype, offset, tolerance):
    total = rows_of(hvd.size() - 1).stop
    noise = torch.randn(total, 8, 7, generator=torch.Generator().manual_seed(0), dtype=dtype)
    data = noise + offset
    layer = hvd.SyncBatchNorm(8, momentum=1.0).to(dtype)
    layer(data[rows_of(hvd.rank())])
    exact = (data.double() - offset).var((0, 2))
    torch.testing.assert_close(layer.running_var.double(), exact, rtol=tolerance, atol=0)


def test_empty_batches_and_joined_ranks_add_no_samples():
    data = torch.randn(6, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64) + 1e3
    expected = torch.nn.BatchNorm1d(3).double()(data)
    layer = hvd.SyncBatchNorm(3).double()
    for rows in [6, 6] if hvd.rank() == 0 else [0]:
        x = data[:rows].clone().requires_grad_()
        output = layer(x)
        output.sum().backward()
        torch.testing.assert_close(output, expected[:rows])
    hvd.join()
