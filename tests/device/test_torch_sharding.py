"""Sharded optimizers on an accelerator: what a step costs, and that streams do not race."""

import copy

import pytest
import torch
from torch import nn

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import MismatchError
from hpc_dl.torch.zero import device_layout, reduce_scatter
from hpc_dl.world import current

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

STEPS = 2


@pytest.fixture(autouse=True)
def _small_buckets(monkeypatch):
    """Give every matrix a bucket of gradients and a buffer of weights."""
    hvd.init()
    monkeypatch.setattr(reduce_scatter, "DEVICE_BUCKET_BYTES", 1 << 18)
    monkeypatch.setattr("hpc_dl.sync.zero.partition.BUFFER_BYTES", 1 << 18)


def mlp(device, layers=4):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(256, 256) for _ in range(layers))).to(device)


def batch(device, *shape):
    generator = torch.Generator().manual_seed(hvd.rank())
    return torch.randn(shape or (4, 256), generator=generator).to(device)


def wrap(net, shard, make=torch.optim.SGD, **options):
    optimizer = make(net.parameters(), **{"lr": 0.01, **options})
    return hvd.DistributedOptimizer(optimizer, net.named_parameters(), shard=shard, guard=False)


def step(net, optimizer, x, clip=None):
    optimizer.zero_grad()
    net(x).square().mean().backward()
    if clip:
        nn.utils.clip_grad_norm_(net.parameters(), clip)
    optimizer.step()


def assert_same(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict())


@pytest.mark.parametrize(("shard", "overlaps"), [("optimizer", False), ("gradients", True)])
def test_a_step_with_clipping_never_waits_for_the_device(shard, overlaps, device, counted):
    net, x, group = mlp(device), batch(device), current().group
    optimizer = wrap(net, shard, torch.optim.AdamW)
    if overlaps:
        optimizer.gather_during_forward(net)
    for _ in range(8):  # The guard and the step monitor add calls to the first steps.
        step(net, optimizer, x, clip=0.01)
    agreements = group.calls
    with counted() as c:
        step(net, optimizer, x, clip=0.01)
    assert (c.syncs, c.to_host, c.to_device) == (0, 0, 0), c
    assert group.calls - agreements == 1
    # The last bias is left over in a fifth buffer of weights; the all-reduce is of the norms.
    assert c.collectives == {"reduce_scatter": 4, "allgather": 5, "allreduce": 1}


@pytest.mark.parametrize(("fused", "syncs"), [(False, 1), (True, 0)])
def test_a_grad_scaler_waits_only_for_its_own_decision(fused, syncs, device, counted):
    net, x, scaler = mlp(device, 2), batch(device), torch.amp.GradScaler(device.type)
    optimizer = wrap(net, "gradients", torch.optim.AdamW, fused=fused)
    for _ in range(STEPS + 1):
        with counted() as c:
            optimizer.zero_grad()
            scaler.scale(net(x).square().mean()).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(net.parameters(), 0.01)
            scaler.step(optimizer)
            scaler.update()
    assert c.syncs <= syncs, c


def test_fused_channels_last_training_in_bfloat16_resumes(device):
    """The convolution has an odd number of rows, so the last shard is padded."""
    torch.manual_seed(0)
    whole = nn.Conv2d(64, 129, 3).to(device, memory_format=torch.channels_last)
    net, x = copy.deepcopy(whole), batch(device, 2, 64, 3, 3)

    def train(model, optimizer):
        optimizer.zero_grad()
        with torch.autocast(device.type, torch.bfloat16):
            loss = model(x).float().square().mean()
        loss.backward()
        optimizer.step()

    plain = wrap(whole, None, torch.optim.AdamW, fused=True)
    first = wrap(net, "gradients", torch.optim.AdamW, fused=True)
    train(whole, plain)
    train(net, first)
    first.consolidate_state_dict()
    state = hvd.broadcast_object(first.state_dict() if hvd.rank() == 0 else None)
    first.load_state_dict(state)  # Like a checkpoint, it has contiguous tensors.
    train(whole, plain)
    train(net, first)
    assert_same(net, whole)
    assert first.state[net.weight]["exp_avg"].is_contiguous(memory_format=torch.channels_last)


def test_a_checkpoint_from_cpus_loads_although_the_shards_differ(device, tmp_path):
    folder, nets, shards = hvd.broadcast_object(tmp_path), [], []
    for where in ("cpu", device):
        torch.manual_seed(0)
        nets.append(net := nn.Linear(512, 129).to(where))
        optimizer, x = wrap(net, "optimizer", momentum=0.9), batch(where, 4, 512)
        with Checkpointer(folder).track(model=net, optimizer=optimizer) as checkpoint:
            if not checkpoint.restore():
                step(net, optimizer, x)
                checkpoint.save(1)
        step(net, optimizer, x)
        shards.append(hvd.allgather_object(len(optimizer.state[net.weight]["momentum_buffer"])))
    assert shards[0] != shards[1] or hvd.size() != 2
    torch.testing.assert_close(*(net.state_dict() for net in nets), check_device=False)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # Dynamo reads it after a graph break.
def test_a_compiled_model_waits_for_its_weights(device):
    nets, x = [mlp(device, 2), mlp(device, 2)], batch(device)
    for net, shard in zip(nets, (None, "gradients"), strict=True):
        net.append(hvd.SyncBatchNorm(256).to(device)).append(nn.ReLU())
        optimizer = wrap(net, shard)
        if shard:
            optimizer.gather_during_forward(net)
            net = torch.compile(net, backend="eager")
        for _ in range(STEPS + 1):
            step(net, optimizer, x)
    assert_same(*nets)


def test_shards_that_padding_would_more_than_double_are_all_reduced(device, counted, monkeypatch):
    """This is forced here: with two ranks, padding never more than doubles a bucket."""
    layout = device_layout.ChunkLayout.__init__

    def wasteful(self, *args):
        layout(self, *args)
        self.is_wasteful = True

    monkeypatch.setattr(device_layout.ChunkLayout, "__init__", wasteful)
    nets, x = [mlp(device, 2), mlp(device, 2)], batch(device)
    for net, shard in zip(nets, (None, "gradients"), strict=True):
        optimizer = wrap(net, shard)
        for _ in range(STEPS):
            with counted() as c:
                step(net, optimizer, x)
    assert (c.syncs, set(c.collectives)) == (0, {"allreduce"}), c
    assert_same(*nets)


class Branches(nn.Module):
    """Computes two of its layers in a second stream."""

    def __init__(self, device):
        super().__init__()
        self.left, self.right = mlp(device, 2), mlp(device, 2)
        self.streams = torch.get_device_module(device)
        self.side = self.streams.Stream()

    def forward(self, x):
        main = self.streams.current_stream()
        self.side.wait_stream(main)
        left = self.left(x)
        with self.streams.stream(self.side):
            right = self.right(x)
        main.wait_stream(self.side)
        right.record_stream(main)
        return left * right


@pytest.mark.parametrize("shared", [False, True], ids=["own buckets", "shared buckets"])
def test_a_branch_in_a_second_stream_has_no_race(shared, device, monkeypatch):
    if shared:
        monkeypatch.setattr(reduce_scatter, "DEVICE_BUCKET_BYTES", 3 << 18)
        monkeypatch.setattr("hpc_dl.sync.zero.partition.BUFFER_BYTES", 1 << 30)
    nets, x = [Branches(device), Branches(device)], batch(device)
    for net, shard in zip(nets, (None, "gradients"), strict=True):
        optimizer = wrap(net, shard)
        if shard:
            optimizer.gather_during_forward(net)
        for _ in range(STEPS + 1):
            step(net, optimizer, x, clip=0.01)
    assert_same(*nets)


def test_a_rank_may_join_after_an_error_in_backward(device):
    net, x = mlp(device), batch(device)
    optimizer = wrap(net, "gradients")
    step(net, optimizer, x)

    def fail(gradient):
        raise MemoryError

    if hvd.rank() == 0:
        optimizer.zero_grad()
        hidden = net[0](x)
        hidden.register_hook(fail)
        with pytest.raises(MemoryError):
            net[1:](hidden).square().mean().backward()
    else:
        for _ in range(STEPS):
            step(net, optimizer, x, clip=0.01)
    hvd.join()
    states = hvd.allgather_object({name: x.cpu() for name, x in net.state_dict().items()})
    torch.testing.assert_close(states[0], states[-1], rtol=0, atol=0)


def test_different_learning_rates_are_still_detected(device):
    net = mlp(device, 1)
    optimizer = torch.optim.SGD(net.parameters(), 0.1 + hvd.rank())
    optimizer = hvd.DistributedOptimizer(optimizer, shard="optimizer")
    with pytest.raises(MismatchError, match="learning rates"):
        step(net, optimizer, batch(device))


def test_a_model_may_keep_a_layer_on_the_cpu(device):
    nets, x = [mlp("cpu", 2), mlp("cpu", 2)], batch("cpu")
    for net, shard in zip(nets, (None, "gradients"), strict=True):
        net[1].to(device)
        net[1].register_forward_pre_hook(lambda _, inputs: inputs[0].to(device))
        optimizer = wrap(net, shard)
        for _ in range(STEPS):
            step(net, optimizer, x, clip=0.01)
    assert_same(*nets)


def test_cpu_buckets_take_turns_however_many_device_buckets_are_between(device, monkeypatch):
    """Device collectives do not block the host, so other ranks may still read the first buffer."""
    monkeypatch.setattr(reduce_scatter, "BUCKET_BYTES", 1 << 18)
    places = "cpu", device, device, "cpu"
    weights = [nn.Parameter(torch.ones(256, 256, device=where)) for where in places]
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(weights, 0.1), shard="gradients")
    exchange = reduce_scatter.BufferedExchange(optimizer._sharded, 1.0, 1.0)
    exchange.plan(dict.fromkeys(weights, torch.float32))
    first, _, _, last = (placed.views[0].data_ptr() for placed in exchange._placed)
    assert first != last
