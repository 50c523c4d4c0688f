"""Derivatives of any order through the collectives and ``SyncBatchNorm``, and sample weights."""

from functools import partial

import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.cluster.launcher_env import AS_HOROVOD
from hpc_dl.errors import OptionError, UnsupportedError

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]


@pytest.fixture(autouse=True)
def _init():
    hvd.init()


def inputs():
    """Return the inputs of all ranks; each has a row for every rank."""
    generator, size = torch.Generator().manual_seed(0), hvd.size()
    return torch.rand(size, size, 3, generator=generator, dtype=torch.float64) + 0.5


# For each collective: the call, the results of all ranks computed by one process, and the power of
# the size by which Horovod's gradient differs from that of the ranks' summed results.
COLLECTIVES = {
    "sum": (lambda x: hvd.allreduce(x, op=hvd.Sum), lambda x: x.sum(0).expand_as(x), 0),
    "average": (hvd.allreduce, lambda x: x.mean(0).expand_as(x), 0),
    "max": (lambda x: hvd.allreduce(x, op=hvd.Max), lambda x: x.amax(0).expand_as(x), 0),
    "min": (lambda x: hvd.allreduce(x, op=hvd.Min), lambda x: x.amin(0).expand_as(x), 0),
    "product": (lambda x: hvd.allreduce(x, op=hvd.Product), lambda x: x.prod(0).expand_as(x), 0),
    "grouped": (lambda x: hvd.grouped_allreduce([x])[0], lambda x: x.mean(0).expand_as(x), 0),
    "allgather": (hvd.allgather, lambda x: x.flatten(0, 1).expand(len(x), -1, -1), -1),
    "broadcast": (lambda x: hvd.broadcast(x, 0), lambda x: x[0].expand_as(x), -1),
    "alltoall": (hvd.alltoall, lambda x: x.transpose(0, 1), 0),
    "scattered_sum": (lambda x: hvd.reducescatter(x, op=hvd.Sum), lambda x: x.sum(0), 1),
    "scattered_average": (hvd.reducescatter, lambda x: x.mean(0), 1),
}


def derivatives(function, x, ranks, factor=1.0):
    """Return three derivatives, each of a loss on the one before, as in training on forces."""
    x = x.clone().requires_grad_()
    result = function(x.sin())
    ranks = torch.as_tensor(ranks, device=x.device).view(-1, *[1] * (result.ndim - 1))
    loss, found = factor * (result + ranks).cos().sum(), []
    for _ in range(3):
        (gradient,) = torch.autograd.grad(loss, x, create_graph=True)
        found.append(gradient.detach().cpu())
        loss = gradient.sin().sum()
    return found


@pytest.fixture(params=[False, True], ids=["adjoint", "as_horovod"])
def as_horovod(request, monkeypatch):
    monkeypatch.setenv(AS_HOROVOD, str(int(request.param)))
    return request.param


def assert_equal_derivatives(name, device, as_horovod, prepare=lambda call: call):
    call, alone, power = COLLECTIVES[name]
    rank, size = hvd.rank(), hvd.size()
    expected = derivatives(alone, inputs(), range(size), float(size) ** power if as_horovod else 1)
    found = derivatives(prepare(call), inputs()[rank].to(device), rank)
    torch.testing.assert_close(found, [each[rank] for each in expected])


@pytest.mark.parametrize("name", COLLECTIVES)
def test_three_orders_equal_one_process(name, device, as_horovod):
    assert_equal_derivatives(name, device, as_horovod)


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # Dynamo reads that of every input.
@pytest.mark.parametrize(
    "name", ["max", "product", "allgather", "broadcast", "scattered_sum", "scattered_average"]
)
def test_three_orders_through_the_operators(name, as_horovod):
    # Other backends refuse a second derivative.
    torch.compiler.reset()
    assert_equal_derivatives(
        name, "cpu", as_horovod, partial(torch.compile, backend="eager", fullgraph=True)
    )


def test_ranks_with_the_same_maximum_share_its_gradient():
    x = torch.ones(2, requires_grad=True)
    (hvd.allreduce(x, op=hvd.Max) * (hvd.rank() + 1)).sum().backward()
    torch.testing.assert_close(x.grad, torch.full((2,), (hvd.size() + 1) / 2))


def test_scattered_maximum_has_no_gradient():
    x = torch.ones(hvd.size(), requires_grad=True)
    with pytest.raises(UnsupportedError, match="op=max has no gradient"):
        hvd.reducescatter(x, op=hvd.Max).sum().backward()


def model_with(norm, device="cpu"):
    torch.manual_seed(0)
    layers = torch.nn.Linear(2, 4), norm(4), torch.nn.Tanh(), torch.nn.Linear(4, 1)
    return torch.nn.Sequential(*layers).double().to(device)


def batches():
    """Return a batch for each rank, of 3, 4, 5... samples."""
    generator = torch.Generator().manual_seed(1)
    return [torch.rand(3 + r, 2, generator=generator).double() for r in range(hvd.size())]


def test_forces_through_sync_batch_norm(device):
    def gradients(model, x):
        x = x.clone().requires_grad_()
        (forces,) = torch.autograd.grad(model(x).sum(), x, create_graph=True)
        return torch.autograd.grad(forces.square().sum(), list(model.parameters())[:-1])

    expected = gradients(model_with(torch.nn.BatchNorm1d), torch.cat(batches()))
    found = gradients(model_with(hvd.SyncBatchNorm, device), batches()[hvd.rank()].to(device))
    torch.testing.assert_close([hvd.allreduce(g, op=hvd.Sum).cpu() for g in found], list(expected))


# --- sample weights ------------------------------------------------------------------------


def wrapped(model, inner=None, **options):
    inner = inner or torch.optim.SGD(model.parameters(), 0.1)
    return hvd.DistributedOptimizer(inner, model.named_parameters(), **options)


def take_step(model, optimizer, x, count):
    optimizer.zero_grad()
    optimizer.count_samples(count)
    model(x).square().mean().backward()
    optimizer.step()


@pytest.mark.parametrize("options", [{}, {"strategy": "allreduce:weighted=true"}])
def test_unequal_weights_are_refused_once_backward_has_mixed_the_ranks(options, device):
    model, x = model_with(hvd.SyncBatchNorm, device), batches()[hvd.rank()].to(device)
    optimizer = wrapped(model, **options)
    take_step(model, optimizer, x[:3], 3)
    if hvd.size() > 1:
        # On three ranks, one of them has the mean count.
        with pytest.raises(OptionError, match=r"count_samples.*SyncBatchNorm.*sampler\.weight"):
            take_step(model, optimizer, x, len(x))
    optimizer.finish()


def test_a_collective_among_other_ranks_leaves_the_weights_alone():
    sets = [hvd.add_process_set(hvd.ProcessSet([rank])) for rank in range(1, hvd.size())]
    model, x = model_with(torch.nn.Identity), batches()[hvd.rank()]
    optimizer, alone = wrapped(model), model_with(torch.nn.Identity)
    optimizer.count_samples(len(x))
    y = hvd.allreduce(model(x), process_set=sets[hvd.rank() - 1]) if hvd.rank() else model(x)
    y.square().mean().backward()
    optimizer.step()
    alone(torch.cat(batches())).square().mean().backward()
    torch.testing.assert_close(model[0].weight.grad, alone[0].weight.grad)
    for each in sets:
        hvd.remove_process_set(each)


@pytest.mark.parametrize("options", [{}, {"shard": "gradients"}])
def test_a_rank_without_samples_is_left_out(options, device):
    model, alone = model_with(torch.nn.Identity, device), model_with(torch.nn.Identity)
    optimizer, plain = wrapped(model, **options), torch.optim.SGD(alone.parameters(), 0.1)
    last = hvd.size() - 1
    for empty in ([0], [], range(hvd.size()), [last], [last], []):
        shares = [x[:0] if rank in empty else x for rank, x in enumerate(batches())]
        optimizer.zero_grad()
        optimizer.count_samples(len(shares[hvd.rank()]))
        x = batches()[hvd.rank()].to(device)
        mask = torch.full((len(x), 1), float(hvd.rank() not in empty), device=device)
        ((model(x).square() * mask).sum() / mask.sum()).backward()  # NaN without samples
        optimizer.step()
        plain.zero_grad()
        alone(torch.cat(shares)).square().mean().backward()
        plain.step()
    torch.testing.assert_close(model.state_dict(), alone.state_dict(), check_device=False)
    with pytest.raises(OptionError, match="0 or more"):
        optimizer.count_samples(-1)


def test_a_closure_returns_the_weighted_loss():
    def train(model, optimizer, x):
        def closure():
            optimizer.zero_grad()
            loss = (model(x) - 1).square().mean()
            loss.backward()
            return loss

        return optimizer.step(closure).detach(), model.state_dict()

    def lbfgs(model):
        return torch.optim.LBFGS(model.parameters(), max_iter=4, line_search_fn="strong_wolfe")

    alone, model = model_with(torch.nn.Identity), model_with(torch.nn.Identity)
    optimizer, x = wrapped(model, lbfgs(model)), batches()[hvd.rank()]
    optimizer.count_samples(len(x))
    expected = train(alone, lbfgs(alone), torch.cat(batches()))
    torch.testing.assert_close(train(model, optimizer, x), expected)


def test_passes_of_one_step_cannot_have_different_counts():
    if hvd.size() == 1:
        pytest.skip("one rank reduces nothing")
    model, x = model_with(torch.nn.Identity), batches()[hvd.rank()]
    optimizer = wrapped(model, backward_passes_per_step=2)
    for count in (3, 4):  # One call in each step is right, whenever it comes.
        model(x).sum().backward()
        optimizer.count_samples(count)
        model(x).sum().backward()
        optimizer.step()
    optimizer.count_samples(3)
    model(x).sum().backward()
    with pytest.raises(OptionError, match="one count for all its backward passes"):
        optimizer.count_samples(4)
