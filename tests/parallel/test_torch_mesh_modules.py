"""``hvd.parallelize`` on modules that are no language models: blocks, inputs, forces and Muon."""

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.comm.base import warn_once
from hpc_dl.errors import MismatchError, OptionError, UnsupportedError
from hpc_dl.torch.parallel import blocks
from hpc_dl.torch.parallel.precision import DtypeFallback
from hpc_dl.torch.pipelining import microbatches

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
]

needs_unused_parameters = pytest.mark.skipif(torch.__version__ < "2.13", reason="needs torch 2.13")
needs_muon = pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs torch 2.9")


@pytest.fixture(autouse=True, scope="module")
def _world():
    hvd.init()
    yield
    if dist.is_initialized():  # Other tests make groups of their own.
        dist.destroy_process_group()


@pytest.fixture
def _several_ranks():
    if hvd.size() == 1:
        pytest.skip("needs several ranks")


class Routed(nn.Module):
    """Runs the layers that the batch names, and leaves those in ``ignored`` out of the loss."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.trunk = nn.ModuleList(nn.Sequential(nn.Linear(4, 4), nn.Tanh()) for _ in range(2))
        self.heads = nn.ModuleDict({task: nn.Linear(4, 4) for task in "ab"})

    def forward(self, x, route="trunk.0 trunk.1 heads.a", ignored=""):
        for name in route.split():
            y = self.get_submodule(name)(x)
            x = x if name == ignored else y
        return {"loss": x.square().mean()}


def inputs(rank=None):
    seed = hvd.rank() if rank is None else rank
    return torch.randn(6, 4, generator=torch.Generator().manual_seed(seed))


def whole(x):
    return (x.full_tensor() if hasattr(x, "full_tensor") else x).cpu()


def assert_step_equals_one_process(model, alone, options_of):
    ranks = range(hvd.size())
    expected = sum(alone(inputs(r), **options_of(r))["loss"] for r in ranks) / hvd.size()
    expected.backward()
    loss = model.step({"x": inputs(), **options_of(hvd.rank())})
    torch.testing.assert_close(loss.cpu(), expected.detach())
    for name, p in model.named_parameters():
        if (grad := alone.get_parameter(name).grad) is not None:
            torch.testing.assert_close(whole(p.grad), grad)


@pytest.mark.usefixtures("_several_ranks")
@pytest.mark.parametrize("predicts", [False, True])
@pytest.mark.parametrize(
    ("shard", "usual", "other"),
    [
        (-1, {}, {"route": "trunk.0 trunk.1 heads.b"}),
        (1, {}, {"route": "trunk.0 trunk.1 heads.b"}),
        (-1, {}, {"route": "trunk.1 trunk.0 heads.a"}),
        (-1, {}, {"route": "trunk.0 trunk.1"}),
        (-1, {}, {"route": "trunk.0 trunk.1 heads.a heads.a"}),
        (-1, {"ignored": "trunk.0"}, {"ignored": "trunk.1"}),
    ],
)
def test_ranks_that_run_different_blocks_all_raise(shard, usual, other, predicts, device):
    model = hvd.parallelize(Routed(), hvd.mesh(shard=shard), device=device)
    model._order.predicts = predicts
    model.step({"x": inputs(), **usual})
    with pytest.raises(MismatchError, match=r"run different blocks.*blocks=\["):
        model.step({"x": inputs(), **(other if hvd.rank() == 1 else usual)})


@pytest.mark.usefixtures("_several_ranks")
@pytest.mark.parametrize("route", ["trunk.0 trunk.1 heads.b", "trunk.0 trunk.1"])
@pytest.mark.parametrize("is_direct", [False, True])
def test_different_blocks_also_raise_without_gradients(route, is_direct, device):
    model = hvd.parallelize(Routed(), device=device)
    model._order.predicts = True
    run = torch.no_grad()(lambda batch: model(**batch)) if is_direct else model.evaluate
    batch = {"x": inputs().to(device)}
    run(batch)
    with pytest.raises(MismatchError, match="run different blocks"):
        run({**batch, "route": route} if hvd.rank() == 1 else batch)


@needs_unused_parameters
def test_ranks_may_differ_in_the_modules_that_are_no_blocks(device):
    model = hvd.parallelize(Routed(), blocks=["trunk.*"], device=device)
    route = "trunk.0 trunk.1 heads.{}".format
    assert_step_equals_one_process(model, Routed(), lambda r: {"route": route("ab"[r % 2])})


@pytest.mark.usefixtures("_several_ranks")
def test_a_repeated_order_needs_one_agreement_and_all_ranks_may_change_it(
    device, counted, monkeypatch
):
    model, agree, agreed = hvd.parallelize(Routed(), device=device), blocks._agree, []
    model._order.predicts = True
    monkeypatch.setattr(blocks, "_agree", lambda *call: agreed.append(agree(*call)))
    batch = {"x": inputs().to(device)}
    model.step(batch)
    agreed.clear()
    with counted() as c:
        model.step(batch)
    assert (len(agreed), c.syncs) == (1, 0)
    for route in ("trunk.1 heads.a", "trunk.0 trunk.0 trunk.1 heads.a"):
        model.zero_grad()
        assert_step_equals_one_process(model, Routed(), lambda _, route=route: {"route": route})


@pytest.mark.usefixtures("_several_ranks")
def test_one_replica_may_call_the_model_but_all_run_the_same_backward_pass(device):
    model, x = hvd.parallelize(Routed(), hvd.mesh(), device=device), inputs().to(device)
    for has_gradients in (False, True) if hvd.rank() == 0 else ():
        with torch.set_grad_enabled(has_gradients):
            torch.testing.assert_close(model(x)["loss"].cpu(), Routed()(inputs())["loss"])
    model(x)["loss"].backward()
    with pytest.raises(MismatchError, match="run different blocks"):
        model(x, f"trunk.0 heads.{'ab'[hvd.rank() == 1]}")["loss"].backward()


@pytest.mark.usefixtures("_several_ranks")
def test_a_layer_that_is_called_outside_its_block_is_named(device):
    options = {"route": "trunk.0 trunk.1 trunk.0.0"}
    with pytest.raises(UnsupportedError, match=r"'trunk.0.0' from outside the block 'trunk.0'"):
        hvd.parallelize(Routed(), device=device).step({"x": inputs(), **options})
    model = hvd.parallelize(Routed(), blocks=["trunk.[!0]*"], device=device)
    assert_step_equals_one_process(model, Routed(), lambda _: options)


def test_bad_blocks_are_explained():
    tied = Routed()
    tied.heads.a.weight = tied.heads.b.weight
    for net, names, message in [
        (Routed(), "trunk.*", "takes a list"),
        (Routed(), ["layers.*"], "matches no module.*'trunk.0'"),
        (Routed(), ["trunk"], r"name its members with 'trunk.\*'"),
        (Routed(), ["trunk.0", "trunk.*.0"], "'trunk.0.0' is inside the block 'trunk.0'"),
        (tied, ["heads.a"], "shares its 'weight'"),
    ]:
        with pytest.raises(OptionError, match=message):
            hvd.parallelize(net, blocks=names)


@pytest.mark.usefixtures("_several_ranks")
def test_a_batch_of_graphs_is_told_which_entry_weights_the_ranks(device, caplog):
    class Pooled(Routed):
        def forward(self, energies, nodes):
            return {"loss": super().forward(nodes)["loss"] + energies.mean()}

    microbatches._warn_of_counted_entry.cache_clear()
    model = hvd.parallelize(Pooled(), device=device)
    for _ in range(2):
        model.step({"nodes": inputs(), "energies": torch.ones(2)})
    assert caplog.text.count("weighted by that of 'nodes'") == 1


class Forces(Routed):
    def forward(self, x):
        x = x.clone().requires_grad_()
        (forces,) = torch.autograd.grad(super().forward(x)["loss"], x, create_graph=True)
        return {"loss": (forces - 1).square().mean()}


@pytest.mark.system
@needs_unused_parameters
@pytest.mark.usefixtures("_several_ranks")
def test_forces_are_those_of_one_process_or_refused(device):
    with pytest.raises(UnsupportedError, match=r"blocks=\[\]"):
        hvd.parallelize(Forces(), device=device).step({"x": inputs()})
    model = hvd.parallelize(Forces(), blocks=[], microbatches=1, device=device)
    assert_step_equals_one_process(model, Forces(), lambda _: {})


class Timed(nn.Linear):
    def forward(self, x, time):
        self.seen = time
        return super().forward(x)


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.norm, self.mix = nn.LayerNorm(4), nn.Parameter(torch.eye(4))
        self.layers = nn.ModuleList([Timed(4, 1)])

    def forward(self, x, target):
        self.seen = target
        predicted = self.layers[0](self.norm(x) + x @ self.mix, target)
        return {"loss": (predicted.squeeze(1) - (target - 1013)).square().mean()}


def test_a_module_that_needs_rounded_inputs_can_ask_for_them(device):
    class Aggregation(Routed):
        def forward(self, x):
            nodes = torch.arange(len(x), device=x.device)
            return {"loss": torch.zeros_like(x).index_add_(0, nodes, self.trunk[0](x)).mean()}

    options = {"dtype": torch.bfloat16, "device": device}
    model = hvd.parallelize(Aggregation(), cast_inputs=True, **options)
    expected = Aggregation()(inputs(0))["loss"].item()
    assert model.step({"x": inputs(0)}).item() == pytest.approx(expected, abs=0.01)


@pytest.mark.parametrize("cast_inputs", [False, True])
def test_cast_inputs_is_recommended_only_if_it_is_not_set(cast_inputs):
    class Unsupported(Routed):
        def forward(self, x):
            return {"loss": self.trunk[0](x).histogram().hist.sum()}

    options = {"dtype": torch.bfloat16, "device": "cpu", "cast_inputs": cast_inputs}
    model = hvd.parallelize(Unsupported(), **options)
    with pytest.raises(RuntimeError, match="Cast the operands") as raised:
        model.step({"x": inputs(0)})
    assert ("cast_inputs=True" in str(raised.value.__notes__)) != cast_inputs


class Mixing(nn.Linear):
    """Combines its input with its result in operators that need equal dtypes."""

    def forward(self, x):
        nodes, y = torch.arange(len(x), device=x.device), super().forward(x)
        total = torch.zeros_like(x)
        total[nodes] = y
        total.index_add_(0, nodes, y)
        return torch.lerp(total, y, 0.5).tanh()


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(Mixing(4, 4), Mixing(4, 4))

    def forward(self, x, target):
        return {"loss": nn.functional.binary_cross_entropy(self.layers(x).sigmoid(), target - 1013)}


@pytest.mark.parametrize(("recomputes", "dtype"), [(False, torch.float64), (True, torch.float32)])
def test_a_module_that_mixes_dtypes_trains_with_a_warning(recomputes, dtype, device, caplog):
    warn_once.cache_clear()
    x, target, plain = inputs(0), 1013 + inputs(1).sigmoid(), Mixed()
    options = {"activation_checkpointing": recomputes, "device": device}
    model = hvd.parallelize(Mixed(), dtype=torch.bfloat16, **options)
    for _ in range(2):
        plain(x, target)["loss"].backward()
        model.step({"x": x.to(dtype), "target": target})
    for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(whole(ours.grad), theirs.grad, atol=3e-3, rtol=0.03)
    assert ("cast_inputs=True" in caplog.text) == (hvd.rank() == 0)


def test_a_recomputed_backbone_runs_without_its_cache():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 4, "intermediate_size": 4, "num_attention_heads": 1}
    config = transformers.LlamaConfig(vocab_size=8, num_hidden_layers=1, **sizes)

    class Reward(nn.Module):
        def __init__(self):
            super().__init__()
            self.backbone = transformers.LlamaModel(config)

        def forward(self, **batch):
            return {"loss": self.backbone(**batch).last_hidden_state.sin().mean()}

    torch.manual_seed(0)
    plain = Reward()
    torch.manual_seed(0)
    model = hvd.parallelize(Reward(), activation_checkpointing=True, device="cpu")
    tokens = torch.arange(6).view(2, 3)
    batch = {"input_ids": tokens, "attention_mask": tokens != 5}
    for each in (plain, model):
        each(**batch)["loss"].backward()
    for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(whole(ours.grad), theirs.grad)
    loss = model(**batch, use_cache=True)["loss"]  # A forward pass alone is correct.
    with pytest.raises(UnsupportedError, match="use_cache=False"):
        loss.backward()


def test_a_block_that_only_returns_its_keys_may_be_recomputed():
    class Block(nn.Linear):
        def forward(self, x, use_cache):
            keys = super().forward(x)
            return keys.tanh(), keys if use_cache else None

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.blocks = nn.ModuleList([Block(4, 4)])

        def forward(self, x):
            return {"loss": self.blocks[0](x, use_cache=True)[0].mean()}

    plain = Model()
    model = hvd.parallelize(Model(), activation_checkpointing=True, device="cpu")
    for each in (plain, model):
        each(x=torch.ones(2, 4))["loss"].backward()
    for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(whole(ours.grad), theirs.grad)


class Normalized(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 4, bias=False), nn.BatchNorm1d(4))
        self.norm = nn.BatchNorm1d(4)  # outside the blocks

    def forward(self, x):
        return {"loss": (self.layers(self.norm(x)) - x - 1).square().mean()}


@pytest.mark.parametrize("options", [{}, {"cast_inputs": True}, {"activation_checkpointing": True}])
def test_batch_norm_keeps_float32_statistics_under_mixed_precision(options, device):
    plain, x = Normalized(), torch.randn(32, 4)
    model = hvd.parallelize(Normalized(), dtype=torch.bfloat16, device=device, **options)
    for _ in range(2):
        plain(x)["loss"].backward()
        model.step({"x": x})
    for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(whole(ours.grad), theirs.grad, atol=0.03, rtol=0.03)
    statistics = model.module.norm.running_var.cpu()
    torch.testing.assert_close(statistics, plain.norm.running_var, atol=2e-3, rtol=0)


def test_other_modules_keep_their_speed_and_their_compiled_functions():
    double, intercepted = torch.compile(lambda x: 2 * x, backend="eager", fullgraph=True), []

    class Watched(Regression):
        def forward(self, x, target):
            modes = torch.overrides._get_current_function_mode_stack()
            intercepted.append(DtypeFallback in map(type, modes))
            return super().forward(double(x), target)

    model = hvd.parallelize(Watched(), dtype=torch.bfloat16, device="cpu")
    for _ in range(2):
        model.step({"x": inputs(0), "target": inputs(0)[:, 0]})
    assert intercepted == [True, False]


def test_a_model_of_transformers_takes_float32_images_and_keeps_its_targets():
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    sizes = {"hidden_sizes": [8, 16], "depths": [1, 1], "num_stages": 2, "num_labels": 1}
    plain = transformers.ConvNextForImageClassification(transformers.ConvNextConfig(**sizes))
    batch = {"pixel_values": torch.randn(4, 3, 16, 16), "labels": torch.full((4,), 1014.0)}
    model = hvd.parallelize(copy.deepcopy(plain), dtype=torch.bfloat16, device="cpu")
    assert model.step(batch).item() == pytest.approx(plain(**batch).loss.item(), rel=1e-4)


def test_bfloat16_does_not_round_the_inputs_of_the_model_or_its_blocks(device):
    batch = {"x": inputs(0), "target": 1013 + inputs(0)[:, 0]}
    model = hvd.parallelize(Regression(), dtype=torch.bfloat16, device=device)
    assert model.step(batch).item() == pytest.approx(Regression()(**batch)["loss"].item(), rel=0.03)
    for module in (model.module, model.module.layers[0]):
        assert torch.equal(module.seen.cpu(), batch["target"])


class Matrices(nn.Module):
    """Has matrices that are tall, wide, unevenly sharded, and with fewer rows than ranks."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        shapes = [(5, 12), (12, 7), (7, 7), (7, 3), (3, 1)]
        self.layers = nn.Sequential(*(nn.Linear(*shape, bias=False) for shape in shapes))


def muon_layouts():
    size = hvd.size()
    layouts = [{"shard": size}, {"tensor": size}, {}]
    return layouts + ([{"shard": 2}, {"tensor": 2}, {"tensor": 2, "shard": 2}] if size == 4 else [])


@needs_muon
@pytest.mark.parametrize("nesterov", [True, False])
def test_muon_equals_one_process_and_orthogonalizes_each_matrix_once(
    nesterov, tmp_path, device, counted, monkeypatch
):
    from torch.distributed.tensor import distribute_tensor
    from torch.optim import _muon

    iterate, calls = _muon._zeropower_via_newtonschulz, []
    monkeypatch.setattr(
        _muon, "_zeropower_via_newtonschulz", lambda x, *rest: calls.append(x) or iterate(x, *rest)
    )
    folder, alone = hvd.broadcast_object(tmp_path), Matrices().to(device)
    plain = torch.optim.Muon(alone.parameters(), 0.1, nesterov=nesterov)
    plan = {"layers.0": "colwise", "layers.1": "rowwise"}
    for step, layout in enumerate(muon_layouts()):  # Each resumes the run of the one before it.
        model = hvd.parallelize(Matrices(), hvd.mesh(**layout), tp_plan=plan, device=device)
        optimizer = torch.optim.Muon(model.parameters(), 0.1, nesterov=nesterov)
        with Checkpointer(folder).track(model=model, optimizer=optimizer) as checkpoint:
            assert (checkpoint.restore() or 0) == step
            torch.manual_seed(step)
            for p, q in zip(model.parameters(), alone.parameters(), strict=True):
                q.grad = torch.randn(q.shape).to(device)
                p.grad = copy.deepcopy(q.grad)
                if hvd.size() > 1:
                    p.grad = distribute_tensor(
                        p.grad, p.device_mesh, p.placements, src_data_rank=None
                    )
            calls.clear()
            with counted() as c:
                optimizer.step()
            counts = hvd.allgather_object(len(calls))
            assert (sum(counts), max(counts), c.syncs) == (5, -(-5 // hvd.size()), 0)
            checkpoint.save(step + 1)
        plain.step()
        for p, q in zip(model.parameters(), alone.parameters(), strict=True):
            torch.testing.assert_close(whole(p.detach()), q.detach().cpu())
