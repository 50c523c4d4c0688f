"""Synchronization strategies in torch, on real ranks."""

import pytest
import torch
from torch_training import OPTIMIZERS, batch, equal_on_all_ranks, furthest, loss_of, model

import hpc_dl.torch as hvd
from hpc_dl.errors import OptionError
from hpc_dl.strategies import names
from hpc_dl.world import current

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device="sim", suite="slow"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

ROWS, STEPS = 24, 6


@pytest.fixture(autouse=True, scope="module")
def world():
    hvd.init()


def train(strategy, steps=STEPS, optimizer="sgd", compression="none", device="cpu"):
    net = model(torch.float64, device=device)
    wrapped = hvd.DistributedOptimizer(
        OPTIMIZERS[optimizer](list(net.parameters())),
        net.named_parameters(),
        compression=compression,
        strategy=strategy,
    )
    schedule = torch.optim.lr_scheduler.ExponentialLR(wrapped, 0.9)
    for step in range(steps):
        wrapped.zero_grad()
        x, y = batch(step, ROWS, torch.float64, device)
        loss_of(net, x[hvd.rank() :: hvd.size()], y[hvd.rank() :: hvd.size()]).backward()
        wrapped.step()
        schedule.step()
    wrapped.finish()
    return net


@pytest.mark.ranks(1, 3, suite="system")
@pytest.mark.promise("After `optimizer.finish()`, all ranks have identical weights")
@pytest.mark.parametrize("compression", ["none", "int8"])
@pytest.mark.parametrize("name", names())
def test_ranks_end_with_equal_weights_after_different_numbers_of_steps(name, compression, device):
    if name == "sparseloco" and compression != "none":
        pytest.skip("sparseloco has its own codec")
    steps = 3 + 2 * hvd.rank() if name != "allreduce" else 3
    spec = f"{name}:unchecked=true" if name == "async_lock" else name
    net = train(spec, steps=steps, compression=compression, device=device)
    assert equal_on_all_ranks(net)
    assert furthest(net, model(torch.float64)) > 0


@pytest.mark.ranks(1, 3, suite="system")
@pytest.mark.promise("match all-reduce up to rounding")
@pytest.mark.parametrize(
    ("spec", "optimizer"),
    [
        ("local_sgd:every=1", "sgd"),
        ("fedavg:every=1", "sgd"),
        ("gossip:topology=complete", "sgd"),
        ("parameter_server", "sgd"),
        ("parameter_server", "adam"),
        ("parameter_server:mode=ssp,staleness=0", "adamw-foreach"),
    ],
)
def test_is_an_allreduce(spec, optimizer, device):
    net = train(spec, optimizer=optimizer, device=device)
    assert furthest(net, train(None, optimizer=optimizer)) < 1e-10


@pytest.fixture
def a_node_for_each_rank(monkeypatch):
    """Begin anew with ranks that count as nodes, and with pieces of a few bytes between them."""
    if current().comm.name != "mpi":
        pytest.skip("only MPI sends in pieces")
    from hpc_dl.comm.mpi import pairwise

    monkeypatch.setattr(pairwise, "PIECE_BYTES", 64)
    hvd.shutdown()
    hvd.init("mpi:node_size=1")
    yield
    hvd.shutdown()
    hvd.init()


@pytest.mark.slow
@pytest.mark.ranks(1, 3, suite="system")
@pytest.mark.usefixtures("a_node_for_each_rank")
def test_gossip_between_nodes_sends_in_pieces():
    assert current().comm.eager_bytes == (64 if hvd.size() > 1 else 0)
    assert furthest(train("gossip:topology=complete"), train(None)) < 1e-10
    for kind in ("dpsgd", "sgp"):
        assert equal_on_all_ranks(train(f"gossip:kind={kind}", steps=3 + 2 * hvd.rank()))


def test_options_that_a_strategy_would_ignore_are_refused():
    net = model()
    parameters = list(net.parameters())
    onebit = hvd.OneBitAdam(parameters, lr=0.01, freeze_step=2)
    for optimizer in (onebit, torch.optim.LBFGS(parameters)):
        with pytest.raises(OptionError, match="use strategy='allreduce'"):
            hvd.DistributedOptimizer(optimizer, strategy="local_sgd")
    with pytest.raises(OptionError, match="op=sum is supported only with strategy='allreduce'"):
        hvd.DistributedOptimizer(
            torch.optim.SGD(parameters, lr=0.1), op=hvd.Sum, strategy="local_sgd"
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "fused", "clips"),
    [
        ("local_sgd:every=2", False, False),
        ("diloco:every=2", False, True),
        ("local_sgd:every=2", True, False),
        ("allreduce:weighted=true", True, False),
        ("post_local", True, False),
        ("allreduce:delayed=1,unchecked=true", False, True),
    ],
)
def test_ranks_stay_in_step_when_a_grad_scaler_skips_on_one(spec, fused, clips, device):
    """The result is that of a run without scaling in which rank 0 has no gradient in that step."""

    def run(scales):
        net = model(torch.float32, device=device)
        adam = torch.optim.Adam(net.parameters(), 0.01, fused=fused)
        optimizer = hvd.DistributedOptimizer(adam, strategy=spec)
        scaler = torch.amp.GradScaler(device.type, init_scale=1024.0, enabled=scales)
        for step in range(4):
            optimizer.zero_grad()
            loss = loss_of(net, *batch(step + 10 * hvd.rank(), 4, torch.float32, device))
            overflows = (step, hvd.rank()) == (1, 0)
            if scales or not overflows:
                scaler.scale(loss * (torch.inf if overflows else 1.0)).backward()
            is_left_out = overflows and not scales and spec.startswith(("allreduce", "post_local"))
            optimizer.count_samples(1e-30 if is_left_out else 1)
            if clips:
                scaler.unscale_(optimizer)
                torch.nn.utils.clip_grad_norm_(net.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
            hvd.allreduce(loss.detach())  # would meet the round of a rank that is ahead
        optimizer.finish()
        # Lightning reads this, and refuses to clip gradients if it is true.
        assert optimizer._step_supports_amp_scaling == fused
        return net, scaler

    net, scaler = run(scales=True)
    assert scaler.get_scale() == (1024 if hvd.rank() else 512)
    assert equal_on_all_ranks(net)
    assert furthest(net, run(scales=False)[0]) < 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("idle", [(), (0,)])
@pytest.mark.parametrize("spec", ["diloco", "gossip", "parameter_server", "allreduce:delayed=1"])
def test_finish_averages_the_batch_norm_statistics_of_ranks_that_trained(spec, idle, device):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3)).to(device)
    other, x = torch.nn.BatchNorm1d(3), torch.randn(8, 3).to(device)
    other.running_mean += hvd.rank()
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), strategy=spec)
    for _ in range(0 if hvd.rank() in idle else 2 + hvd.rank()):
        optimizer.zero_grad()
        net(x * (1 + hvd.rank())).sin().mean().backward()
        optimizer.step()
    own = net[1].running_var.clone()
    optimizer.finish(net)
    trained = hvd.allgather(own[None])[len(idle) :]
    torch.testing.assert_close(net[1].running_var, trained.mean(0) if len(trained) else own)
    outputs = hvd.allgather(net.eval()(x).detach()[None])
    assert (outputs == outputs[0]).all()
    assert (other.running_mean == hvd.rank()).all()
