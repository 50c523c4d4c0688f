"""Collectives and SyncBatchNorm in compiled code give the results and gradients of eager code."""

import copy

import pytest
import torch
from compiling import TORCH_WARNINGS, watching_dynamo
from torch.utils.checkpoint import checkpoint

import hpc_dl.torch as hvd
from hpc_dl.errors import MismatchError, NotInitializedError, OptionError, UnsupportedError
from hpc_dl.world import collectives as shared

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
    pytest.mark.filterwarnings(*TORCH_WARNINGS),
]
INDUCTOR = pytest.param("inductor", marks=pytest.mark.slow)


@pytest.fixture(autouse=True)
def _world(device):
    hvd.init()
    with watching_dynamo() as compiled:
        yield
    assert compiled.own_frames == []


@pytest.fixture(params=["aot_eager", INDUCTOR])
def backend(request, device):
    if request.param == "inductor" and device.type != "cpu":
        pytest.skip("Inductor has no code generator for simulated and mock GPUs")
    return request.param


def sample(device, *shape):
    generator = torch.Generator().manual_seed(hvd.rank())
    return torch.randn(shape, generator=generator).to(device)


def results(function, x):
    """Return a function's outputs, and the gradient of a loss that differs between the ranks."""
    x = x.clone().requires_grad_()
    outputs = function(x)
    outputs = outputs if isinstance(outputs, tuple | list) else [outputs]
    sum((y * (hvd.rank() + 1)).sin().sum() for y in outputs if y.requires_grad).backward()
    return [y.detach().cpu() for y in (*outputs, x.grad)]


def check(function, x, **options):
    compiled = torch.compile(function, **{"backend": "aot_eager", "fullgraph": True, **options})
    # Inductor rounds differently, and the scaled sums multiply that by the number of ranks.
    tolerance = {"rtol": 1e-4, "atol": 1e-4} if options.get("backend") == "inductor" else {}
    torch.testing.assert_close(results(compiled, x), results(function, x), **tolerance)


def even_collectives(x):
    x = x.tanh()
    return (
        hvd.allreduce(x),
        hvd.allreduce(x.t(), op=hvd.Sum, prescale_factor=0.5, postscale_factor=3, name="scaled"),
        hvd.allreduce(x.detach(), op=hvd.Max),
        hvd.allreduce(x.sum(), average=False),
        hvd.broadcast(x * 2, hvd.size() - 1),
        hvd.reducescatter(x * 3),
        hvd.reducescatter(x[1:], op=hvd.Sum, prescale_factor=2.0),
        *hvd.grouped_allreduce([x, x[0], x.double()], name="group"),
        *hvd.grouped_reducescatter([x, x.t()]),
    )


def uneven_collectives(x):
    rows = len(x) // hvd.size()
    splits = [len(x) - rows * (hvd.size() - 1)] + [rows] * (hvd.size() - 1)
    return (
        hvd.allgather(x.tanh()),
        *hvd.grouped_allgather([x[:1], x[:0]]),
        hvd.alltoall(x[: hvd.size()] * 2),
        *hvd.alltoall(x * 3, splits),
        *hvd.alltoall(x, torch.tensor(splits[::-1])),
    )


@pytest.mark.system
def test_collectives_of_equal_shapes(device, backend):
    check(even_collectives, sample(device, 5, 4), backend=backend)


def test_collectives_of_lengths_that_differ_between_ranks(device, backend):
    check(uneven_collectives, sample(device, 4 + hvd.rank(), 3), backend=backend)


@pytest.mark.parametrize("function", [even_collectives, uneven_collectives])
def test_dynamic_shapes(device, function, backend):
    for rows in (7, 10):
        check(function, sample(device, rows, 4), dynamic=True, backend=backend)


def test_some_ranks_may_run_eagerly(device):
    def both(x):
        return *even_collectives(x), hvd.allgather(x), hvd.alltoall(x[: hvd.size()])

    x = sample(device, 5, 4)
    mixed = torch.compile(both, backend="aot_eager", fullgraph=True) if hvd.rank() else both
    torch.testing.assert_close(results(mixed, x), results(both, x))


def test_a_contrastive_loss_costs_one_graph_break_without_fullgraph(device):
    def loss_of(x):
        logits = x @ hvd.allgather(x).t()
        labels = torch.arange(len(x), device=x.device) + hvd.rank() * len(x)
        return torch.nn.functional.cross_entropy(logits, labels)

    check(loss_of, sample(device, 4, 3))
    with watching_dynamo() as compiled:
        check(loss_of, sample(device, 4, 3), fullgraph=False)
    assert (compiled.breaks, compiled.own_frames) == (1, [])


def test_casts_and_in_place_collectives(device, backend):
    def update(x, state):
        hvd.allreduce_(state[0], op=hvd.Sum)
        hvd.broadcast_(state[1], 0)
        hvd.grouped_allreduce_(state[2:])
        return hvd.allreduce(x, compression=hvd.Compression.fp16) + state[0]

    x, compiled = sample(device, 6), torch.compile(update, backend=backend, fullgraph=True)
    found, expected = ([x * n for n in range(1, 5)] for _ in range(2))
    torch.testing.assert_close(compiled(x, found), update(x, expected), atol=1e-2, rtol=0)
    torch.testing.assert_close(found, expected)


@pytest.mark.system
def test_the_compiler_neither_drops_nor_merges_nor_reorders_a_collective(device, backend):
    """Rank 0 uses the results in another order, or not at all. The names must still match."""

    def function(x):
        first, second = hvd.allreduce(x, name="first"), hvd.allreduce(x * 2, name="second")
        twins = hvd.allreduce(x), hvd.allreduce(x)
        return second.cos() if hvd.rank() == 0 else first.sin() + second + twins[0] * twins[1]

    x = sample(device, 8)
    compiled = torch.compile(function, backend=backend, fullgraph=True)
    torch.testing.assert_close(compiled(x), function(x))


def test_inductor_keeps_the_order_under_any_schedule(device, monkeypatch):
    if device.type != "cpu":
        pytest.skip("Inductor has no code generator for simulated and mock GPUs")
    names, reduce = [], shared.allreduce_now
    monkeypatch.setattr(shared, "allreduce_now", lambda *x: names.append(x[3]) or reduce(*x))

    def reverse(nodes):
        return nodes[0].scheduler.topological_sort_schedule(nodes[::-1])

    @torch.compile(options={"fx_graph_cache": False, "_post_fusion_custom_pass": reverse})
    def function(x):
        return [hvd.allreduce(x, name=name) for name in "abcd"]

    function(sample(device, 4))
    assert names == list("abcd")


def test_activation_checkpointing(device, backend):
    def block(x):
        return hvd.allreduce(x.sin()).cos()

    def model(x):
        return checkpoint(block, x * 2, use_reentrant=False)

    check(model, sample(device, 4), backend=backend)


def test_process_sets_and_rank_queries(device):
    odd = hvd.add_process_set([hvd.size() - 1]) if hvd.size() > 1 else hvd.global_process_set

    def function(x):
        x = x * (hvd.local_rank() + hvd.local_size() + hvd.cross_size() + odd.size())
        x = x + torch.ones(1, device=hvd.device())
        return hvd.allreduce(x, process_set=odd) + odd.rank() if odd.included() else x

    check(function, sample(device, 4))
    hvd.remove_process_set(odd)


@pytest.mark.parametrize("options", [{}, {"momentum": None, "affine": False}])
def test_sync_batch_norm(device, backend, options):
    torch.manual_seed(0)
    layers = torch.nn.Conv1d(3, 4, 1), hvd.SyncBatchNorm(4, **options), torch.nn.Tanh()
    eager = torch.nn.Sequential(*layers).to(device)
    model = copy.deepcopy(eager)
    # On one rank this is torch's layer, whose cumulative average is a graph break.
    compiled = torch.compile(model, backend=backend, fullgraph=hvd.size() > 1)
    x = sample(device, 2 + hvd.rank(), 3, 5)
    torch.testing.assert_close(results(compiled, x), results(eager, x))
    torch.testing.assert_close(model.state_dict(), eager.state_dict())
    for found, expected in zip(model.parameters(), eager.parameters(), strict=True):
        torch.testing.assert_close(found.grad, expected.grad, atol=1e-4, rtol=1e-4)


def test_a_collective_or_a_layer_can_be_compiled_on_its_own(device):
    check(hvd.allreduce, sample(device, 4))
    check(hvd.SyncBatchNorm(3).to(device), sample(device, 4, 3))


@pytest.mark.system
def test_bad_input_raises_the_errors_of_eager_code(device):
    def run(function, x):
        return torch.compile(function, backend="aot_eager", fullgraph=True)(x)

    x = sample(device, 4)
    with pytest.raises(OptionError, match="scalar"):
        run(lambda x: hvd.allgather(x.sum()), x)
    with pytest.raises(OptionError, match="splits"):
        run(lambda x: hvd.alltoall(x, [1] * (hvd.size() + 1)), x)
    unregistered = hvd.ProcessSet([0])
    with pytest.raises(NotInitializedError, match="add_process_set"):
        run(lambda x: hvd.allreduce(x, process_set=unregistered), x)
    with pytest.raises(Exception, match="takes a torch tensor"):
        run(lambda x: hvd.allreduce(None), x)
    if hvd.size() > 1:
        with pytest.raises(MismatchError):
            run(lambda x: hvd.allreduce(x[hvd.rank() :]), x)


def test_a_shape_that_needs_the_gathered_length_names_the_way_around(device):
    def function(x):
        gathered = hvd.allgather(x)
        return gathered * 2 if gathered.shape[0] > 100 else gathered

    def with_check(x):
        gathered = hvd.allgather(x)
        torch._check(gathered.shape[0] == hvd.size() * x.shape[0])
        return gathered * 2 if gathered.shape[0] > 100 else gathered

    with pytest.raises(UnsupportedError, match=r"hvd.allgather.*torch._check"):
        check(function, sample(device, 4))
    check(with_check, sample(device, 4))
