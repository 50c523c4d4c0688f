"""The replicas share their normalization statistics, and nothing that was broadcast drifts."""

import copy
import gc
import pickle
import weakref

import pytest
import torch
from torch import nn
from torch.optim import LBFGS, SGD

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import MismatchError, ReplicaDivergenceError

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(3, suite="slow"),
    pytest.mark.ranks(2, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device="sim", suite="system"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]


@pytest.fixture(autouse=True)
def _world():
    hvd.init()
    torch.manual_seed(hvd.rank())


def network(device="cpu", affine=True):
    layers = nn.Linear(4, 4), nn.BatchNorm1d(4, affine=affine), nn.Linear(4, 4)
    model = nn.Sequential(*layers).to(device)
    hvd.broadcast_parameters(model.state_dict())
    return model


def wrap(model, **options):
    return hvd.DistributedOptimizer(SGD(model.parameters(), 0.1), **options)


def backward(*models):
    x = torch.randn(6, 4).to(next(models[0].parameters()).device) + hvd.rank()
    for model in models:
        x = model(x)
    loss = x.square().mean()
    loss.backward()
    return loss


def step(model, optimizer):
    """Train for a step, and return the buffers that this rank's own batch has given."""
    optimizer.zero_grad()
    backward(model)
    own = buffers(model)
    optimizer.step()
    return own


def buffers(model):
    return [x.tolist() for x in model.buffers()]


def are_equal(values):
    return all(theirs == values for theirs in hvd.allgather_object(values))


# --- normalization statistics -------------------------------------------------------------------


@pytest.mark.parametrize("affine", [True, False])
@pytest.mark.parametrize("shard", [None, "optimizer", "gradients"])
def test_each_step_gives_all_ranks_the_statistics_of_the_first(shard, affine, device):
    model = network(device, affine)
    optimizer = wrap(model, shard=shard)
    for number in range(4):
        if number == 2 and hvd.rank():
            model(torch.ones(2, 4).to(device))  # The counter of batches differs too.
        own = step(model, optimizer)
        assert buffers(model) == hvd.broadcast_object(own)


def test_the_statistics_cost_one_collective_and_no_synchronization(device, counted):
    if torch.device(device).type == "cpu":
        pytest.skip("only an accelerator counts")
    counts = []
    for guard in (False, True):
        model = network(device)
        optimizer, x = wrap(model, guard=guard), torch.randn(6, 4).to(device)
        for _ in range(4):
            with counted() as count:
                optimizer.zero_grad()
                model(x).sum().backward()
                optimizer.step()
        counts.append(count)
    assert counts[1].syncs == 0, counts[1]
    assert len(counts[1].collectives) == len(counts[0].collectives) + 1


@pytest.mark.parametrize("source", ["seed", "deepcopy", "pickle on one rank", "lazy"])
def test_layers_are_found_without_a_broadcast(source):
    torch.manual_seed(0)
    norm = nn.LazyBatchNorm1d() if source == "lazy" else nn.BatchNorm1d(4)
    model = nn.Sequential(nn.Linear(4, 4), norm)
    model(torch.ones(2, 4))
    if source == "deepcopy":
        model = copy.deepcopy(model)
    elif source == "pickle on one rank":
        model = hvd.broadcast_object(model)
    own = step(model, wrap(model))
    assert buffers(model) == hvd.broadcast_object(own)


@pytest.mark.parametrize("options", [{"guard": False}, {"strategy": "local_sgd:every=1"}])
def test_a_model_that_may_differ_keeps_its_statistics_beside_one_that_may_not(options):
    models = nn.ModuleList([network(), network()])
    hvd.broadcast_parameters(models.state_dict())
    local, shared = wrap(models[0], **options), wrap(models[1])
    for _ in range(3):
        own = step(models[0], local)
        step(models[1], shared)
        assert buffers(models[0]) == own
        assert are_equal(buffers(models[1]))
    local.finish()
    assert are_equal(buffers(models[0])) == ("strategy" in options)


def test_other_buffers_and_other_models_are_left_alone():
    model, teacher = network(), network()
    model.register_buffer("queue", torch.tensor(hvd.rank()))
    teacher[1].running_mean += hvd.rank()
    optimizer = wrap(model)
    for _ in range(2):
        step(model, optimizer)
    assert model.queue == hvd.rank()
    assert (teacher[1].running_mean == hvd.rank()).all()


def test_either_step_of_a_gan_shares_both_models_and_spares_a_pending_backward_pass():
    generator, critic = network(), network()
    optimizers = wrap(generator), wrap(critic)
    for _ in range(3):
        fake = generator(torch.randn(6, 4))
        optimizers[1].zero_grad()
        critic(fake.detach()).square().mean().backward()
        optimizers[1].step()
        assert are_equal(buffers(generator) + buffers(critic))
        optimizers[0].zero_grad()
        critic(fake).square().mean().backward()
        optimizers[0].step()
        assert are_equal(buffers(generator) + buffers(critic))


def test_one_rank_may_validate_save_convert_and_build_models_alone():
    model = network()
    optimizer = wrap(model)
    for _ in range(4):
        if hvd.rank() == 0:
            _kept = nn.Sequential(model, copy.deepcopy(model), nn.BatchNorm1d(4))
            model.eval()(torch.ones(1, 4))
            pickle.dumps(model.train().state_dict())
            model[1].running_mean = model[1].running_mean.clone()  # as `Module.to` does
        own = step(model, optimizer)
        assert buffers(model) == hvd.broadcast_object(own)


def test_a_broadcast_of_the_buffers_alone_does_not_end_the_sharing():
    model = network(affine=False)
    hvd.broadcast_parameters(model.named_buffers())
    step(model, wrap(model))
    assert are_equal(buffers(model))


def test_a_closure_shares_the_statistics_of_its_last_call():
    model = network()
    optimizer = hvd.DistributedOptimizer(LBFGS(model.parameters(), 0.1, max_iter=2))
    for _ in range(3):
        optimizer.step(lambda: optimizer.zero_grad() or backward(model))
        assert are_equal(buffers(model))


def test_a_process_set_has_the_statistics_of_its_own_first_rank():
    model = network()
    sets = [hvd.add_process_set([0]), hvd.add_process_set(list(range(1, hvd.size())))]
    optimizer = wrap(model, process_set=sets[min(hvd.rank(), 1)])
    for _ in range(3):
        own = step(model, optimizer)
        assert buffers(model) == hvd.allgather_object(own)[min(hvd.rank(), 1)]
    for process_set in sets:
        hvd.remove_process_set(process_set)


@pytest.mark.parametrize("shard", [None, "optimizer"])
def test_ranks_that_have_joined_receive_the_statistics_of_the_first_active_one(shard, device):
    model = network(device)
    optimizer = wrap(model, shard=shard)
    for _ in range(6 if hvd.rank() else 4):
        own = step(model, optimizer)
    hvd.join()
    assert buffers(model) == hvd.broadcast_object(own, root_rank=1)


def test_a_deleted_model_is_freed():
    model = network()
    step(model, wrap(model))
    layer = weakref.ref(model[1])
    del model
    gc.collect()
    assert layer() is None


# --- parameters that were broadcast -------------------------------------------------------------


def train_both(first, second, optimizers, steps=2, between=lambda: None):
    for _ in range(steps):
        for optimizer in optimizers:
            optimizer.zero_grad()
        backward(first, second)
        between()
        for optimizer in optimizers:
            optimizer.step()


@pytest.mark.parametrize("shard", [None, "optimizer"])
@pytest.mark.parametrize("method", ["state_dict", "parameters"])
def test_a_forgotten_optimizer_is_an_error_in_the_second_step(method, shard, device):
    actor, critic = network(device), nn.Linear(4, 1).to(device)
    hvd.broadcast_parameters(getattr(critic, method)())
    optimizers = wrap(actor, shard=shard), SGD(critic.parameters(), 0.1)
    with pytest.raises(ReplicaDivergenceError, match=r"step 2 .* SGD's .* of shape.*not wrapped"):
        train_both(actor, critic, optimizers)


@pytest.mark.parametrize("case", ["left out", "averaged", "one rank", "no guard", "strategy"])
def test_a_correct_program_may_have_an_optimizer_without_a_guard(case):
    body, head = network(), nn.Linear(4, 1)
    if case != "left out":
        hvd.broadcast_parameters(head.state_dict())
    own = SGD(head.parameters(), 0.1)
    if case in ("no guard", "strategy"):
        options = {"guard": False} if case == "no guard" else {"strategy": "local_sgd:every=8"}
        own = hvd.DistributedOptimizer(own, **options)

    def average():
        for p in head.parameters() if case == "averaged" else ():
            hvd.allreduce_(p.grad)

    optimizers = [wrap(body)] if case == "one rank" and hvd.rank() else [wrap(body), own]
    train_both(body, head, optimizers, between=average)
    assert are_equal(head.weight.tolist()) == (case in ("averaged", "no guard"))
    if case == "strategy":
        own.finish()


def test_a_personal_head_leaves_the_guard_on_for_the_rest():
    body, head = network(), nn.Linear(4, 1)
    optimizers = wrap(body), SGD(head.parameters(), 0.1)
    train_both(body, head, optimizers, 1)
    body[0].bias.data += hvd.rank()
    position = r"first param_groups\[0\]\['params'\]\[1\] of shape \(4,\),"
    with pytest.raises(ReplicaDivergenceError, match=position):
        train_both(body, head, optimizers, 1)


# --- parameters without names -------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"shard": "optimizer"}, {"strategy": "local_sgd"}])
def test_a_mismatch_gives_the_position_and_the_shapes(options):
    model = nn.Linear(4, 2 + min(hvd.rank(), 1))
    with pytest.raises(MismatchError, match=r"param_groups\[0\]\['params'\]\[0\].* \(2, 4\)"):
        step(model, wrap(model, **options))


@pytest.mark.parametrize(
    "options",
    [
        {"compression": "topk:ratio=0.5,warmup=0"},
        {"compression": "powersgd:warmup=0"},
        {"compression": "topk:ratio=0.5,warmup=0", "shard": "optimizer"},
        {"compression": "topk:ratio=0.5,warmup=0", "strategy": "local_sgd:every=1"},
        {"strategy": "gossip"},
        {"strategy": "parameter_server"},
    ],
    ids=str,
)
def test_a_checkpoint_holds_the_state_of_parameters_without_names(options, tmp_path):
    torch.manual_seed(0)
    model = nn.Linear(4, 8192)
    optimizer = wrap(model, **options)
    with Checkpointer(hvd.broadcast_object(tmp_path)) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer).restore()
        step(model, optimizer)
        checkpoint.step()
        checkpoint.save()
        optimizer.finish()
    if list(options) == ["compression"]:
        assert list(map(repr, optimizer.compression_state())) == ["'allreduce.noname.0.0'"]
