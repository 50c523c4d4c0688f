"""``hvd.parallelize`` on plain modules; test_torch_mesh_models.py has Transformers' models."""

import pytest
import torch
import torch.distributed as dist
from torch import nn

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.compress import only
from hpc_dl.errors import HpcDlError, MismatchError, OptionError

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
]

PLAN = {"blocks.*.0": "colwise", "blocks.*.2": "rowwise"}


@pytest.fixture(autouse=True, scope="module")
def _world():
    hvd.init()
    yield
    if dist.is_initialized():  # Other tests make groups of their own.
        dist.destroy_process_group()


class Block(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)


class Net(nn.Module):
    def __init__(self, seed=0, dropout=0.0, width=12):
        super().__init__()
        torch.manual_seed(seed)
        self.embed, self.drop = nn.Embedding(7, 5), nn.Dropout(dropout)
        self.blocks = nn.ModuleList(
            Block(nn.Linear(5, width), nn.Tanh(), nn.Linear(width, 5)) for _ in range(2)
        )
        self.head = nn.Linear(5, 7, bias=False)
        self.head.weight = self.embed.weight
        self.register_buffer("shift", torch.randn(5))

    def forward(self, tokens, labels):
        x = self.embed(tokens)
        x = x + self.shift.to(x.dtype)
        for block in self.blocks:
            x = block(self.drop(x))
        logits = self.head(x).flatten(0, 1).float()
        return {"loss": nn.functional.cross_entropy(logits, labels.flatten())}


def batch(step, mesh=None):
    generator = torch.Generator().manual_seed(step)
    tokens, labels = torch.randint(7, (2, 12, 4), generator=generator)
    labels[:3] = labels[5, 1:] = -100  # The first micro-batch may have no labels at all.
    whole = {"tokens": tokens, "labels": labels}
    if mesh is None:
        return whole
    return {key: x.chunk(mesh.data_size)[mesh.data_rank] for key, x in whole.items()}


def mesh_of(kind):
    return hvd.mesh(**({} if kind == "replicas" else {kind: hvd.size()}))


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, foreach=True)


def train(model, optimizer, steps):
    for step in steps:
        if isinstance(model, Net):
            loss = model(**batch(step))["loss"]
            loss.backward()
            norm = nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        else:
            loss, norm = model.step(batch(step, model.mesh)), model.clip_grad_norm_(0.5)
        optimizer.step()
        optimizer.zero_grad()
    return loss.item(), norm.item()


def weights(model):
    return {
        n: getattr(x, "full_tensor", x.clone)().cpu() for n, x in model.module.state_dict().items()
    }


def test_the_mesh_keeps_its_six_fields():
    mesh = hvd.mesh(tensor=hvd.size())
    data, pipeline, *numbers = mesh
    assert (data.ranks, pipeline.ranks, numbers) == ([hvd.rank()], [hvd.rank()], [0, 1, 0, 1])
    assert (mesh.tensor_rank, mesh.layout) == (hvd.rank(), (1, hvd.size(), 1, 1))
    mesh = hvd.mesh(shard=-1)
    assert (mesh.data_rank, mesh.shard_rank, mesh.replica_size) == (hvd.rank(), hvd.rank(), 1)


@pytest.mark.promise("FSDP, and tensor")
def test_each_layout_continues_the_training_of_another(tmp_path, device):
    folder, alone = hvd.broadcast_object(tmp_path), Net()
    plain = sgd(alone)
    for step, kind in enumerate(["tensor", "shard", "replicas", "tensor"]):
        model = hvd.parallelize(
            Net(seed=hvd.rank() + step),  # Rank 0's weights count.
            mesh_of(kind),
            microbatches=2,
            activation_checkpointing=step < 2,
            tp_plan=PLAN,
            device=device,
        )
        optimizer = sgd(model)
        with Checkpointer(folder).track(model=model, optimizer=optimizer) as checkpoint:
            assert (checkpoint.restore() or 0) == step
            found = train(model, optimizer, [step])
            checkpoint.save(step + 1)
        assert found == pytest.approx(train(alone, plain, [step]), rel=1e-4)
        torch.testing.assert_close(weights(model), alone.state_dict())
    loss = model.evaluate(batch(9, model.mesh))
    assert loss.item() == pytest.approx(alone(**batch(9))["loss"].item(), rel=1e-4)
    assert model.module.training


@pytest.mark.parametrize("kind", ["tensor", "shard"])
def test_bfloat16_has_float32_masters_and_a_step_does_not_wait_for_the_device(
    kind, device, counted
):
    options = {"dtype": torch.bfloat16, "tp_plan": PLAN, "device": device}
    model, alone, seen = hvd.parallelize(Net(), mesh_of(kind), **options), Net(), []
    model.module.blocks[0].register_forward_hook(lambda _, x, y: seen.append(y.dtype))
    optimizer = sgd(model)
    assert train(model, optimizer, [0]) == pytest.approx(train(alone, sgd(alone), [0]), rel=0.03)
    own = {key: x.to(device) for key, x in batch(1, model.mesh).items()}
    with counted() as c:
        model.step(own)
        model.clip_grad_norm_(1.0)
        optimizer.step()
    assert c.syncs == 0, c
    assert set(seen) == {torch.bfloat16}
    assert {x.dtype for p in model.parameters() for x in (p, p.grad)} == {torch.float32}


@pytest.mark.slow
def test_a_plain_forward_and_backward_averages_over_the_ranks(device):
    model, alone = hvd.parallelize(Net(), device=device), Net()
    tokens = batch(0)["tokens"]
    own = tokens.chunk(hvd.size())[hvd.rank()].to(device)
    for net, x in ((model, own), (alone, tokens)):
        net(x, x)["loss"].backward()
        sgd(net).step()
    torch.testing.assert_close(weights(model), alone.state_dict())


@pytest.mark.slow
def test_compression_between_replicas_resumes_with_its_residuals(tmp_path, device):
    if hvd.size() == 1:
        pytest.skip("needs replicas")
    folder = hvd.broadcast_object(tmp_path)

    def run(steps, tracks):
        compression = only("*", "topk:ratio=0.25", min_bytes=0)
        options = {"compression": compression, "microbatches": 2, "device": device}
        model = hvd.parallelize(Net(), hvd.mesh(), **options)
        optimizer = sgd(model)
        with Checkpointer(folder).track(model=model, optimizer=optimizer) as checkpoint:
            start = (checkpoint.restore() or 0) if tracks else 0
            train(model, optimizer, range(start, steps))
            if tracks:
                checkpoint.save(steps)
        assert model.compression.traffic().steps == steps - start  # not one per micro-batch
        return weights(model)

    straight, alone = run(3, False), Net()
    run(2, True)
    torch.testing.assert_close(run(3, True), straight)
    train(alone, sgd(alone), range(3))
    assert not torch.allclose(straight["embed.weight"], alone.embed.weight, atol=1e-4)


def test_ranks_may_evaluate_batches_of_different_sizes(device):
    model, whole = hvd.parallelize(Net(), microbatches=2, device=device), batch(0)
    ends = [0, *range(6, 6 + hvd.size())]  # Only rank 0's batch has two micro-batches.
    own = {key: x[ends[hvd.rank()] : ends[hvd.rank() + 1]] for key, x in whole.items()}
    expected = Net()(**{key: x[: ends[-1]] for key, x in whole.items()})["loss"]
    assert model.evaluate(own).item() == pytest.approx(expected.item(), rel=1e-4)


def test_a_block_that_is_called_with_keywords_recomputes_its_dropout_masks(device):
    class Dropping(Block):
        def forward(self, x):
            return super().forward(nn.functional.dropout(x))

    class Keywords(Net):
        def forward(self, tokens, labels):
            return {"loss": self.blocks[0](x=self.embed(tokens)).square().mean()}

    def gradient(recomputes):
        net = Keywords()
        net.blocks = nn.ModuleList([Dropping(*net.blocks[0])])
        model = hvd.parallelize(net, activation_checkpointing=recomputes, device=device)
        model.step(batch(0))
        found = model.module.embed.weight.grad
        return getattr(found, "full_tensor", found.clone)().cpu()

    torch.testing.assert_close(gradient(True), gradient(False))


def test_a_tensor_group_drops_the_same_values_whatever_its_seeds(device):
    model = hvd.parallelize(Net(dropout=0.5), mesh_of("tensor"), tp_plan=PLAN, device=device)
    torch.manual_seed(hvd.rank())
    losses = [model.step(batch(0)).item() for _ in range(2)]
    assert losses[0] != losses[1]
    assert hvd.allgather_object(losses) == [losses] * hvd.size()


@pytest.mark.slow
def test_a_model_on_meta_gets_the_same_weights_under_every_layout(device):
    def initialized(kind):
        with torch.device("meta"):
            net = Net(seed=hvd.rank())
        net.shift = torch.zeros(5)
        return weights(hvd.parallelize(net, mesh_of(kind), tp_plan=PLAN, device=device))

    found = initialized("shard")
    torch.testing.assert_close(initialized("tensor"), found, rtol=0, atol=0)
    torch.testing.assert_close(initialized("replicas"), found, rtol=0, atol=0)
    drawn = torch.cat([found[f"blocks.{n}.0.weight"].flatten() for n in range(2)])
    assert len(drawn.unique()) == len(drawn)
    assert drawn.abs().max() <= 5**-0.5  # nn.Linear's bound


@pytest.mark.parametrize("dtype", [torch.bool, torch.int64, torch.float32])
def test_a_buffer_on_meta_is_initialized_or_refused(dtype):
    class Masked(Net):
        sets_mask = False

        def _init_weights(self, module):
            if module is self and self.sets_mask:
                self.mask.copy_(torch.eye(3))

    with torch.device("meta"):
        nets = Masked(), Masked()
        for net in nets:
            net.register_buffer("mask", torch.eye(3, dtype=dtype), persistent=False)
            net.norm = nn.BatchNorm1d(5)  # Only reset_parameters() sets its count.
    for net in nets:
        net.shift = torch.zeros(5)
    with pytest.raises(OptionError, match="'mask' is on the device 'meta'"):
        hvd.parallelize(nets[0], device="cpu")
    nets[1].sets_mask = True
    module = hvd.parallelize(nets[1], device="cpu").module
    assert torch.equal(module.mask, torch.eye(3, dtype=dtype))
    assert module.norm.num_batches_tracked == 0


def test_parameters_that_share_memory_are_refused():
    net = Net()
    net.blocks[1][2].weight = nn.Parameter(net.blocks[1][0].weight.detach().T)
    with pytest.raises(OptionError, match=r"'blocks.1.2.weight' and 'blocks.1.0.weight' .* share"):
        hvd.parallelize(net)


def test_bad_input_is_explained():
    size = hvd.size()
    with torch.device("meta"):
        empty = Net()
    for arguments, options, message in [
        ((Net,), {}, "got a type; pass the name, folder or config"),
        ((Net(),), {"microbatch": 2}, "unknown option 'microbatch'"),
        ((Net(),), {"dtype": "bf16"}, "give torch.bfloat16"),
        ((Net(),), {"compression": "zip"}, "zip"),
        ((Net(), "mesh"), {}, r"pass hvd.mesh\(...\)"),
        ((empty,), {}, "'shift' is on the device 'meta'"),
    ]:
        with pytest.raises(OptionError, match=message):
            hvd.parallelize(*arguments, **options)
    net = Net()
    early = sgd(net)
    hvd.parallelize(net)
    with pytest.raises(HpcDlError, match=r"created before parallelize\(\)"):
        early.step()
    if size == 1:
        return
    nearest = f".* nearest layout that works is pipeline=1, tensor=1, shard={size}"
    for net, plan, message in [
        (Net(), None, "Net has no tp_plan"),
        (Net(width=13), PLAN, f"tensor={size} does not divide the model's 13 features"),
        (Net(), {"layers.*.0": "colwise"}, "matches no module"),
        (Net(), {"embed": "colwise"}, "'embed' is not a linear layer"),
    ]:
        with pytest.raises(OptionError, match=message + nearest):
            hvd.parallelize(net, mesh_of("tensor"), tp_plan=plan)
    with pytest.raises(MismatchError):
        hvd.parallelize(Net(width=12 + hvd.rank()))
    with pytest.raises(OptionError, match="neither tensor parallelism nor FSDP"):
        hvd.pipeline(Net(), example_inputs=batch(0), mesh=mesh_of("shard"))


def test_ranks_that_ask_for_different_layouts_all_raise():
    if hvd.size() == 1:
        pytest.skip("one rank agrees with itself")
    with pytest.raises(MismatchError, match="microbatches"):
        hvd.parallelize(Net(), microbatches=1 + hvd.rank())
    with pytest.raises(MismatchError, match="mesh"):
        hvd.mesh(shard=hvd.size() if hvd.rank() else 1)
