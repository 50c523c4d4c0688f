"""Optimizers that communicate, wrap another one, or share their parameters with a second one."""

import copy
import gc
import operator
from collections import defaultdict
from contextlib import nullcontext
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import clip_grad_norm_
from torch.optim import LBFGS, SGD, Adam

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.cluster.launcher_env import AS_HOROVOD
from hpc_dl.errors import (
    HpcDlError,
    MismatchError,
    OptionError,
    ReplicaDivergenceError,
    UnsupportedError,
)
from hpc_dl.sync.reducer import DENSE
from hpc_dl.torch.sync.reduction import allreduce_sparse
from hpc_dl.training import omissions
from hpc_dl.world import current

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device="sim", suite="slow"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

several_ranks = pytest.mark.skipif("hvd.init() or hvd.size() == 1", reason="nothing is reduced")
SHARDED = {"shard": "optimizer"}
DILOCO = {"strategy": "diloco:every=2"}


@pytest.fixture(autouse=True)
def _small_buckets(monkeypatch):
    """Send several buckets during backward."""
    hvd.init()
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.BUCKET_BYTES", 64)
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.DEVICE_BUCKET_BYTES", 64)
    monkeypatch.setattr("hpc_dl.sync.reducer.OVERLAP_BYTES", 0)


class Run:
    """A model that trains on this rank's rows, or on all rows as the control."""

    def __init__(self, is_control=False, device="cpu"):
        torch.manual_seed(0)
        layers = nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4)
        self.net = nn.Sequential(*layers).to(device, torch.float64)
        x = torch.randn(6 * hvd.size(), 4, dtype=torch.float64).to(device)
        self.x = x if is_control else x[hvd.rank() :: hvd.size()]
        self.is_control = is_control

    def optimizer(self, make, part=None, **options):
        optimizer = make((part or self.net).parameters())
        return optimizer if self.is_control else hvd.DistributedOptimizer(optimizer, **options)

    def backward(self, clear=None):
        (clear or self.net).zero_grad()
        loss = (self.net(self.x) - self.x.sin()).square().mean()
        loss.backward()
        return loss

    def train(self, optimizer, steps=3):
        for _ in range(steps):
            if isinstance(optimizer, LBFGS):
                optimizer.step(partial(self.backward, optimizer))
            else:
                self.backward(optimizer)
                optimizer.step()


def assert_like_one_process(script, device="cpu"):
    runs = Run(False, device), Run(True, device)
    for run in runs:
        script(run)
    torch.testing.assert_close(*(run.net.state_dict() for run in runs), rtol=0, atol=1e-9)


sgd = partial(SGD, lr=0.1, momentum=0.9)
lbfgs = partial(LBFGS, max_iter=3, line_search_fn="strong_wolfe")


# --- a second optimizer -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("first", "second", "make"),
    [
        (SHARDED, SHARDED, sgd),
        (SHARDED, {}, lbfgs),
        ({"shard": "gradients", "backward_passes_per_step": 2}, {}, sgd),
        ({}, SHARDED, sgd),
        ({}, {}, lbfgs),
    ],
)
def test_a_second_stage_has_another_optimizer(first, second, make, device):
    def script(run):
        adam = run.optimizer(Adam, **first)
        run.train(adam)
        run.train(run.optimizer(make, **second))
        assert run.is_control or adam.traffic().steps <= 3

    assert_like_one_process(script, device)


@pytest.mark.parametrize("first", [{}, SHARDED])
def test_optimizers_that_were_wrapped_together_take_turns(first, device):
    def script(run):
        adam, head = run.optimizer(Adam, **first), run.optimizer(sgd, run.net[4])
        for optimizer in (adam, run.optimizer(lbfgs), adam, head, adam):
            run.net.zero_grad()
            run.train(optimizer, 1)

    assert_like_one_process(script, device)


@pytest.mark.parametrize("is_number", [False, True])
def test_a_line_search_sees_the_loss_whose_gradients_were_summed(is_number, device):
    def script(run):
        optimizer = run.optimizer(lbfgs, op=hvd.Sum)

        def closure():
            optimizer.zero_grad()
            loss = (run.net(run.x) - run.x.sin()).square().sum()
            loss.backward()
            return loss.item() if is_number else loss.detach()

        for _ in range(2):
            optimizer.step(closure)

    assert_like_one_process(script, device)


@several_ranks
@pytest.mark.parametrize("keeps_first", [True, False])
@pytest.mark.parametrize("is_wrapped", [True, False])
@pytest.mark.parametrize("has_closure", [True, False])
def test_an_unwrapped_second_optimizer_is_named(keeps_first, is_wrapped, has_closure, caplog):
    run = Run()
    first = run.optimizer(Adam)
    run.train(first, 1)
    if not keeps_first:
        # The synchronizer is in a reference cycle, so in a script it outlives its optimizer.
        _uncollected = first._synchronizer
        del first
        gc.collect()
    make = partial(LBFGS, max_iter=2) if has_closure else Forwarding
    second = run.optimizer(make) if is_wrapped else make(run.net.parameters())
    # The first optimizer goes on reducing the gradients, but knows nothing of a closure's loss.
    is_wrong = not is_wrapped and (has_closure or not keeps_first)
    is_refused = is_wrong and not keeps_first
    refusal = pytest.raises(ReplicaDivergenceError, match=r"step 2 of the .*not wrapped")
    run.train(second, 2)
    with refusal if is_refused else nullcontext():  # Without a line search, the loss is unused.
        hvd.barrier()
    assert caplog.text.count("is not wrapped") == (is_wrong and hvd.rank() == 0)


@several_ranks
@pytest.mark.parametrize("case", ["alone", "more steps", "averages", "no guard", "as horovod"])
def test_an_unwrapped_second_optimizer_may_be_correct(case, monkeypatch):
    monkeypatch.setenv(AS_HOROVOD, str(int(case == "as horovod")))
    run = Run()
    run.train(run.optimizer(Adam, guard=case != "no guard"), 1)
    gc.collect()
    second = sgd(run.net.parameters())
    steps = {"alone": (2, 0), "more steps": (2, 1)}.get(case, (2, 2))[hvd.rank() > 0]
    for _ in range(steps):
        run.backward()
        if case == "averages":
            for p in run.net.parameters():
                hvd.allreduce_(p.grad)
        elif case == "more steps":
            second.zero_grad(set_to_none=False)
            run.net[0].bias.grad += 1  # Equal steps would give equal weights.
        second.step()
    assert hvd.allreduce(torch.ones(()), op=hvd.Sum, name="ranks") == hvd.size()
    assert current().group.proposal is None


@several_ranks
def test_a_later_strategy_may_step_an_inner_optimizer():
    run = Run()
    run.train(run.optimizer(Adam), 1)
    gc.collect()
    optimizer = run.optimizer(Forwarding, strategy="local_sgd:every=2")
    run.train(optimizer, 2)
    optimizer.finish()
    weights = hvd.allgather(run.net[0].weight.detach()[None])
    assert (weights == weights[0]).all()


@several_ranks
@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("has_closure", [False, True])
@pytest.mark.parametrize("shard", ["optimizer", "gradients"])
def test_sharding_updates_a_parameter_whose_gradient_was_zeroed(
    shard, has_closure, set_to_none, device
):
    def script(run):
        optimizer = run.optimizer(partial(sgd, weight_decay=0.1), shard=shard)

        def backward(layers):
            optimizer.zero_grad(set_to_none)
            run.net[:layers](run.x).square().mean().backward()
            clip_grad_norm_(run.net.parameters(), 0.1)

        for step, layers in enumerate((3, 5, 3, 1, 5, 5, 5)):
            run.net[0].weight.requires_grad_(step < 5)
            if has_closure:
                optimizer.step(partial(backward, layers))
            else:
                backward(layers)
                if step == 4:
                    run.net[2].bias.grad = None
                optimizer.step()

    assert_like_one_process(script, device)


@several_ranks
def test_a_rank_that_skips_a_sparse_table_sends_no_rows():
    # It takes no memory, but a dense gradient would take 16 TB.
    table = nn.Parameter(torch.zeros(()).expand(2**40, 4))
    rows = torch.sparse_coo_tensor([[7]], torch.ones(1, 4), table.shape, check_invariants=True)
    own = rows if hvd.rank() == 0 else None
    total, _ = allreduce_sparse(table, own, hvd.Sum, DENSE, "table", current().group)
    assert total.indices().tolist() == [[7]]
    assert total.values().tolist() == [[1] * 4]


@several_ranks
@pytest.mark.parametrize("name", ["iadd", "isub", "mul", "truediv", "pow", "eq", "ne", "gt"])
def test_an_operator_on_a_sharded_gradient_names_the_option(name):
    run = Run()
    optimizer, p = run.optimizer(sgd, **SHARDED), run.net[0].weight
    run.backward(optimizer)
    for operands in (p.grad, 2), (p.grad, p.grad), (torch.ones_like(p), p.grad):
        with pytest.raises(UnsupportedError, match="shard="):
            getattr(operator, name)(*operands)
    assert None not in [p.grad]
    assert p.grad in {p.grad}


@several_ranks
def test_the_data_of_a_sharded_gradient_can_be_scaled_but_not_replaced():
    def script(run):
        optimizer, p = run.optimizer(sgd, **SHARDED), run.net[0].weight
        run.backward(optimizer)
        p.grad.data /= 2
        p.grad *= 3
        if not run.is_control:
            with pytest.raises(UnsupportedError, match="shard="):
                p.grad.data = torch.ones_like(p)
        optimizer.step()

    assert_like_one_process(script)


@several_ranks
@pytest.mark.parametrize("requires_grad", [True, False])
def test_sharding_refuses_a_frozen_master_copy(requires_grad):
    master = torch.ones(4, requires_grad=requires_grad)
    optimizer = hvd.DistributedOptimizer(sgd([master]), **SHARDED)
    master.grad = torch.ones(4)
    with nullcontext() if requires_grad else pytest.raises(UnsupportedError, match="requires_grad"):
        optimizer.step()
    assert (master < 1).all() == requires_grad


@pytest.mark.parametrize("options", [{}, SHARDED, {"strategy": "allreduce:weighted=true"}])
def test_a_state_may_be_loaded_into_the_optimizer_from_before_wrapping(options):
    earlier = Run(is_control=True)
    adam = Adam(earlier.net.parameters(), lr=0.1)
    earlier.train(adam)

    def script(run):
        given = Adam(run.net.parameters(), lr=1.0)
        optimizer = given if run.is_control else hvd.DistributedOptimizer(given, **options)
        given.load_state_dict(copy.deepcopy(adam.state_dict()))
        given.param_groups[0]["lr"] /= 2  # as a scheduler of that optimizer does
        run.train(optimizer)
        if not run.is_control:
            optimizer.finish()

    assert_like_one_process(script)


def test_an_optimizer_outlives_its_wrapper_and_can_be_copied():
    run = Run()
    given = Forwarding(run.net.parameters())
    wrapped = hvd.DistributedOptimizer(given)
    saved = given.state_dict()
    saved["param_groups"][0]["lr"] = 7
    copied = copy.deepcopy(given)
    copied.load_state_dict(saved)
    assert (copied.param_groups[0]["lr"], wrapped.param_groups[0]["lr"]) == (7, 0.1)
    del wrapped
    gc.collect()
    given.load_state_dict(saved)
    assert given.param_groups[0]["lr"] == 7


@pytest.mark.parametrize(
    ("tracked", "warns"),
    [
        ("first", True),
        ("first given", True),
        ("first second", False),
        ("later", False),
        ("", False),
    ],
)
def test_a_checkpointer_names_an_optimizer_that_it_lacks(tracked, warns, tmp_path, caplog):
    omissions.reported.clear()
    run, other = Run(), Run()
    _of_another_model = other.optimizer(sgd)
    given = Adam(run.net[2:].parameters())
    optimizers = {
        "first": run.optimizer(sgd, run.net[0]),
        "second": hvd.DistributedOptimizer(given),
        "given": given,
    }
    if tracked == "later":
        optimizers["later"] = run.optimizer(sgd)
    with Checkpointer(hvd.broadcast_object(str(tmp_path))) as checkpoint:
        checkpoint.track(model=run.net, **{name: optimizers[name] for name in tracked.split()})
        if tracked:
            checkpoint.restore()
        optimizers["second"].state[run.net[2].weight] = {"step": torch.ones(())}
        checkpoint.save(1)
        checkpoint.save(2)
    assert caplog.text.count("Adam that trains 'model/2.weight'") == (warns and hvd.rank() == 0)


def test_the_options_of_an_earlier_optimizer_have_no_effect():
    def script(run):
        _kept = run.optimizer(Adam, compression="fp16")
        run.train(run.optimizer(sgd))

    assert_like_one_process(script)


@several_ranks
def test_a_strategy_after_a_sharded_optimizer():
    runs = Run(), Run()
    _kept = runs[0].optimizer(Adam, **SHARDED)
    for run in runs:
        optimizer = run.optimizer(sgd, **DILOCO)
        run.train(optimizer)
        optimizer.finish()
    torch.testing.assert_close(*(run.net.state_dict() for run in runs), rtol=0, atol=0)


@pytest.mark.parametrize("parts", [(slice(0, 3), slice(2, 5)), (slice(0, 5), slice(0, 5))])
def test_two_optimizers_step_with_the_same_gradients(parts, device):
    def script(run):
        optimizers = [run.optimizer(sgd, run.net[part]) for part in parts]
        for _ in range(3):
            run.backward()
            clip_grad_norm_(run.net.parameters(), 0.01)
            for optimizer in optimizers:
                optimizer.step()

    assert_like_one_process(script, device)


@several_ranks
@pytest.mark.parametrize("other", [SHARDED, {"op": hvd.Sum}, {"compression": "fp16"}])
def test_gradients_that_another_optimizer_has_reduced_its_way_are_refused(other):
    run = Run()
    first, _second = run.optimizer(sgd), run.optimizer(sgd, **other)
    run.backward()
    with pytest.raises(HpcDlError, match=r"another optimizer.*zero_grad\(\)"):
        first.step()
    run.train(first)


def test_a_second_loss_reaches_an_optimizer_that_was_not_cleared_last():
    def script(run):
        first, second = run.optimizer(sgd), run.optimizer(sgd)
        for _ in range(3):
            first.zero_grad()
            second.zero_grad()
            for layer in (run.net[0], run.net[2]):
                layer(run.x).square().mean().backward()
            first.step()

    assert_like_one_process(script)


@several_ranks
def test_sample_weights_are_not_lost_to_another_optimizer():
    run = Run()
    first, _second = run.optimizer(sgd), run.optimizer(sgd)
    first.count_samples(1 + hvd.rank())
    run.backward()
    with pytest.raises(HpcDlError, match="another optimizer"):
        first.step()


@pytest.mark.skipif("hvd.init() or hvd.size() != 2", reason="Adasum needs a power of two")
def test_an_inner_optimizer_cannot_bypass_adasum():
    run = Run()
    optimizer = run.optimizer(TwoPhases, op=hvd.Adasum)
    run.train(optimizer, 1)
    with pytest.raises(OptionError, match=r"outside step\(\)"):
        optimizer.second_step()


@pytest.mark.parametrize("convert", [torch.Tensor.item, lambda loss: loss.detach().numpy()[()]])
def test_a_closure_may_return_a_number(convert):
    def script(run):
        optimizer = run.optimizer(lbfgs)
        losses = [optimizer.step(lambda: convert(run.backward(optimizer))) for _ in range(2)]
        found.append(losses)

    found = []
    assert_like_one_process(script)
    assert found[0] == pytest.approx(found[1])


# --- wrappers -----------------------------------------------------------------------------------


class Forwarding:
    """Halves the rate of an inner optimizer, and is no ``Optimizer`` itself."""

    def __init__(self, parameters):
        self.inner = sgd(parameters)

    param_groups = property(lambda self: self.inner.param_groups)
    state = property(lambda self: self.inner.state)

    def zero_grad(self, set_to_none=True):
        self.inner.zero_grad(set_to_none)

    def step(self, closure=None):
        self.inner.step(closure)
        self.param_groups[0]["lr"] /= 2

    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, saved):
        self.inner.load_state_dict(saved)


class SlowWeights(Forwarding, torch.optim.Optimizer):
    """Has weights and a state dict format of its own, and skips ``Optimizer.__init__``."""

    state = None

    def __init__(self, parameters):
        super().__init__(parameters)
        self.state, self.defaults = defaultdict(dict), self.inner.defaults
        self.slow = [p.detach().clone() for p in self.param_groups[0]["params"]]

    def step(self, closure=None):
        self.inner.step(closure)
        for p, slow in zip(self.param_groups[0]["params"], self.slow, strict=True):
            p.detach().copy_(slow.lerp_(p.detach(), 0.5))

    def state_dict(self):
        return {"slow": self.slow, "inner": self.inner.state_dict()}

    def load_state_dict(self, saved):
        self.slow = saved["slow"]
        self.inner.load_state_dict(saved["inner"])


class TwoPhases(torch.optim.Optimizer):
    """Shares its groups with an inner optimizer, which also steps outside ``step``, as in SAM."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.inner = sgd(self.param_groups)
        self.param_groups, self.state = self.inner.param_groups, self.inner.state

    def step(self, closure=None):
        self.inner.step()

    def second_step(self):
        self.inner.step()

    def load_state_dict(self, saved):
        super().load_state_dict(saved)
        self.inner.param_groups, self.inner.state = self.param_groups, self.state


WRAPPERS = Forwarding, SlowWeights, TwoPhases


@pytest.mark.parametrize("make", WRAPPERS)
def test_a_wrapper_trains_resumes_and_follows_its_rate(make):
    def script(run):
        optimizer = run.optimizer(make)
        run.train(optimizer)
        if not run.is_control:
            saved = copy.deepcopy(optimizer.state_dict())
            optimizer = run.optimizer(make)
            optimizer.load_state_dict(saved)
            hvd.broadcast_optimizer_state(optimizer)
        optimizer.param_groups[0]["lr"] = 0.3
        run.train(optimizer)

    assert_like_one_process(script)


@pytest.mark.parametrize("make", WRAPPERS)
def test_a_wrapper_resumes_under_a_strategy(make):
    runs = Run(), Run()
    for run in runs:
        optimizer = run.optimizer(make, **DILOCO)
        run.train(optimizer, 2)
        optimizer.finish()
        if run is runs[1]:
            saved = copy.deepcopy(optimizer.state_dict())
            optimizer = run.optimizer(make, **DILOCO)
            optimizer.load_state_dict(saved)
        run.train(optimizer, 2)
        optimizer.finish()
    torch.testing.assert_close(*(run.net.state_dict() for run in runs), rtol=0, atol=1e-12)


@several_ranks
@pytest.mark.parametrize("make", WRAPPERS)
@pytest.mark.parametrize("options", [SHARDED, {"strategy": "downpour"}])
def test_a_wrapper_is_not_divided_among_ranks_or_servers(make, options):
    with pytest.raises(HpcDlError, match="refers to its parameters in 'inner'"):
        Run().optimizer(make, **options)


def test_an_object_without_the_methods_of_an_optimizer_is_refused():
    with pytest.raises(OptionError, match=r"has no state_dict\(\)"):
        Run().optimizer(type("Incomplete", (Forwarding,), {"state_dict": None}))


def test_an_inner_optimizer_that_steps_by_itself_gets_reduced_gradients():
    def script(run):
        optimizer = run.optimizer(TwoPhases, backward_passes_per_step=2)
        for _ in range(3):
            run.backward(optimizer)
            optimizer.second_step()

    assert_like_one_process(script)


@several_ranks
def test_an_inner_optimizer_cannot_bypass_a_strategy():
    run = Run()
    optimizer = run.optimizer(TwoPhases, **DILOCO)
    run.backward(optimizer)
    with pytest.raises(OptionError, match=r"outside step\(\)"):
        optimizer.second_step()
    optimizer.finish()


def test_a_strategy_explains_that_it_passes_on_no_closure():
    class Requires(SGD):
        def step(self, closure):
            closure()

    class Expects(SGD):
        def step(self, closure=None):
            closure()

    run = Run()
    with pytest.raises(OptionError, match="requires a closure"):
        run.optimizer(Requires, **DILOCO)
    optimizer = run.optimizer(Expects, **DILOCO)
    with pytest.raises(TypeError) as raised:
        optimizer.step(run.backward)
    assert "steps without it" in "".join(raised.value.__notes__)
    optimizer.finish()


@several_ranks
@pytest.mark.filterwarnings("ignore:Using backward.. with create_graph")
def test_an_optimizer_learns_why_it_cannot_differentiate_gradients():
    class SecondOrder(SGD):
        def step(self, closure=None):
            p = self.param_groups[0]["params"][1]
            torch.autograd.grad(p.grad, p, torch.ones_like(p))

    run = Run()
    optimizer = run.optimizer(SecondOrder)
    run.net(run.x).square().mean().backward(create_graph=True)
    with pytest.raises(UnsupportedError, match="AdaHessian"):
        optimizer.step()


# --- optimizers that communicate or couple their parameters -------------------------------------


class TakeTurns(torch.optim.Optimizer):
    """Each parameter is updated by one rank and then broadcast, as in the reference Muon."""

    def __init__(self, parameters, broadcast=dist.broadcast):
        super().__init__(parameters, {"lr": 0.1})
        self.broadcast = broadcast

    @torch.no_grad()
    def step(self, closure=None):
        for number, p in enumerate(self.param_groups[0]["params"]):
            if number % hvd.size() == hvd.rank():
                p.sub_(p.grad, alpha=0.1)
            self.broadcast(p, number % hvd.size())


def zero_redundancy(parameters):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    return ZeroRedundancyOptimizer(parameters, SGD, lr=0.1)


def wrapped_turns(parameters):
    optimizer = Forwarding(parameters)
    optimizer.inner = TakeTurns(optimizer.param_groups[0]["params"])
    return optimizer


@several_ranks
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_optimizers_that_communicate_need_equal_replicas(tmp_path):
    store = dist.FileStore(hvd.broadcast_object(str(tmp_path / "store")), hvd.size())
    dist.init_process_group("gloo", store=store, rank=hvd.rank(), world_size=hvd.size())
    hvd.barrier()
    try:
        control = Run(is_control=True)
        control.train(SGD(control.net.parameters(), lr=0.1))
        for make in (TakeTurns, zero_redundancy):
            run = Run()
            run.train(run.optimizer(make))
            torch.testing.assert_close(run.net.state_dict(), control.net.state_dict())
            with pytest.raises(UnsupportedError, match="cannot be sharded: it communicates"):
                Run().optimizer(make, **SHARDED)
        for make in (TakeTurns, zero_redundancy, wrapped_turns):
            with pytest.raises(OptionError, match="communicates"):
                Run().optimizer(make, **DILOCO)
        hvd.barrier()
    finally:
        dist.destroy_process_group()


@several_ranks
def test_an_optimizer_that_calls_our_collectives_is_not_sharded():
    with pytest.raises(UnsupportedError, match="cannot be sharded: it communicates"):
        Run().optimizer(partial(TakeTurns, broadcast=hvd.broadcast_), **SHARDED)


class Batched(torch.optim.Optimizer):
    """Rounds differently when it has several parameters, and may let them interact."""

    def __init__(self, parameters, factor=lambda number, gradients: 1.0):
        super().__init__(parameters, {"lr": 0.1})
        self.factor = factor

    @torch.no_grad()
    def step(self, closure=None):
        parameters = self.param_groups[0]["params"]
        gradients = [p.grad for p in parameters]
        for number, p in enumerate(parameters):
            norm = p.grad.norm()
            update = p.grad / norm if len(parameters) == 1 else p.grad * norm.reciprocal()
            p.sub_(update * self.factor(number, gradients), alpha=0.1)


def test_a_batched_update_is_sharded_although_it_rounds_differently():
    assert_like_one_process(lambda run: run.train(run.optimizer(Batched, **SHARDED)))


@several_ranks
@pytest.mark.parametrize(
    "factor",
    [
        lambda number, gradients: 1 + 1e-3 * gradients[0].mean().tanh(),
        lambda number, gradients: 0.999**number,
        lambda number, gradients: 1 / len(gradients),
    ],
    ids=["values", "position", "count"],
)
@pytest.mark.parametrize("options", [SHARDED, {"strategy": "downpour"}], ids=["shard", "servers"])
def test_coupling_is_not_taken_for_rounding(factor, options):
    with pytest.raises(HpcDlError, match="depends on the others"):
        Run().optimizer(partial(Batched, factor=factor), **options)


def test_servers_may_count_their_parameters_but_keep_no_statistics_of_them():

    class Records(SGD):
        def step(self, closure=None):
            for group in self.param_groups:
                group["total"] = sum(float(self.measure(p)) for p in group["params"])
            super().step()

    def script(run):
        optimizer = run.optimizer(counts, strategy="parameter_server")
        run.train(optimizer)
        if not run.is_control:
            optimizer.finish()

    counts = type("Counts", (Records,), {"measure": staticmethod(torch.numel)})
    sums = type("Sums", (Records,), {"measure": staticmethod(lambda p: p.grad.sum())})
    assert_like_one_process(script)
    with pytest.raises(OptionError, match="statistics over all parameters"):
        Run().optimizer(sums, strategy="parameter_server")


# --- backward passes that are skipped, or are not meant for training ----------------------------


def clamp(parameters, limit):
    for p in parameters:
        if p.grad is not None:
            p.grad.clamp_(-limit, limit)


def skip_one_backward(run, optimizer, at, clip, synchronizes=False):
    for step in range(at + 2):
        if (step, hvd.rank()) != (at, 1):
            run.backward(optimizer)
        else:
            optimizer.zero_grad()
            if synchronizes:
                optimizer.synchronize()
        clip(run.net.parameters(), 1e-3)
        with optimizer.skip_synchronize() if synchronizes else nullcontext():
            optimizer.step()


@several_ranks
@pytest.mark.parametrize(
    ("at", "clip", "options"),
    [(0, clip_grad_norm_, {}), (3, clip_grad_norm_, {}), (3, clamp, SHARDED)],
)
def test_clipping_on_a_rank_that_has_skipped_backward_is_refused(at, clip, options):
    run = Run()
    with pytest.raises(HpcDlError, match=r"skipped backward\(\).*optimizer.synchronize\(\)"):
        skip_one_backward(run, run.optimizer(sgd, **options), at, clip)


@several_ranks
def test_a_rank_on_an_accelerator_notices_by_itself_that_it_has_not_clipped(device):
    """There, the other ranks do not wait for the device to learn that a rank has skipped."""
    run, raised = Run(device=device), False
    optimizer = run.optimizer(sgd)
    for step in range(3):
        optimizer.zero_grad()
        if (step, hvd.rank()) != (2, 1):
            run.backward()
        try:
            # Unlike CUDA's, the simulator's foreach kernels leave the version counters as they are.
            clip_grad_norm_(run.net.parameters(), 1e-3, foreach=False)
            optimizer.step()
        except HpcDlError as error:
            raised = "skipped backward()" in str(error)
    assert hvd.allgather_object(raised)[1]


@pytest.mark.parametrize(
    ("clip", "synchronizes"), [(clip_grad_norm_, True), (lambda *_: None, False)]
)
def test_a_rank_may_skip_backward(clip, synchronizes, device):
    run = Run(device=device)
    skip_one_backward(run, run.optimizer(sgd), 2, clip, synchronizes)
    weights = hvd.allgather(run.net[0].weight.detach()[None])
    assert (weights == weights[0]).all()


@pytest.mark.parametrize("options", [{}, {"shard": "gradients", "backward_passes_per_step": 2}])
def test_forces_are_trained_and_then_validated_on_one_rank(options, device):
    def script(run):
        optimizer = run.optimizer(sgd, **options)
        for _ in range(3):
            optimizer.zero_grad()
            x = run.x.clone().requires_grad_()
            (forces,) = torch.autograd.grad(run.net(x).sum(), x, create_graph=True)
            (forces.square().mean() + run.net(x).square().mean()).backward()
            optimizer.step()
            for _ in range(3 if hvd.rank() == 0 else 0):
                x = run.x.clone().requires_grad_()
                run.net(x).sum().backward(inputs=[x])
                torch.testing.assert_close(x.grad, torch.autograd.grad(run.net(x).sum(), x)[0])

    assert_like_one_process(script, device)


@several_ranks
def test_a_full_backward_pass_in_validation_names_the_remedy():
    run = Run()
    optimizer = run.optimizer(sgd)
    run.train(optimizer)
    with pytest.raises(MismatchError) as raised:
        hvd.allreduce(torch.ones(1), name="metric") if hvd.rank() else run.backward()
    assert hvd.rank() or "backward(inputs=" in "".join(raised.value.__notes__)
