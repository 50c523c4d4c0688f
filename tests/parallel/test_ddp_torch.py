"""The communication hook for torch's DistributedDataParallel; true for any number of ranks."""

import copy
import gc
import io
import sys
import weakref

import numpy as np
import pytest
import torch
import torch.distributed as dist
from same_training import gradient
from stub_chooser import let_auto_choose
from torch.nn.parallel import DistributedDataParallel
from torch_training import equal_on_all_ranks

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.comm.choice import default_backend
from hpc_dl.compress import policy_of
from hpc_dl.errors import OptionError, ReplicaDivergenceError, UnsupportedError

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device="sim", suite="slow"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

STEPS = 5
SPECS = ("int8:error_feedback=fp32", "onebit", "topk:ratio=0.05", "powersgd:rank=2")
#: Options of DistributedDataParallel; small buckets, so that it rebuilds them after the first step.
MODES = {
    "usual": {},
    "unused parameters": {"find_unused_parameters": True},
    "static graph": {"static_graph": True},
    "bucket views": {"gradient_as_bucket_view": True},
}


@pytest.fixture(autouse=True)
def _process_group(tmp_path, request):
    device = request.getfixturevalue("device") if "device" in request.fixturenames else "cpu"
    backend = default_backend(torch.device(device).type)
    hvd.init()
    store = dist.FileStore(hvd.broadcast_object(str(tmp_path / "store")), hvd.size())
    dist.init_process_group(backend, store=store, rank=hvd.rank(), world_size=hvd.size())
    hvd.barrier()  # Gloo fails on a rank that still connects when another destroys the group.
    gc.freeze()  # A hook searches what the process has made since.
    yield
    gc.unfreeze()
    dist.destroy_process_group()


class Given(torch.nn.Module):
    """A model whose loss has given gradients, whatever its weights are."""

    def __init__(self):
        super().__init__()
        shapes = {"a": (180, 96), "bias": (180,), "b": (90, 200), "c": (130, 130)}
        for name, shape in shapes.items():
            self.register_parameter(name, torch.nn.Parameter(torch.zeros(shape)))

    def forward(self, step: int, without: tuple[str, ...] = ()) -> torch.Tensor:
        used = {n: p for n, p in self.named_parameters() if n not in without}
        return sum(
            (p * self.given(n, step, hvd.rank()).to(p.device)).sum() for n, p in used.items()
        )

    def given(self, name: str, step: int, rank: int) -> torch.Tensor:
        seed = [*self._parameters].index(name)
        return torch.from_numpy(gradient(self._parameters[name].shape, step, rank, seed))

    def mean(self, name: str, step: int) -> torch.Tensor:
        """Return the gradient of all ranks."""
        ranks = range(hvd.size())
        return sum(self.given(name, step, rank) for rank in ranks) / hvd.size()


def make(compression, options=None, device="cpu", **hook_options):
    """Return a model in DDP with our hook, its optimizer, and the hook's state."""
    model = DistributedDataParallel(Given().to(device), bucket_cap_mb=0.1, **(options or {}))
    state, hook = hvd.comm_hook(compression, **hook_options)
    model.register_comm_hook(state, hook)
    return model, torch.optim.SGD(model.parameters(), lr=1.0), state


def take(model, optimizer, steps, without=()) -> None:
    for step in steps:
        optimizer.zero_grad()
        model(step, without).backward()
        optimizer.step()


def unsent(state, name: str, like: torch.Tensor, group=None) -> torch.Tensor:
    """Return the average of the ranks' residuals of a parameter."""
    size = dist.get_world_size(group)
    saved = state.rank_state().get(name, {})
    zeros = np.zeros(like.numel(), np.float32)
    residual = torch.from_numpy(saved.get("residual", zeros) + size * saved.get("server", zeros))
    residual = residual.to(like.device)
    dist.all_reduce(residual, group=group)
    return residual.view_as(like) / size


def assert_nothing_is_lost(model, state, steps, without=None) -> None:
    """What was applied, and what is kept for later, are together all gradients."""
    net = model.module
    for name, p in net.named_parameters():
        expected = sum(net.mean(name, s) for s in steps if name not in (without or {}).get(s, ()))
        found = (unsent(state, name, p) - p.detach()).cpu()
        torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4 * hvd.size())
    assert equal_on_all_ranks(net)


@pytest.mark.promise("With float32 error feedback, nothing is lost")
@pytest.mark.parametrize(
    ("mode", "compression"),
    [*zip(["usual"] * 5, ["none", *SPECS], strict=True), *zip([*MODES][1:], SPECS, strict=False)],
)
def test_nothing_is_lost_when_ddp_rebuilds_its_buckets(mode, compression, device):
    model, optimizer, state = make(compression, MODES[mode], device)
    take(model, optimizer, range(STEPS))
    assert_nothing_is_lost(model, state, range(STEPS))
    traffic = state.traffic()
    assert traffic.steps == STEPS
    assert (traffic.bytes_sent < traffic.bytes_dense) == (hvd.size() > 1 and compression != "none")


@pytest.mark.parametrize("compression", SPECS[::3])
def test_the_residual_of_an_unused_parameter_stays(compression, device):
    model, optimizer, state = make(compression, MODES["unused parameters"], device)
    take(model, optimizer, range(2))
    before = model.module.b.detach().clone()
    take(model, optimizer, [2], without=("b",))
    assert torch.equal(before, model.module.b)
    take(model, optimizer, [3])
    assert_nothing_is_lost(model, state, range(4), {2: ("b",)})


def test_several_passes_are_compressed_once():
    model, optimizer, state = make("onebit")
    take(model, optimizer, [0])
    optimizer.zero_grad()
    with model.no_sync():
        model(1).backward()
    model(2).backward()
    optimizer.step()
    assert_nothing_is_lost(model, state, range(3))
    assert state.traffic().steps == 2


@pytest.mark.ranks(2, device="sim", suite="system")
def test_a_step_with_an_infinite_gradient_leaves_no_trace(device):
    model, optimizer, state = make("topk:ratio=0.05", device=device)
    scaler = torch.amp.GradScaler(device.type, init_scale=1.0)
    for step in range(4):
        optimizer.zero_grad()
        loss = model(step)
        if step == 2 and hvd.rank() == 0:
            loss = loss * float("inf")
        scaler.scale(loss).backward()
        scaler.step(optimizer)  # It skips the step on all ranks.
        scaler.update(1.0)
    assert_nothing_is_lost(model, state, (0, 1, 3))


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("set_to_none", [True, False])
def test_quantizing_a_gradient_again_is_refused(mode, set_to_none):
    model, optimizer, _ = make("eden:warmup=0", MODES[mode])
    take(model, optimizer, [0])
    for step in range(3):
        loss = model(step)
        optimizer.zero_grad(set_to_none)
        loss.backward()  # It is discarded, as in a GAN or after an overflow.
        optimizer.zero_grad(set_to_none)
        with model.no_sync():
            model(step).backward()
        model(step).backward()
        optimizer.step()
    optimizer.zero_grad(set_to_none)
    model(0).backward()
    if hvd.size() > 1:
        with pytest.raises(UnsupportedError, match=r"no_sync\(\)"):
            model(0).backward()


@pytest.mark.parametrize(
    "clear",
    [
        "none",
        pytest.param("in place", marks=pytest.mark.slow),
        pytest.param("data", marks=pytest.mark.slow),
    ],
)
def test_discarded_gradients_leave_no_trace(clear):
    def zero_grad():
        if clear != "data":
            optimizer.zero_grad(clear == "none")
        for p in model.parameters():
            if p.grad is not None:
                p.grad.data.zero_()

    models = []
    for discards in (False, True):
        model, optimizer, _ = make("topk:ratio=0.05")
        take(model, optimizer, [0, 1])  # DDP rebuilds its buckets in the second pass.
        for step in range(2, 5):
            if discards:  # A generator's loss passes through its discriminator.
                model(9).backward()
            zero_grad()
            model(step).backward()
            optimizer.step()
        models.append(list(model.parameters()))
    torch.testing.assert_close(*models, rtol=0, atol=0)


def test_a_pass_after_the_update_is_no_repeat():
    model, optimizer, _ = make("eden:warmup=0")
    for step in range(3):
        for p in model.parameters():
            if p.grad is not None:
                p.grad.data.zero_()
        model(step).backward()
        optimizer.step()
        model(step).backward()  # A generator's loss passes through its discriminator.
    assert equal_on_all_ranks(model)


@pytest.mark.parametrize(
    "stored",
    [None, pytest.param(0, marks=pytest.mark.slow), pytest.param(3, marks=pytest.mark.slow)],
)
def test_eden_keeps_its_warmup_when_ddp_rebuilds_its_buckets(stored):
    if hvd.size() == 1:
        pytest.skip("one rank sends nothing")
    model, optimizer, state = make("eden")
    if stored is not None:
        *earlier, earlier_state = make(f"eden:warmup={stored}")
        take(*earlier, range(1))
        state.load_state_dict(earlier_state.state_dict())
    take(model, optimizer, range(3))
    for name in "abc":
        entry = state.rank_state()[name]
        assert entry["warmup"] == (100 if stored is None else stored)
        assert (entry["residual"] + entry["server"]).any() == (stored is not None)


@pytest.mark.parametrize("uses_ddp", [True, False])
@pytest.mark.parametrize(
    "compression",
    [
        "int4:error_feedback=int8",
        pytest.param("dgc:ratio=0.05", marks=pytest.mark.slow),
        pytest.param("eden:warmup=0", marks=pytest.mark.slow),
    ],
)
def test_residuals_follow_the_loss_scale(compression, uses_ddp, device):
    """Scales are powers of two, so a run ends as one with a constant scale does."""

    def run(constant):
        if uses_ddp:
            model, optimizer, _ = make(compression, device=device)
        else:
            model = Given().to(device)
            sgd = torch.optim.SGD(model.parameters(), lr=1.0)
            optimizer = hvd.DistributedOptimizer(sgd, compression=compression)
        scaler = torch.amp.GradScaler(device.type, init_scale=64.0, growth_interval=2)
        unrelated = torch.amp.GradScaler(device.type)
        for step in range(7):
            optimizer.zero_grad()
            scaler.scale(model(step) * (torch.inf if step in (3, 4) else 1)).backward()
            scaler.step(optimizer)
            scaler.update(constant)
            unrelated.scale(torch.ones((), device=device))
            unrelated.update(constant or 2.0**step)
        return list(model.parameters())

    torch.testing.assert_close(run(None), run(64.0), rtol=0, atol=0)


@pytest.mark.ranks(2, device="sim", suite="system")
@pytest.mark.parametrize(
    ("mode", "compression"),
    list(zip(MODES, ["int4", "onebit", "topk", [("b", "none"), ("*", "qsgd")]], strict=True)),
)
def test_a_resumed_run_compresses_the_same_buckets(mode, compression, device):
    """A new DDP model starts with one large bucket, in which blocks would fall differently."""
    whole, optimizer, _ = make(compression, MODES[mode], device)
    take(whole, optimizer, range(7))
    weights, saved = Given().state_dict(), {}
    for steps in (range(3), [3], range(4, 7)):
        model, optimizer, state = make(compression, MODES[mode], device)
        model.module.load_state_dict(weights)
        state.load_state_dict(saved)
        take(model, optimizer, steps)
        weights, saved = model.module.state_dict(), state.state_dict()
    torch.testing.assert_close(weights, whole.module.state_dict())


def test_a_checkpointer_keeps_the_state_of_each_rank(tmp_path):
    folder = hvd.broadcast_object(tmp_path)
    model, optimizer, state = make("onebit")
    take(model, optimizer, range(3))
    with Checkpointer(folder) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer, hook=state).save(3)
    model, optimizer, state = make("onebit")
    with Checkpointer(folder) as checkpoint:
        assert checkpoint.track(model=model, optimizer=optimizer, hook=state).restore() == 3
    take(model, optimizer, range(3, STEPS))
    assert_nothing_is_lost(model, state, range(STEPS))


def test_the_state_goes_through_torch_save_and_copies(device):
    model, optimizer, state = make("powersgd:rank=2", device=device)
    take(model, optimizer, range(3))
    file = io.BytesIO()
    torch.save({"model": model.module.state_dict(), "hook": state.state_dict()}, file)
    file.seek(0)
    saved = torch.load(file)
    copied = copy.deepcopy(state)
    model, optimizer, state = make("powersgd:rank=2", device=device)
    model.module.load_state_dict(saved["model"])
    state.load_state_dict(saved["hook"])
    assert copied.rank_state().keys() == state.rank_state().keys()
    take(model, optimizer, range(3, STEPS))
    assert_nothing_is_lost(model, state, range(STEPS))


def test_rules_match_the_names_in_the_model():
    rules = [("b", "none"), ("*", "onebit")]
    model, optimizer, state = make(rules)
    take(model, optimizer, range(3))
    assert_nothing_is_lost(model, state, range(3))
    assert set(state.rank_state()) == ({"a", "c"} if hvd.size() > 1 else set())


def test_a_model_may_have_a_process_group_of_some_ranks():
    group = dist.new_group([0])
    if hvd.rank() == 0:
        model, optimizer, _ = make("onebit", {"process_group": group})
        take(model, optimizer, range(2))
        assert torch.equal(
            -model.module.a, model.module.given("a", 0, 0) + model.module.given("a", 1, 0)
        )


@pytest.mark.parametrize(
    "compression",
    [
        pytest.param("none", marks=pytest.mark.slow),
        "powersgd:rank=2",
        pytest.param("topk:ratio=0.05", marks=pytest.mark.slow),
    ],
)
def test_the_copies_of_an_fsdp_model_average_their_shards(compression):
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import DTensor

    mesh = hvd.node_mesh(node_size=2 - hvd.size() % 2)  # four ranks are two nodes of two
    model = torch.nn.Sequential(Given(), torch.nn.Identity())
    fully_shard(model, mesh=mesh["shard"])
    state, _ = hvd.comm_hook(compression)
    copies = mesh["replicate"].get_group()
    state.register_fsdp(model, copies)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    for step in range(3):
        optimizer.zero_grad()
        model(step).backward()
        optimizer.step()
    net = Given()
    for name in net.state_dict():
        p = model[0].get_parameter(name)
        kept = unsent(state, f"0.{name}", p.to_local(), copies)
        found = DTensor.from_local(kept - p.to_local().detach(), p.device_mesh, p.placements)
        expected = sum(net.mean(name, step) for step in range(3))
        tolerance = {"rtol": 1e-4, "atol": 1e-4 * hvd.size()}
        torch.testing.assert_close(found.full_tensor(), expected, **tolerance)


def test_auto_changes_the_scheme_and_keeps_the_residuals(monkeypatch, device):
    let_auto_choose(monkeypatch, lambda: [policy_of("onebit"), policy_of("none")], every=2)
    model, optimizer, state = make("auto", device=device)
    take(model, optimizer, range(6))
    assert_nothing_is_lost(model, state, range(6))
    assert not unsent(state, "a", model.module.a).any()


def test_sparse_gradients_of_an_embedding():
    net = torch.nn.Embedding(10, 3, sparse=True)
    torch.nn.init.zeros_(net.weight)
    model = DistributedDataParallel(net)
    model.register_comm_hook(*hvd.comm_hook("onebit"))
    model(torch.tensor([hvd.rank(), 7])).sum().backward()
    expected = torch.zeros(10, 3)
    expected[: hvd.size()] = 1 / hvd.size()
    expected[7] += 1
    torch.testing.assert_close(net.weight.grad.to_dense(), expected)


def test_what_does_not_converge_is_refused_on_all_ranks():
    model = DistributedDataParallel(Given())
    model.register_comm_hook(*hvd.comm_hook("onebit"))
    optimizer = torch.optim.Adam(model.parameters())
    with pytest.raises(OptionError, match=r"onebit.*Adam"):
        take(model, optimizer, [0])


@pytest.mark.parametrize("is_wrapped", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_given_model_and_optimizer_are_not_searched_for(monkeypatch, is_wrapped):
    monkeypatch.setattr(sys.modules[hvd.comm_hook.__module__], "find_owners", None)
    model = DistributedDataParallel(Given())
    optimizer = torch.optim.Adam(model.parameters())
    if is_wrapped:  # as by Accelerate
        optimizer, inner = torch.optim.Optimizer(model.parameters(), {}), optimizer
        optimizer.optimizer = inner
    model.register_comm_hook(*hvd.comm_hook("onebit", model=model, optimizer=optimizer))
    with pytest.raises(OptionError, match=r"onebit.*Adam"):
        take(model, optimizer, [0])


@pytest.mark.parametrize("gives_model", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_given_optimizer_wins_over_one_that_the_search_would_find(gives_model):
    model = DistributedDataParallel(Given())
    optimizer, _unused = torch.optim.SGD(model.parameters()), torch.optim.Adam(model.parameters())
    given = model if gives_model else None
    state, hook = hvd.comm_hook("onebit", model=given, optimizer=[optimizer])
    model.register_comm_hook(state, hook)
    del given
    take(model, optimizer, range(2))
    assert equal_on_all_ranks(model)
    freed = weakref.ref(model)
    del model
    gc.collect()
    assert freed() is None


def test_a_wrong_model_or_optimizer_is_refused():
    model, other = DistributedDataParallel(Given()), DistributedDataParallel(Given())
    with pytest.raises(OptionError, match="got a Given; wrap the model"):
        hvd.comm_hook(model=model.module)
    with pytest.raises(OptionError, match="got a type; pass the model's"):
        hvd.comm_hook(optimizer=torch.optim.SGD)
    model.register_comm_hook(*hvd.comm_hook(model=other))
    with pytest.raises(OptionError, match="another model"):
        model(0).backward()


def test_the_optimizer_of_another_model_is_refused():
    model = DistributedDataParallel(Given())
    _own, other = torch.optim.Adam(model.parameters()), torch.optim.SGD(Given().parameters())
    model.register_comm_hook(*hvd.comm_hook("onebit", model=model, optimizer=other))
    with pytest.raises(OptionError, match="SGD that holds none of the model's parameters"):
        model(0).backward()


def test_an_optimizer_of_master_weights_is_accepted_with_a_warning(caplog):
    model = DistributedDataParallel(Given())
    masters = torch.optim.SGD([p.detach().clone() for p in model.parameters()])
    model.register_comm_hook(*hvd.comm_hook("onebit", model=model, optimizer=masters))
    model(0).backward()
    assert caplog.text.count("holds none of the model's parameters") == (dist.get_rank() == 0)


@pytest.mark.parametrize("kinds", [(), ("SGD", "Adam", "Muon")])
def test_auto_suits_the_strictest_optimizer_or_an_unknown_one(kinds):
    optimizers = [getattr(torch.optim, kind)([torch.zeros(2, 2)]) for kind in kinds]
    policy = sys.modules[hvd.comm_hook.__module__]._compatible(policy_of("auto"), optimizers, False)
    assert policy.auto.candidates == ("none", "bf16", "fp8")


def test_the_state_of_another_model_is_refused():
    model, optimizer, state = make("onebit")
    state.load_state_dict({"other": {"residual": torch.ones(3)}})
    if hvd.size() > 1:
        with pytest.raises(OptionError, match=r"'other'.*not among this model's 4"):
            take(model, optimizer, [0])


@pytest.mark.parametrize("compression", ["none", "onebit"])
def test_the_guard_finds_replicas_that_differ(compression):
    model, optimizer, _ = make(compression)
    take(model, optimizer, [0])
    with torch.no_grad():
        model.module.b += hvd.rank()
    if hvd.size() > 1:
        with pytest.raises(ReplicaDivergenceError, match="'b'"):
            take(model, optimizer, [1])
