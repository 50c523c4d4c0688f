"""A script may drop its model while collectives still run in a side stream."""

import contextlib
import gc
import weakref

import pytest
import torch
from torch import nn
from waiting import is_freed

import hpc_dl.torch as hvd
from hpc_dl.world import current

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

OPTIONS = [
    {},
    {"compression": "fp16"},
    {"compression": "int8"},
    {"compression": "powersgd"},
    {"shard": "optimizer"},
    {"shard": "gradients"},
]


def train(device, options, last):
    """Stop after the call ``last`` of the third step, and return a weak reference to a weight."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(256, 256), nn.Linear(256, 256)).to(device)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    optimizer = hvd.DistributedOptimizer(optimizer, net.named_parameters(), guard=False, **options)
    if "shard" in options:
        optimizer.gather_during_forward(net)
    for step in range(3):
        optimizer.zero_grad()
        net(torch.ones(4, 256, device=device)).square().mean().backward()
        if step < 2 or last == "step":
            optimizer.step()
    return weakref.ref(net[0].weight)


@pytest.mark.parametrize("last", ["step", "backward"])
@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_memory_is_not_reused_while_a_side_stream_needs_it(options, last, device):
    """The simulator reports a race if an allocation could get such memory."""
    hvd.init()
    weight = train(device, options, last)
    hvd.barrier()  # The group holds the last call.
    assert is_freed(weight)  # Another thread may hold the last reference for a moment.
    assert torch.ones(1, device=device).item() == 1


def wide_model(device):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(1024, 1024) for _ in range(4))).to(device)


def allocate(device):
    hvd.barrier()  # The group holds the last call.
    gc.collect()
    assert torch.ones(1, device=device).item() == 1


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_a_model_may_be_dropped_after_an_error_in_backward(options, device, monkeypatch):
    """A search for the largest batch does so when it runs out of memory."""
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.DEVICE_BUCKET_BYTES", 1 << 20)

    def run_out_of_memory(gradient):
        raise torch.OutOfMemoryError

    def trial():
        net, x = wide_model(device), torch.ones(2, 1024, device=device)
        optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
        optimizer = hvd.DistributedOptimizer(
            optimizer, net.named_parameters(), guard=False, **options
        )
        for _ in range(2):
            net(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        hidden = net[0](x)
        hidden.register_hook(run_out_of_memory)
        with contextlib.suppress(torch.OutOfMemoryError):
            net[1:](hidden).square().mean().backward()

    hvd.init()
    trial()
    allocate(device)


@pytest.mark.parametrize("compression", ["none", "int8"])
def test_an_earlier_state_may_be_loaded_during_a_delayed_allreduce(
    compression, device, monkeypatch
):
    for module in ("torch.strategies", "sync.reducer_cache"):
        monkeypatch.setattr(f"hpc_dl.{module}.DEVICE_BUCKET_BYTES", 1 << 20)
    hvd.init()
    net = wide_model(device)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    optimizer = hvd.DistributedOptimizer(
        optimizer, net.named_parameters(), compression, strategy="allreduce:delayed=1"
    )
    initial = hvd.allgather_object(optimizer.rank_state())
    for _ in range(3):
        optimizer.zero_grad()
        net(torch.ones(2, 1024, device=device)).square().mean().backward()
        optimizer.step()
    optimizer.load_rank_states(initial, hvd.rank(), hvd.size())
    allocate(device)
    optimizer.finish()


@pytest.mark.parametrize("call", ["allgather", "reduce_scatter", "alltoall"])
def test_the_handle_of_a_collective_on_strided_tensors_may_be_dropped(call, device):
    hvd.init()
    if not current().comm.has_device_streams:
        pytest.skip("this communicator takes only host arrays")
    parts = [torch.ones(64, 64, device=device).t() for _ in range(hvd.size())]
    getattr(current().comm, f"{call}_async")(parts if call == "alltoall" else parts[0])
    del parts
    allocate(device)


@pytest.mark.parametrize("path", ["", "3"])
def test_weights_may_be_loaded_during_their_all_gather(path, device):
    hvd.init()
    net = wide_model(device)
    module = net.get_submodule(path)
    initial = {name: x.clone() for name, x in module.state_dict().items()}
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(
        optimizer, net.named_parameters(), guard=False, shard="optimizer"
    )
    optimizer.gather_during_forward(net)
    for _ in range(2):
        optimizer.zero_grad()
        net(torch.ones(2, 1024, device=device)).square().mean().backward()
        optimizer.step()
    module.load_state_dict(initial)
    for name, x in module.state_dict().items():
        assert torch.equal(x.cpu(), initial[name].cpu()), name
