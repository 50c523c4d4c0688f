"""Optimizers of which each rank has a part train as whole ones do, bit for bit."""

import copy
import gc
import io
import os
import time
import weakref

import pytest
import simulator
import torch
from same_training import tolerance
from waiting import is_freed

import hpc_dl.torch as hvd
from hpc_dl.errors import HpcDlError, MismatchError, OptionError, UnsupportedError
from hpc_dl.torch.zero import optimizer as chunks
from hpc_dl.torch.zero import reduce_scatter, reduction, weights

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(3, suite="slow"),
    pytest.mark.ranks(1, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, comm="horovod", device=("mock", "gpu"), suite="slow"),
    pytest.mark.ranks(2, device="sim", suite="slow"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

MAKERS = {
    "adamw": lambda p: torch.optim.AdamW(p, lr=0.01, weight_decay=0.1),
    "sgd": lambda p: torch.optim.SGD(p, lr=0.01, momentum=0.9),
    "adafactor": lambda p: torch.optim.Adafactor(p, lr=0.01),
}


class Lamb(torch.optim.Optimizer):
    """Scales the updates of whole parameters, but only of those with a weight decay."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1, "weight_decay": 0.0})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in (p for p in group["params"] if p.grad is not None):
                update = p.grad + group["weight_decay"] * p
                trust = p.norm() / update.norm() if group["weight_decay"] else 1.0
                p.sub_(group["lr"] * trust * update)


several = pytest.mark.skipif(
    "hvd.init() or hvd.size() == 1", reason="one rank has the whole optimizer"
)


@pytest.fixture(autouse=True)
def world(monkeypatch):
    hvd.init()
    monkeypatch.setattr(chunks, "ELEMENTS", 1 << 12)
    monkeypatch.setattr(reduce_scatter, "CHUNK_BYTES", 1 << 14)


@pytest.fixture(params=["in a node", "as between nodes"])
def exchange(request, monkeypatch):
    """Reduce in either way, during backward and in several buckets."""
    monkeypatch.setattr(reduction, "OVERLAP_BYTES", 0)
    monkeypatch.setattr(reduce_scatter, "BUCKET_BYTES", 1 << 16)
    monkeypatch.setattr(reduce_scatter, "FULL_BYTES", 1 << 10)
    monkeypatch.setattr(reduce_scatter, "DEVICE_BUCKET_BYTES", 1 << 5)
    if request.param == "in a node" and os.environ.get(simulator.DEVICE):
        pytest.skip("accelerators reduce in one way")
    if request.param == "as between nodes":
        monkeypatch.setattr(reduction, "can_add_in_place", lambda *_: False)


def model(device="cpu") -> torch.nn.Sequential:
    """Make a model of which one layer is cut, and the others are dealt out."""
    torch.manual_seed(0)
    layers = torch.nn.Linear(512, 128), torch.nn.Tanh(), torch.nn.Linear(128, 9)
    return torch.nn.Sequential(*layers, torch.nn.LayerNorm(9)).to(device)


def optimizer_of(net, make="adamw", **options):
    wrapped = MAKERS[make](net.parameters())
    return hvd.DistributedOptimizer(wrapped, net.named_parameters(), **options)


def loss_of(net, step):
    generator = torch.Generator().manual_seed(100 * step + hvd.rank())
    x = torch.randn(4, 512, generator=generator)
    return net(x.to(next(net.parameters()).device)).square().mean()


def train(net, optimizer, steps=3, first=0, clip=None):
    for step in range(first, first + steps):
        optimizer.zero_grad()
        loss_of(net, step).backward()
        if clip is not None:
            clip(net, optimizer)
        optimizer.step()
    return net


def assert_equal(one, other):
    for (name, p), q in zip(one.named_parameters(), other.parameters(), strict=True):
        torch.testing.assert_close(p, q, **tolerance(), msg=f"{name} differs")


def state_of_last_rank(net):
    state = {name: x.cpu() for name, x in net.state_dict().items()}
    return hvd.broadcast_object(state, hvd.size() - 1)


def assert_state(net, expected, **tolerance):
    torch.testing.assert_close(dict(net.state_dict()), expected, check_device=False, **tolerance)


def elements(optimizer) -> int:
    tensors = [x for state in optimizer.state.values() for x in state.values()]
    return sum(x.numel() for x in tensors if isinstance(x, torch.Tensor) and x.ndim)


@pytest.mark.ranks(3, suite="system")
@pytest.mark.promise("can also use [ZeRO")
@pytest.mark.parametrize("shard", ["optimizer", "gradients"])
@pytest.mark.parametrize("make", MAKERS)
def test_trains_to_the_same_bits(make, shard, exchange, device):
    nets = [model(device), model(device)]
    whole, divided = optimizer_of(nets[0], make), optimizer_of(nets[1], make, shard=shard)
    schedules = [torch.optim.lr_scheduler.ExponentialLR(o, 0.5) for o in (whole, divided)]
    for step in range(3):
        for net, optimizer, schedule in zip(nets, (whole, divided), schedules, strict=True):
            train(net, optimizer, 1, first=step)
            schedule.step()
    assert_equal(*nets)
    if make != "adafactor":
        assert elements(divided) <= 1.05 * elements(whole) / hvd.size()


@pytest.mark.slow
@pytest.mark.ranks(3, suite="system")
def test_whole_parameters_are_dealt_out_if_one_group_needs_them(device):
    nets = [model(device), model(device)]
    for net, shard in zip(nets, (None, "optimizer"), strict=True):
        first, *others = net.parameters()
        optimizer = Lamb([{"params": others}, {"params": [first], "weight_decay": 0.1}])
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step)  # begins at 0
        optimizer = hvd.DistributedOptimizer(optimizer, shard=shard)
        for step in range(3):
            train(net, optimizer, 1, first=step)
            schedule.step()
    assert_equal(*nets)


class Reader(torch.nn.Module):
    """Reads the weights of a module that it does not call, as MultiheadAttention does."""

    def __init__(self):
        super().__init__()
        self.inner = torch.nn.Linear(512, 9)

    def forward(self, x):
        return x @ self.inner.weight.T


@pytest.mark.parametrize("model", [model, Reader])
def test_weights_may_arrive_during_the_next_forward_pass(model, monkeypatch):
    gather = weights.WeightBuffer.gather
    monkeypatch.setattr("hpc_dl.sync.zero.partition.BUFFER_BYTES", 1)  # one for each parameter
    monkeypatch.setattr(
        weights.WeightBuffer, "gather", lambda self: (time.sleep(0.02), gather(self))
    )
    nets = [model(), model()]
    nets[1].load_state_dict(hvd.broadcast_object(nets[0].state_dict()))
    nets[0].load_state_dict(nets[1].state_dict())
    for net, shard in zip(nets, (None, "optimizer"), strict=True):
        optimizer = optimizer_of(net, shard=shard, guard=False)  # which waits for weights
        if shard:
            optimizer.gather_during_forward(net)
        train(net, optimizer, 2)
    for one, other in zip(*(net.state_dict().values() for net in nets), strict=True):
        torch.testing.assert_close(one, other, **tolerance())


@pytest.mark.slow
def test_optimizers_of_two_models_take_turns(exchange, monkeypatch):
    """All of them exchange gradients and weights in the background, on ranks of different speed."""
    monkeypatch.setattr("hpc_dl.sync.zero.partition.BUFFER_BYTES", 1)
    both = []
    for shard in (None, "optimizer"):
        both.append(nets := torch.nn.ModuleList([model(), torch.nn.Linear(8, 512)]))
        critic, generator = nets
        optimizers = [optimizer_of(net, shard=shard, guard=False) for net in nets]
        for net, optimizer in zip(nets, optimizers, strict=True):
            if shard:
                optimizer.gather_during_forward(net)
        for step in range(4):
            noise = torch.randn(4, 8, generator=torch.Generator().manual_seed(step))
            for turn, optimizer in enumerate(optimizers):
                time.sleep(0.004 * ((step + turn + hvd.rank()) % 2))
                for each in optimizers:
                    each.zero_grad()
                made = critic(generator(noise)).square().mean()  # which reaches both models
                (made if turn else loss_of(critic, step) - made).backward()
                optimizer.step()
    for one, other in zip(*(nets.state_dict().values() for nets in both), strict=True):
        torch.testing.assert_close(one, other, **tolerance())


@several
def test_a_sparse_gradient_is_made_dense_once(exchange, monkeypatch):
    to_dense, calls = reduction.to_dense, []
    monkeypatch.setattr(reduction, "to_dense", lambda x: calls.append(x) or to_dense(x))
    torch.manual_seed(0)
    net = torch.nn.Embedding(2048, 32, sparse=True)
    before = net.weight.detach().clone()
    optimizer = optimizer_of(net, "sgd", shard="optimizer", sparse_as_dense=True, guard=False)
    net(torch.tensor([0, 2047])).sum().backward()
    optimizer.step()
    assert len(calls) == 1
    assert (net.weight != before).any(dim=1).nonzero().flatten().tolist() == [0, 2047]


def test_models_of_several_types_are_saved_as_before():
    net = model()
    net[2].to(torch.bfloat16)
    optimizer_of(net, shard="optimizer")
    torch.save(net[2:].state_dict(), file := io.BytesIO())
    assert file.tell() < net[0].weight.nbytes / 8


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["fp16", "powersgd:rank=2,unchecked=true"])
def test_gradients_may_be_compressed(compression, device):
    nets = [model(device), model(device)]
    for net, shard in zip(nets, (None, "optimizer"), strict=True):
        train(net, optimizer_of(net, compression=compression, shard=shard))
    assert_equal(*nets)


@pytest.mark.parametrize(
    "clip",
    [
        lambda net, optimizer: torch.nn.utils.clip_grad_norm_(net.parameters(), 0.01),
        lambda net, optimizer: torch.nn.utils.clip_grad_norm_(
            [p for group in optimizer.param_groups for p in group["params"]], 0.01
        ),
    ],
    ids=["parameters", "param_groups"],
)
def test_the_norm_of_all_gradients_is_clipped(clip):
    nets = [model(), model()]
    for net, shard in zip(nets, (None, "optimizer"), strict=True):
        train(net, optimizer_of(net, "sgd", shard=shard), clip=clip)
    for p, q in zip(*(net.parameters() for net in nets), strict=True):
        torch.testing.assert_close(p, q)


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["none", "powersgd:rank=2"])
def test_gradients_that_only_other_ranks_have_are_unscaled_and_clipped(compression, device):
    both = [torch.nn.ModuleList([model(device), model(device)]) for _ in range(2)]
    for nets, shard in zip(both, (None, "optimizer"), strict=True):
        optimizer = optimizer_of(nets, "sgd", compression=compression, shard=shard)
        scaler = torch.amp.GradScaler(device.type, init_scale=1024.0)
        for step in range(3):
            optimizer.zero_grad()
            used = nets[: 1 if hvd.rank() == 0 else 2]
            scaler.scale(sum(loss_of(net, step) for net in used)).backward()
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(nets.parameters(), 0.01)
            scaler.step(optimizer)
            scaler.update()
    for p, q in zip(*(nets.parameters() for nets in both), strict=True):
        torch.testing.assert_close(p, q)


@pytest.mark.slow
def test_all_ranks_skip_a_step_in_which_one_overflows(device):
    nets = [model(device), model(device)]
    for net, shard in zip(nets, (None, "optimizer"), strict=True):
        optimizer = optimizer_of(net, shard=shard)
        scaler = torch.amp.GradScaler(device.type, init_scale=1024.0, growth_interval=2)
        for step in range(4):
            optimizer.zero_grad()
            loss = loss_of(net, step)
            if step == 1 and hvd.rank() == hvd.size() - 1:
                loss = loss * torch.inf
            scaler.scale(loss).backward()
            if step == 3:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 1024.0
    assert_equal(*nets)


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["optimizer", "gradients"])
def test_losses_of_separate_models_may_have_calls_of_backward(shard, device):
    both = [torch.nn.ModuleList([model(device), model(device)]) for _ in range(2)]
    for nets, division in zip(both, (None, shard), strict=True):
        optimizer = optimizer_of(nets, shard=division)
        for step in range(3):
            optimizer.zero_grad()
            for net in nets:
                loss_of(net, step).backward()
            optimizer.step()
    assert_equal(*both)


def test_hooks_and_closures_see_the_gradients_of_all_ranks(device):
    def clip(optimizer, *_):
        everything = [p for group in optimizer.param_groups for p in group["params"]]
        torch.nn.utils.clip_grad_norm_(everything, 0.01)

    nets = [model(device), model(device)]
    for net, shard in zip(nets, (None, "optimizer"), strict=True):
        optimizer = optimizer_of(net, "sgd", shard=shard)
        optimizer.register_step_pre_hook(clip)

        def closure(net=net, optimizer=optimizer):
            optimizer.zero_grad()
            (loss := loss_of(net, 0)).backward()
            net[2].bias.grad = None
            return loss

        for _ in range(2):
            optimizer.step(closure)
            train(net, optimizer, 1)
    for p, q in zip(*(net.parameters() for net in nets), strict=True):
        torch.testing.assert_close(p, q)


def test_norms_are_those_of_unscaled_gradients():
    nets, norms = [model(), model()], []
    for net, shard in zip(nets, (None, "optimizer"), strict=True):
        optimizer, scaler = optimizer_of(net, shard=shard), torch.amp.GradScaler("cpu")
        scaler.scale(loss_of(net, 0)).backward()
        scaled = net[0].weight.grad.norm()
        scaler.unscale_(optimizer)
        norms.append((scaled, torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)))
    torch.testing.assert_close(*norms)


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["optimizer", "gradients"])
@pytest.mark.parametrize("reentrant", [False, True])
def test_passes_with_checkpoints_are_added_up(shard, reentrant, exchange):
    nets = [model(), model()]
    for net, division in zip(nets, (None, shard), strict=True):
        optimizer = optimizer_of(net, "sgd", backward_passes_per_step=2, shard=division)
        for step in range(2):
            optimizer.zero_grad()
            for part in range(2):
                x = torch.randn(4, 512, generator=torch.Generator().manual_seed(2 * step + part))
                x.requires_grad_()
                for layers in (net[:2], net[2:]):
                    x = torch.utils.checkpoint.checkpoint(layers, x, use_reentrant=reentrant)
                x.square().mean().backward()
            optimizer.step()
    for p, q in zip(*(net.parameters() for net in nets), strict=True):
        torch.testing.assert_close(p, q)


@pytest.mark.slow
@several
def test_a_step_after_an_error_is_reduced(exchange, device):
    nets = [model(device), model(device)]
    optimizers = [optimizer_of(n, shard=s) for n, s in zip(nets, (None, "optimizer"), strict=True)]
    group = optimizers[1].param_groups[0]
    group["lr"] = 0.01 + hvd.rank()
    with pytest.raises(MismatchError, match="learning rates"):
        train(nets[1], optimizers[1])
    group["lr"] = 0.01
    for net, optimizer in zip(nets, optimizers, strict=True):
        train(net, optimizer)
    assert_equal(*nets)


@pytest.mark.slow
def test_passes_are_added_up_and_groups_may_follow(exchange, device):
    nets = [model(device), model(device)]
    for net, shard in zip(nets, (None, "optimizer"), strict=True):
        first, last = list(net.parameters())[:3], list(net.parameters())[3:]
        optimizer = torch.optim.SGD(first, lr=0.1, momentum=0.9)
        optimizer = hvd.DistributedOptimizer(optimizer, backward_passes_per_step=2, shard=shard)
        for step in range(4):
            if step == 2:
                optimizer.add_param_group({"params": last, "lr": 0.01})
            net.zero_grad()
            for part in range(2):
                loss_of(net, 2 * step + part).backward()
            optimizer.step()
    assert_equal(*nets)


@pytest.mark.slow
def test_a_rank_that_has_joined_updates_its_part(exchange, device):
    nets = [model(device), model(device)]
    for net, shard in zip(nets, (None, "optimizer"), strict=True):
        optimizer = optimizer_of(net, shard=shard)
        # It changes the betas, too.
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=9)
        for step in range(2 + 2 * hvd.rank()):
            train(net, optimizer, 1, first=step)
            schedule.step()
        hvd.join()
    last = state_of_last_rank(nets[0])
    assert_state(nets[1], last, **tolerance())


def scaled_by_hand(net, optimizer):
    net[2].bias.grad = None
    for p in (p for p in net.parameters() if p.grad is not None):
        p.grad.mul_(0.1).clamp_(-1e-4, 1e-4)


def removed_and_replaced(net, optimizer):
    net[0].bias.grad = None
    net[2].weight.grad = net[2].weight.grad * 0.1


def clipped(net, optimizer):
    torch.nn.utils.clip_grad_norm_(net.parameters(), 0.01)


def clipped_in_groups(net, optimizer):
    clipped(net, optimizer)
    everything = [p for group in optimizer.param_groups for p in group["params"]]
    torch.nn.utils.clip_grad_norm_(everything, 0.005)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "fused", "options"),
    [
        (clipped, True, {"shard": "gradients"}),
        (clipped_in_groups, False, {"shard": "optimizer"}),
        (scaled_by_hand, False, {"shard": "optimizer"}),
        (removed_and_replaced, True, {"shard": "optimizer", "compression": "powersgd:rank=2"}),
    ],
)
def test_a_rank_that_has_joined_follows_changes_of_gradients(change, fused, options, device):
    nets, last = [model(device), model(device)], hvd.size() - 1
    for net, given in zip(nets, ({**options, "shard": None}, options), strict=True):
        optimizer = torch.optim.SGD(net.parameters(), lr=1.0, momentum=0.9, fused=fused)
        optimizer = hvd.DistributedOptimizer(optimizer, net.named_parameters(), **given)
        scaler = torch.amp.GradScaler(device.type, init_scale=1024.0, growth_interval=2)
        for step in range(3 + 3 * hvd.rank()):
            optimizer.zero_grad()
            loss = loss_of(net, step) * (torch.inf if step == 3 * last + 1 else 1)  # It is dropped.
            scaler.scale(loss).backward()
            if step % 2:
                scaler.unscale_(optimizer)
                change(net, optimizer)
            scaler.step(optimizer)
            scaler.update()
        hvd.join()
    assert_state(nets[1], state_of_last_rank(nets[0]))


@pytest.mark.slow
def test_a_rank_that_has_joined_follows_gradients_after_the_reduction(device):
    both, last = (
        [torch.nn.ModuleList([model(device), model(device)]) for _ in range(2)],
        hvd.size() - 1,
    )
    for nets, shard in zip(both, (None, "optimizer"), strict=True):
        optimizer = optimizer_of(nets, shard=shard)
        for step in range(1 + hvd.rank()):
            optimizer.zero_grad()
            for net in nets if step == last else nets[:1]:  # the second one on one rank only
                loss_of(net, step).backward()
            optimizer.step()
        hvd.join()
    assert_state(both[1], state_of_last_rank(both[0]), **tolerance())


@pytest.mark.slow
@pytest.mark.ranks(3, suite="system")
def test_states_of_whole_optimizers_go_in_and_out(device):
    whole, divided, resumed = model(device), model(device), model(device)
    first = optimizer_of(whole)
    train(whole, first)
    train(divided, second := optimizer_of(divided, shard="optimizer"))
    if hvd.size() > 1:
        with pytest.raises(UnsupportedError, match="consolidate_state_dict"):
            second.state_dict()
    second.consolidate_state_dict()
    states = hvd.broadcast_object(second.state_dict() if hvd.rank() == 0 else None)
    for number, state in first.state_dict()["state"].items():
        torch.testing.assert_close(
            states["state"][number], state, check_device=False, **tolerance()
        )

    resumed.load_state_dict(whole.state_dict())
    third = optimizer_of(resumed, shard="optimizer")
    third.load_state_dict(copy.deepcopy(first.state_dict()))
    hvd.broadcast_optimizer_state(third)  # changes nothing
    for net, optimizer in ((whole, first), (resumed, third)):
        train(net, optimizer, first=3)
    assert_equal(whole, resumed)


class OwnLoading(torch.optim.AdamW):
    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [torch.optim.AdamW, OwnLoading])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64])
@pytest.mark.parametrize("preserves", [False, True])
@pytest.mark.needs("torch>=2.16")
def test_a_loaded_state_gets_the_dtypes_that_torch_gives_it(kind, dtype, preserves):
    saved, net = hvd.broadcast_object(train_alone(model())), model().to(dtype)
    plain = kind(net.parameters())
    sharded = hvd.DistributedOptimizer(kind(net.parameters()), shard="optimizer")
    for optimizer in (plain, sharded):
        with torch.optim.preserve_state_dtype_on_load(preserves):
            optimizer.load_state_dict(copy.deepcopy(saved))
    sharded.consolidate_state_dict()
    if hvd.rank() == 0:
        torch.testing.assert_close(
            sharded.state_dict()["state"], plain.state_dict()["state"], rtol=0, atol=0
        )


class ScheduleFree(torch.optim.SGD):
    """Has other weights for evaluation."""

    def train(self): ...

    def eval(self): ...


def train_alone(net) -> dict:
    """Return the state of an optimizer after a step on this rank."""
    optimizer = torch.optim.AdamW((net := copy.deepcopy(net)).parameters(), lr=0.01)
    loss_of(net, 0).backward()
    optimizer.step()
    return optimizer.state_dict()


@several
def test_what_cannot_be_divided_is_refused():
    net = model()
    with pytest.raises(UnsupportedError, match="LBFGS"):
        hvd.DistributedOptimizer(torch.optim.LBFGS(net.parameters()), shard="optimizer")
    with pytest.raises(OptionError, match="adasum"):
        optimizer_of(net, op=hvd.Adasum, shard="optimizer")
    with pytest.raises(OptionError, match="local_sgd"):
        optimizer_of(net, strategy="local_sgd", shard="optimizer")
    with pytest.raises(OptionError, match="optimizer"):
        optimizer_of(net, shard="weights")
    with pytest.raises(MismatchError, match="different parameters"):
        optimizer_of(torch.nn.Linear(512, 512 + hvd.rank()), shard="optimizer")
    with pytest.raises(UnsupportedError, match="train\\(\\) and eval\\(\\)"):
        hvd.DistributedOptimizer(ScheduleFree(net.parameters()), shard="optimizer")
    optimizer = optimizer_of(net, shard="optimizer")
    with pytest.raises(ValueError, match="more than one parameter group"):
        optimizer.add_param_group({"params": [net[0].weight]})
    with pytest.raises(UnsupportedError, match="cannot be copied"):
        copy.deepcopy(optimizer)
    if hvd.rank() == 0:
        optimizer.load_state_dict(train_alone(net))
    with pytest.raises(UnsupportedError, match="only some ranks have a state"):
        hvd.broadcast_optimizer_state(optimizer)
    loss_of(net, 0).backward()
    net[0].weight.grad = torch.zeros_like(net[0].weight)
    with pytest.raises(UnsupportedError, match=r"'0.weight' was replaced, .* mul_"):
        optimizer.step()
    net[0].weight.data = net[0].weight.data.clone()
    with pytest.raises(HpcDlError, match="was replaced"):
        train(net, optimizer)


@pytest.mark.parametrize("shard", ["optimizer", "gradients"])
def test_a_deleted_optimizer_and_its_model_are_freed(shard, device):
    """A process may train several models."""
    net = model(device)
    parameter = weakref.ref(next(train(net, optimizer_of(net, shard=shard)).parameters()))
    del net
    assert is_freed(parameter)


@several
def test_gradients_go_with_their_optimizer_and_the_model_trains_on():
    net = model()
    optimizer = optimizer_of(net, shard="optimizer", guard=False)  # The ranks part at the end.
    visible = weakref.ref(train(net, optimizer)[0].weight.grad._owner)
    del optimizer
    assert is_freed(visible)
    with pytest.raises(UnsupportedError, match=r"optimizer .* deleted.* zero_grad"):
        net[0].weight.grad.norm()
    train(net, torch.optim.SGD(net.parameters(), 0.1))
    hvd.barrier()


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["optimizer", "gradients"])
def test_a_model_goes_on_with_another_optimizer(shard):
    """Whenever the garbage collector comes, which differs from rank to rank."""
    nets = [model(), model()]
    gc.disable()
    try:
        for net, option in zip(nets, (None, shard), strict=True):
            for make in ("sgd", "adamw"):
                train(net, optimizer_of(net, make, shard=option), 2)
    finally:
        gc.enable()
    assert_equal(*nets)
