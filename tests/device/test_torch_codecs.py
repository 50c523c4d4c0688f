"""The accelerator's arithmetic, eager or compiled, gives the host's results bit for bit."""

import logging
import os

import numpy as np
import pytest
import torch
from torch_training import equal_on_all_ranks, furthest

import hpc_dl.torch as hvd
from hpc_dl.compress import Unit, make, unchecked
from hpc_dl.sync.auto.cost import SimulatedCommunicator
from hpc_dl.sync.exchange import blocks, make_exchange, precompile
from hpc_dl.world import current

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

CODECS = (
    "onebit",
    "int8",
    "int8:stochastic=true,block=64",
    "int4",
    "qsgd:norm=l2",
    "fp8",
    "natural",
)


@pytest.fixture(autouse=True)
def _world():
    hvd.init()


@pytest.mark.parametrize("spec", CODECS)
def test_averages_are_those_of_the_host(device, spec) -> None:
    rng = np.random.default_rng(hvd.rank())
    for length, scale in ((1, 1), (1000, 1e-30), (1000, 1e29), (100_003, 1e-3)):
        x = (rng.standard_normal(length) * scale).astype(np.float32)
        bucket, unit = torch.from_numpy(x).to(device), Unit.single("w", (length,))
        make_exchange(current().comm, unit, make(spec), device=bucket.device).run(bucket, 0)
        make_exchange(current().comm, unit, make(spec)).run(x, 0)
        assert bucket.cpu().numpy().tobytes() == x.tobytes(), (length, scale)


def train(spec, device, graphed=False):
    """Train weights whose gradients are the same on every device; step 3 is discarded."""
    generator = torch.Generator().manual_seed(hvd.rank())
    net = torch.nn.ParameterList(torch.ones(shape) for shape in ((180, 97), (130, 131))).to(device)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.125)
    optimizer = hvd.DistributedOptimizer(
        optimizer, net.named_parameters(), compression=unchecked(spec)
    )

    def step(*gradients, update=True):
        optimizer.zero_grad()
        sum((p * g).sum() for p, g in zip(net, gradients, strict=True)).backward()
        if update:
            optimizer.step()

    take = hvd.graphed(step) if graphed else step
    for number in range(8):
        gradients = [torch.randn(p.shape, generator=generator).to(device) for p in net]
        if number == 3 and not graphed:
            step(*(2 * g for g in gradients), update=False)
        take(*gradients)
    assert not graphed or take.replays, take.reason
    assert equal_on_all_ranks(net)
    return net


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("spec", ["fp8", "onebit"])
def test_compiled_codecs_train_as_the_host_does(spec, device, monkeypatch, caplog) -> None:
    if device.type != "cuda" or os.environ.get(precompile.VARIABLE) == "0":
        pytest.skip("needs Inductor on a real GPU")
    monkeypatch.setenv(precompile.VARIABLE, "1")
    on_host = train(spec, "cpu")
    calls = []
    original = blocks.BlockExchange._average

    def average(self, *args):
        if not isinstance(self.comm, SimulatedCommunicator):  # as for the test buckets
            calls.append(self.phases.encode.func.__name__)
        return original(self, *args)

    monkeypatch.setattr(blocks.BlockExchange, "_average", average)
    with caplog.at_level(logging.WARNING, "hpc_dl"):
        assert furthest(train(spec, device), on_host) == 0
    assert set(calls) == {"_call"}, caplog.messages
    if spec == "fp8":
        assert furthest(train(spec, device, graphed=True), on_host) == 0
