"""How gradients reach the ranks that update them: in place inside a node, else through buffers."""

import time
import weakref
from functools import partial

import pytest
import torch
from test_torch_sharding import (  # noqa: F401
    assert_equal,
    assert_state,
    exchange,
    loss_of,
    model,
    optimizer_of,
    several,
    state_of_last_rank,
    train,
    world,
)

import hpc_dl.torch as hvd
from hpc_dl.comm import sharded_buffers
from hpc_dl.errors import HpcDlError, OptionError, UnsupportedError
from hpc_dl.torch.zero import reduce_scatter, reduction
from hpc_dl.tracing import clock

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2),
    pytest.mark.ranks(3, suite="slow"),
    pytest.mark.ranks(1, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

either_way = pytest.mark.usefixtures("exchange")
linear = partial(torch.nn.Linear, bias=False)


@several
def test_a_node_needs_no_more_than_the_own_rows_and_one_gradient(monkeypatch):
    monkeypatch.setattr(reduction, "OVERLAP_BYTES", 0)
    monkeypatch.setattr(reduce_scatter, "FULL_BYTES", 1)
    torch.manual_seed(0)
    net = torch.nn.Sequential(*(linear(512, 512) for _ in range(6)))
    optimizer, computed, alive = optimizer_of(net, shard="optimizer"), [], []
    train(net, optimizer, 1)

    def count(gradient):
        computed.append(weakref.ref(gradient.untyped_storage()))
        alive.append(sum(one() is not None for one in computed))

    for p in net.parameters():
        p.register_hook(count)
    train(net, optimizer, 1)
    assert alive == [1] * 6
    assert optimizer._synchronizer.reduction.exchange.buffer_bytes == 0
    own = sum(x.untyped_storage().nbytes() for x in optimizer._sharded._gradients.values())
    assert own <= 1.01 * sum(p.nbytes for p in net.parameters()) / hvd.size()


@several
def test_gradients_stay_where_they_are_when_groups_follow():
    """Else each group would take the shared memory for all of them again."""
    net = model()
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(net[0].parameters(), 0.1), shard="optimizer", guard=False
    )
    train(net, optimizer, 1)
    before = {p: x.data_ptr() for p, x in optimizer._sharded._gradients.items()}
    optimizer.add_param_group({"params": [*net[2:].parameters()]})
    train(net, optimizer, 1)
    assert before == {p: optimizer._sharded._gradients[p].data_ptr() for p in before}


@several
def test_a_model_that_is_converted_before_its_first_step_is_refused():
    optimizer = optimizer_of(net := model(), shard="optimizer")
    with pytest.raises(HpcDlError, match="was replaced"):
        net.double()(torch.ones(512, dtype=torch.float64)).sum().backward()
    del optimizer


@several
def test_only_whole_gradients_can_be_compressed_by_a_scheme():
    with pytest.raises(OptionError, match="other compressors need full gradients"):
        train(net := model(), optimizer_of(net, shard="gradients", compression="fp8"))


@pytest.mark.slow
def test_mixed_precision_and_muon_train_to_the_same_bits(device):
    nets = []
    for shard in (None, "gradients"):
        torch.manual_seed(0)
        nets.append(net := torch.nn.Sequential(*(linear(512, n) for n in (512, 128))).to(device))
        optimizer = hvd.DistributedOptimizer(torch.optim.Muon(net[1:].parameters()), shard=shard)
        first = hvd.DistributedOptimizer(torch.optim.Adam(net[0].parameters()), shard=shard)
        for step in range(2):
            net.zero_grad()
            with torch.autocast(device.type, torch.bfloat16):
                loss = loss_of(net, step)
            loss.backward()
            optimizer.step()
            first.step()
    assert_equal(*nets)


@pytest.mark.slow
@pytest.mark.ranks(3)
@either_way
@pytest.mark.parametrize("options", [{"op": hvd.Sum}, {"gradient_predivide_factor": 3.0}], ids=str)
def test_gradients_are_scaled_as_without_sharding(options, device):
    nets = [model(device), model(device)]
    for net, shard in zip(nets, (None, "optimizer"), strict=True):
        train(net, optimizer_of(net, "sgd", shard=shard, **options))
    for p, q in zip(*(net.parameters() for net in nets), strict=True):
        torch.testing.assert_close(p, q)


@pytest.mark.slow
@either_way
def test_gradients_have_the_type_and_order_of_their_weights(device):
    nets = []
    for shard in (None, "optimizer"):
        torch.manual_seed(0)
        net = torch.nn.Conv2d(32, 256, 3).double().to(device, memory_format=torch.channels_last)
        net.scale = torch.nn.Parameter(torch.tensor(2.0, device=device))
        optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9, fused=True)
        optimizer = hvd.DistributedOptimizer(optimizer, net.named_parameters(), shard=shard)
        x = torch.randn(2, 32, 4, 4, generator=torch.Generator().manual_seed(hvd.rank()))
        for _ in range(2):
            optimizer.zero_grad()
            (net.scale * net(x.double().to(device)).square().mean()).backward()
            optimizer.step()
        nets.append(net)
    for p, q in zip(*(net.parameters() for net in nets), strict=True):
        torch.testing.assert_close(p, q)


def test_layers_of_any_type_may_thaw_and_freeze(device):
    """With one of 16 bits the ranks of a node need buffers."""
    nets = [model(device), model(device)]
    for net, shard in zip(nets, (None, "optimizer"), strict=True):
        net.scale = torch.nn.Parameter(torch.tensor(1.0, dtype=torch.bfloat16, device=device))
        optimizer = optimizer_of(net, "sgd", shard=shard)
        for step, frozen in enumerate([(net[0], net.scale), (net.scale,), (), (net.scale,)]):
            net.requires_grad_(True)
            for part in frozen:
                part.requires_grad_(False)
            optimizer.zero_grad()
            (loss_of(net, step) + net.scale).backward()
            optimizer.step()
    assert_equal(*nets)


@pytest.mark.slow
@either_way
def test_a_rank_that_has_joined_adds_up_passes(device):
    nets = [model(device), model(device)]
    for net, shard in zip(nets, (None, "gradients"), strict=True):
        optimizer = optimizer_of(net, "sgd", shard=shard, backward_passes_per_step=2)
        for step in range(1 + hvd.rank()):
            optimizer.zero_grad()
            loss_of(net[:2], step).backward()  # The other layers have only the second pass.
            loss_of(net, step).backward()
            optimizer.step()
        hvd.join()
    assert_state(nets[1], state_of_last_rank(nets[0]))


@pytest.mark.slow
@either_way
@several
def test_a_rank_may_join_between_the_passes_of_a_step(device):
    """What it has added in the first pass counts."""
    nets = [model(device), model(device)]
    for net, joins in zip(nets, (False, hvd.rank() == 0), strict=True):
        optimizer = optimizer_of(net, "sgd", shard="gradients", backward_passes_per_step=2)
        loss_of(net, 0).backward()
        if joins:
            optimizer.zero_grad()
        else:
            (loss_of(net, 1) * (hvd.rank() != 0)).backward()
            optimizer.step()
        hvd.join()
    assert_equal(*nets)


@either_way
@several
def test_to_wait_for_a_slow_rank_in_backward_is_not_to_compute():
    """Else no rank would be named as slow, and shares by speed would stay equal."""
    net = model()
    train(net, optimizer := optimizer_of(net, shard="optimizer", guard=False))
    for delay in (0.2, 0.8, 3.2):  # until it stands out from the time in which ranks wait for cores
        before = clock.times()
        time.sleep(delay if hvd.rank() == 0 else 0)
        train(net, optimizer, 1)
        slow, *others = hvd.allgather_object(clock.times().since(before).compute)
        if stands_out := slow - max(others) > delay / 2:
            break
    assert stands_out


@several
def test_the_allgather_of_the_weights_counts_as_reduction():
    optimizer = optimizer_of(net := model(), shard="optimizer")
    loss_of(net, 0).backward()
    before = clock.reduction
    optimizer.step()
    assert clock.reduction > before


@pytest.mark.ranks(3)
@pytest.mark.parametrize("options", [{}, {"compression": "bf16", "backward_passes_per_step": 2}])
def test_a_large_job_trains_to_the_same_weights_with_allreduces(options, monkeypatch):
    monkeypatch.setattr(reduction, "OVERLAP_BYTES", 0)
    monkeypatch.setattr(reduction, "can_add_in_place", lambda *_: False)
    monkeypatch.setattr(reduce_scatter, "BUCKET_BYTES", 50_000)
    nets = [model(), model()]
    for net, most in zip(nets, (hvd.size(), 0), strict=True):
        monkeypatch.setattr(sharded_buffers, "MAX_EXCHANGING_RANKS", most)
        train(net, optimizer_of(net, "sgd", shard="gradients", **options), 2)
    if hvd.size() <= 2:  # With more ranks, the library may sum in another order.
        assert_equal(*nets)
    torch.testing.assert_close(*(net.state_dict() for net in nets), rtol=0, atol=1e-3)


@several
def test_ranks_may_use_different_parameters_in_some_steps():
    """The ranks compare a hash first, then send the flags themselves, then only the hash again."""
    nets = [model(), model()]
    for net, shard in zip(nets, (None, "gradients"), strict=True):
        optimizer = optimizer_of(net, "sgd", shard=shard)
        for step, (first, others) in enumerate([(4, 4), (2, 3), (4, 2), (2, 2), (3, 3), (2, 4)]):
            optimizer.zero_grad()
            loss_of(net[: others if hvd.rank() else first], step).backward()
            assert (net[3].weight.grad is None) == (max(first, others) < 4)
            optimizer.step()
    assert_equal(*nets)


@several
def test_only_an_elastic_job_has_replicas_to_roll_back_to():
    with pytest.raises(UnsupportedError, match="not elastic"):
        optimizer_of(model(), shard="optimizer").state_here()
