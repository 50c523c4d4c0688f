"""Each way of clipping the gradients of a sharded optimizer gives the result of the whole one."""

import math

import pytest
import torch
from same_training import tolerance
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

import hpc_dl.torch as hvd
from hpc_dl.errors import UnsupportedError

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2),
    pytest.mark.ranks(3, suite="slow"),
    pytest.mark.ranks(1, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

LIMIT = 0.01
several = pytest.mark.skipif(
    "hvd.init() or hvd.size() == 1", reason="one rank has the whole optimizer"
)


def prepared(device="cpu", **options):
    """Return a model of which one layer is cut, and an optimizer with two groups."""
    hvd.init()
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(512, 128), torch.nn.Tanh(), torch.nn.Linear(128, 9))
    net.to(device)
    groups = [{"params": [net[0].bias, net[2].bias]}, {"params": [net[0].weight, net[2].weight]}]
    optimizer = torch.optim.SGD(groups, lr=1.0, momentum=0.9)
    return net, hvd.DistributedOptimizer(optimizer, net.named_parameters(), **options)


def backward(net, optimizer, step):
    optimizer.zero_grad()
    generator = torch.Generator().manual_seed(100 * step + hvd.rank())
    x = torch.randn(4, 512, generator=generator).to(net[0].weight.device)
    net(x).square().mean().backward()


def flat(groups):
    return [p for group in groups for p in group]


def by_hand(groups):
    norm = math.sqrt(sum(p.grad.data.norm(2).item() ** 2 for p in groups[1]))
    for p in groups[1]:
        p.grad.data.mul_(LIMIT / norm)
    for p in groups[0]:
        p.grad *= LIMIT / torch.norm(p.grad.detach())
        p.grad.data.clamp_(-1e-3, 1e-3)
    return norm


def by_rows(groups):
    for p in groups[1]:
        p.grad.mul_(torch.linspace(0, 1, len(p), device=p.device)[:, None])


def fused_by_hand(groups):
    """Operate on detached gradients, and on a list that also has a plain tensor."""
    detached = [p.grad.detach() for p in flat(groups)]
    torch._foreach_mul_(detached, 0.5)
    return torch._foreach_norm(detached), torch._foreach_norm([groups[1][0].detach(), *detached])


WAYS = {
    "first group": lambda groups: clip_grad_norm_(groups[0], LIMIT),
    "last group": lambda groups: clip_grad_norm_(groups[1], LIMIT),
    "each group": lambda groups: [clip_grad_norm_(group, LIMIT) for group in groups],
    "each parameter": lambda groups: [clip_grad_norm_(p, LIMIT) for p in flat(groups)],
    "some of each": lambda groups: clip_grad_norm_([groups[0][1], groups[1][0]], LIMIT),
    "twice": lambda groups: [clip_grad_norm_(flat(groups), x) for x in (LIMIT, LIMIT / 2)],
    "other norms": lambda groups: [
        clip_grad_norm_(flat(groups), LIMIT, order) for order in (math.inf, 1, 3)
    ],
    "counts and minima": lambda groups: [
        p.grad.norm(order) for p in flat(groups) for order in (0, -math.inf)
    ],
    "foreach": lambda groups: [
        clip_grad_norm_(groups[1], LIMIT, foreach=True),
        clip_grad_value_(groups[0], 1e-4, foreach=True),
    ],
    "by value": lambda groups: clip_grad_value_(groups[1], 1e-4),
    "by hand": by_hand,
    "by rows": by_rows,
    "fused by hand": fused_by_hand,
}


def assert_clips_alike(device, way, options, joins=False):
    results, last = [], hvd.init() or hvd.size() - 1
    for shard in (None, options["shard"]):
        net, optimizer = prepared(device, **{**options, "shard": shard})
        norms = []
        for step in range(1 + hvd.rank() if joins else 2):
            backward(net, optimizer, step)
            norms.append(way([group["params"] for group in optimizer.param_groups]))
            optimizer.step()
        if joins:
            hvd.join()
        results.append((norms, {name: x.cpu() for name, x in net.state_dict().items()}))
    if joins:  # Without shard a rank that has joined keeps the weights that it had.
        results[0] = results[0][0], hvd.broadcast_object(results[0][1], last)
    torch.testing.assert_close(*results, rtol=1e-4, atol=1e-6)


@pytest.mark.slow
@pytest.mark.ranks(3)
@several
@pytest.mark.parametrize("way", WAYS)
def test_clips_as_the_whole_optimizer(way, device):
    assert_clips_alike(device, WAYS[way], {"shard": "optimizer"}, joins=True)


@pytest.mark.slow
@several
@pytest.mark.parametrize(
    "options", [{"shard": "gradients"}, {"shard": "optimizer", "compression": "powersgd:rank=2"}]
)
def test_single_parameters_are_clipped_however_gradients_are_reduced(options, device):
    assert_clips_alike(device, WAYS["each parameter"], options)


@several
@pytest.mark.parametrize("order", [2, math.inf])
def test_all_ranks_see_a_nan_in_the_rows_of_one(order, device):
    net, optimizer = prepared(device, shard="optimizer")
    backward(net, optimizer, 0)
    factors = torch.ones(128, 1, device=device)
    factors[70] = math.nan
    net[0].weight.grad.mul_(factors)
    assert clip_grad_norm_(optimizer.param_groups[1]["params"], LIMIT, order).isnan()


@several
def test_what_needs_a_whole_gradient_is_an_error():
    net, optimizer = prepared(shard="optimizer")
    backward(net, optimizer, 0)
    p = optimizer.param_groups[1]["params"][0]
    for use in (lambda: p.grad.norm(dim=1), lambda: p.grad.square().sum()):
        with pytest.raises(UnsupportedError, match=r"clip_grad_norm_, .* without shard="):
            use()


def test_hooks_after_a_step_find_all_weights_updated():
    seen = []
    for shard in (None, "optimizer"):
        net, optimizer = prepared(shard=shard)
        optimizer.register_step_post_hook(
            lambda o, *_: seen.append([p.detach().clone() for p in o.param_groups[1]["params"]])
        )
        backward(net, optimizer, 0)
        optimizer.step()
    torch.testing.assert_close(*seen, **tolerance())


def test_a_parameter_finds_the_state_of_this_ranks_rows():
    net, optimizer = prepared(shard="optimizer")
    backward(net, optimizer, 0)
    optimizer.step()
    for p in net.parameters():
        assert (p in optimizer.state) == bool(optimizer.state[p]) == bool(optimizer.state.get(p))
        rows = len(optimizer.state[p].get("momentum_buffer", ()))
        assert hvd.allreduce(torch.tensor(rows), op=hvd.Sum) == len(p)


@several
@pytest.mark.parametrize("compression", ["none", "powersgd:rank=2"])
def test_a_rank_that_has_joined_follows_a_hook_once(compression):
    def halve(optimizer, *_):
        for group in optimizer.param_groups:
            group["lr"] /= 2
            for p in group["params"]:
                p.grad.mul_(0.5)

    results = []
    for shard in (None, "optimizer"):
        net, optimizer = prepared(shard=shard, compression=compression)
        optimizer.register_step_pre_hook(halve)
        for step in range(1 + hvd.rank()):
            backward(net, optimizer, step)
            optimizer.step()
        hvd.join()
        results.append(net.state_dict())
    whole = hvd.broadcast_object(results[0], hvd.size() - 1)
    torch.testing.assert_close(results[1], whole, rtol=1e-4, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "reset",
    [
        lambda state, p: state.pop(p, None),
        lambda state, p: state.__delitem__(p) if p in state else None,
        lambda state, p: state.__setitem__(p, {}),
        lambda state, p: state.__setitem__(p, {"momentum_buffer": p.detach().clone()}),
    ],
)
def test_the_state_of_a_parameter_can_be_reset(reset):
    results = []
    for shard in (None, "optimizer"):
        net, optimizer = prepared(shard=shard)
        for step in range(2):
            backward(net, optimizer, step)
            optimizer.step()
            reset(optimizer.state, net[0].weight)
        results.append(net.state_dict())
    torch.testing.assert_close(*results, **tolerance())


@several
@pytest.mark.parametrize("change", [lambda groups: groups[1]["params"].pop(), list.pop])
def test_parameters_cannot_be_taken_out_of_the_groups(change):
    net, optimizer = prepared(shard="optimizer")
    backward(net, optimizer, 0)
    change(optimizer.param_groups)
    with pytest.raises(UnsupportedError, match=r"param_groups .* requires_grad"):
        optimizer.step()


@several
def test_it_goes_on_from_a_strategy_that_has_finished():
    net, local = prepared(strategy="local_sgd:every=2")
    local.finish()
    net, optimizer = prepared(shard="optimizer")
    optimizer.load_rank_states([local.rank_state()], 0, 1)
    before = net[0].weight.detach().clone()
    backward(net, optimizer, 0)
    optimizer.step()
    assert not torch.equal(net[0].weight, before)
