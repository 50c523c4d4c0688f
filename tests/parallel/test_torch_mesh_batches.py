"""On a mesh, a batch of any size or form gives the loss and the gradients of one process."""

import copy
import itertools

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy

import hpc_dl.torch as hvd
from hpc_dl.errors import MismatchError, OptionError
from hpc_dl.torch.parallel import chunked_loss

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
    pytest.mark.filterwarnings("ignore:FSDP2-wrapped module"),
]

PLAN = {"blocks.*.0": "colwise", "blocks.*.2": "rowwise"}
#: The samples of each data-parallel rank, for three micro-batches.
SIZES = [(6, 6, 3, 3), (4, 5, 7, 1), (2, 1, 2, 1), (0, 4, 0, 1)]


@pytest.fixture(autouse=True, scope="module")
def _world():
    hvd.init()
    yield
    if dist.is_initialized():  # Other tests make groups of their own.
        dist.destroy_process_group()


@pytest.fixture
def tiny():
    pytest.importorskip("transformers")
    import language_models

    return language_models


@pytest.fixture
def warned(caplog):
    """Return a function that collects all ranks' warnings about batches and losses."""

    def warned():
        sources = ("batch_means", "loss_check", "microbatches")
        own = [record.getMessage() for record in caplog.records if record.module in sources]
        return " ".join(itertools.chain(*hvd.allgather_object(own)))

    return warned


def token_losses(logits, labels):
    return cross_entropy(logits.transpose(1, 2), labels, reduction="none")


def mean(logits, labels):
    rows, length = labels.shape
    return cross_entropy(logits.flatten(0, 1), labels.view(rows * length))


def quotient(logits, labels):
    return token_losses(logits, labels).sum() / (labels != -100).sum().clamp(min=1)


def several(logits, labels):
    selected = logits[labels > 3].square().mean()
    return selected + mean(logits, labels) + quotient(logits[:, 1:], labels[:, 1:]) + logits.mean()


def over_samples(logits, labels):
    return logits.square().mean()


class Net(nn.Module):
    def __init__(self, loss):
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.head, self.loss = nn.Embedding(7, 5), nn.Linear(5, 7), loss
        self.blocks = nn.ModuleList([nn.Sequential(nn.Linear(5, 12), nn.Tanh(), nn.Linear(12, 5))])

    def forward(self, tokens, labels, shifts=None):
        x = self.embed(tokens) + (0 if shifts is None else shifts.sum())
        return {"loss": self.loss(self.head(self.blocks[0](x)), labels)}


def batch_of(rows, seed=0, key="tokens", vocabulary=7):
    """Return samples with different numbers of labels; if there are several, two have none."""
    generator = torch.Generator().manual_seed(seed)
    tokens, labels = torch.randint(vocabulary, (2, rows, 6), generator=generator)
    labels[torch.rand(rows, 6, generator=generator) < 0.4] = -100
    labels[:2] = -100
    labels[-1, -2:] = 5
    return {key: tokens, "labels": labels}


def shares(mesh, **options):
    """Yield global batches, each with this rank's part."""
    for seed, sizes in enumerate(SIZES):
        sizes = sizes[: mesh.data_size]
        if sum(sizes):
            whole = batch_of(sum(sizes), seed, **options)
            yield whole, {key: x.split(sizes)[mesh.data_rank] for key, x in whole.items()}


def assert_like_one_process(model, alone, own, loss):
    """Compare a step and an evaluation with a loss that `alone` has computed."""
    alone.zero_grad()
    model.zero_grad()
    loss.backward()
    found = [model.step(own).item(), model.evaluate(own).item()]
    gradients = {
        name: getattr(p.grad, "full_tensor", p.grad.clone)().cpu()
        for name, p in model.named_parameters()
        if p.requires_grad
    }
    expected = {name: alone.get_parameter(name).grad for name in gradients}
    hvd.barrier()
    assert found == pytest.approx([loss.item()] * 2, rel=1e-4, nan_ok=True)
    torch.testing.assert_close(gradients, expected, rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize("loss", [mean, quotient, several, over_samples])
@pytest.mark.parametrize("microbatches", [1, 3])
def test_short_uneven_and_empty_batches(loss, microbatches, device, warned):
    model = hvd.parallelize(Net(loss), microbatches=microbatches, device=device)
    for whole, own in shares(model.mesh):
        alone = Net(loss)
        assert_like_one_process(model, alone, own, alone(**whole)["loss"])
    is_unknown = loss is over_samples and microbatches * hvd.size() > 1
    assert "numbers of samples" in warned() if is_unknown else not warned()


@pytest.mark.system
def test_uneven_steps_do_not_wait_for_the_device(device, counted):
    model = hvd.parallelize(Net(quotient), microbatches=3, device=device)
    first, *others = ({k: x.to(device) for k, x in own.items()} for _, own in shares(model.mesh))
    model.step(first)  # creates the communicators
    with counted() as c:
        for own in others:
            model.step(own)
    assert c.syncs == 0, c


def test_a_batch_that_cannot_be_split_runs_as_a_whole(device):
    options = {"microbatches": 2, "tp_plan": PLAN, "device": device}
    model, alone = hvd.parallelize(Net(mean), hvd.mesh(tensor=hvd.size()), **options), Net(mean)
    whole = {**batch_of(4), "shifts": torch.arange(6.0) / 9}
    assert_like_one_process(model, alone, whole, alone(**whole)["loss"])


def test_without_any_label_the_gradients_are_zero_as_in_one_process():
    model, alone = hvd.parallelize(Net(mean), microbatches=3), Net(mean)
    whole = {**batch_of(2), "labels": torch.full((2, 6), -100)}
    assert_like_one_process(model, alone, whole, alone(**whole)["loss"])


@pytest.mark.parametrize("loss", [mean, quotient, over_samples])
def test_ranks_may_evaluate_different_numbers_of_batches(loss, device):
    model = hvd.parallelize(Net(loss), microbatches=min(hvd.size(), 2), device=device)
    whole = batch_of(11)
    batches = [{key: x[i : i + 2] for key, x in whole.items()} for i in range(0, 11, 2)]
    expected = Net(loss)(**whole)["loss"].item()
    for owners in ([0, 1, 0, 2, 0, 0], [-1] * 6):
        own = (x for x, r in zip(batches, owners, strict=True) if r % hvd.size() == hvd.rank())
        assert model.evaluate(own).item() == pytest.approx(expected, rel=1e-4)


@pytest.mark.system
def test_bad_batches_and_inexact_losses_are_reported(warned):
    model, whole = hvd.parallelize(Net(mean), microbatches=2), batch_of(4)
    for call, batch, message in [
        (model.step, {key: x[:0] for key, x in whole.items()}, "without samples on every rank"),
        (model.step, {"tokens": [[1, 2]]}, "has no tensor"),
        (model.evaluate, [], "no samples on any rank"),
        (model.evaluate, tuple(whole.values()), "the batch is a Tensor"),
    ]:
        with pytest.raises(OptionError, match=message):
            call(batch)
    if hvd.size() == 1:
        return
    for evaluated in (whole, [whole, whole]):
        with pytest.raises(MismatchError, match=r"evaluate\(loader\)"):
            model.step(whole) if hvd.rank() else model.evaluate(evaluated)
    hvd.parallelize(Net(mean if hvd.rank() else several)).step(whole)
    assert "different means on different ranks" in warned()


@pytest.mark.slow
@pytest.mark.ranks(2, device="sim")
@pytest.mark.parametrize("kind", ["shard", "tensor"])
def test_the_chunked_loss_takes_a_quarter_of_the_memory(kind, device, counted, monkeypatch):
    """The sizes are 8,192 tokens, a vocabulary of 128,000 and a width of 2,048, divided by 64."""
    if device.type == "cpu":
        pytest.skip("needs an accelerator's allocator")

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.head = nn.Linear(32, 2000, bias=False)
            self.blocks = nn.ModuleList([nn.Sequential(nn.Embedding(7, 32), nn.Linear(32, 32))])

        def forward(self, tokens, labels):
            logits = self.head(self.blocks[0](tokens)).float()
            return {"loss": cross_entropy(logits.view(-1, 2000), labels.view(-1))}

    plan = dict.fromkeys(("head", "blocks.0.1"), "colwise_gather_output")
    options = {"tp_plan": plan, "dtype": torch.bfloat16, "device": device}
    model = hvd.parallelize(Model(), hvd.mesh(**{kind: hvd.size()}), **options)
    monkeypatch.setattr(chunked_loss, "_output_layer", lambda module: module.head)
    monkeypatch.setattr(chunked_loss, "CHUNK", chunked_loss.CHUNK // 64**2)
    tokens, peaks = torch.ones(1, 128, dtype=torch.int64, device=device), []

    def begin(module, args):
        torch.accelerator.reset_peak_memory_stats()
        start = torch.accelerator.memory_allocated()
        args[0].register_hook(
            lambda _: peaks.append(torch.accelerator.max_memory_allocated() - start)
        )

    model.module.head.register_forward_pre_hook(begin)
    model.step({"tokens": tokens, "labels": tokens})
    monkeypatch.setattr(chunked_loss, "MOST_WHOLE", chunked_loss.MOST_WHOLE // 64**2)
    with counted() as c:
        model.step({"tokens": tokens, "labels": tokens})
    assert peaks[1] <= peaks[0] / 4, peaks
    assert c.syncs == 0, c


# --- language models ----------------------------------------------------------------------


def meshes():
    layouts = {2: [(2, 1, 1), (1, 2, 1), (1, 1, 2)], 4: [(2, 2, 1), (2, 1, 2), (1, 2, 2)]}
    return [hvd.mesh(*layout) for layout in layouts.get(hvd.size(), [(1, 1, hvd.size())])]


def parallel_models(alone, device, schedules=("1f1b",), microbatches=3):
    for mesh in meshes():
        for schedule in schedules if mesh.pipeline_size > 1 else schedules[:1]:
            count = 4 if schedule == "interleaved" else microbatches
            options = {"microbatches": count, "schedule": schedule, "device": device}
            yield hvd.parallelize(copy.deepcopy(alone), mesh, **options)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["llama", "mixtral"])
def test_a_language_model_takes_short_and_uneven_batches(kind, tiny, device, warned):
    routing = {"output_router_logits": True, "router_aux_loss_coef": 1.0}
    options = routing | {"experts_implementation": "eager"} if kind == "mixtral" else {}
    alone = tiny.tiny_model(kind, num_hidden_layers=4, tie_word_embeddings=True, **options)
    for model in parallel_models(alone, device, ("1f1b", "gpipe", "interleaved")):
        for whole, own in shares(model.mesh, key="input_ids"):
            positions = {"position_ids": torch.arange(6)[None]}  # broadcast to all samples
            assert_like_one_process(model, alone, own | positions, alone(**whole).loss)
        count = (whole["labels"][:, 1:] != -100).sum() / model.mesh.data_size
        own["num_items_in_batch"] = count
        assert_like_one_process(model, alone, own, alone(**whole).loss)
    assert not warned()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("form", ["packed", "flattened"])
def test_packed_examples_give_the_loss_of_separate_ones(form, tiny, device, warned):
    alone, generator = tiny.tiny_model("llama"), torch.Generator().manual_seed(0)
    lengths = [3, 5, 8, 2, 2, 4, 6, 2]  # four rows of eight tokens
    ids = torch.randint(40, (sum(lengths),), generator=generator).split(lengths)
    examples = [{"input_ids": x, "labels": x.clone()} for x in ids]
    for example in examples[:3]:  # The first two rows have nothing to train on.
        example["labels"][:] = -100
    collate = tiny.transformers.DataCollatorWithFlattening(
        return_flash_attn_kwargs=form == "flattened"
    )

    def separately():
        outputs = (alone(**{key: x[None] for key, x in each.items()}) for each in examples[3:])
        counts = [length - 1 for length in lengths[3:]]
        return sum(x.loss * n for x, n in zip(outputs, counts, strict=True)) / sum(counts)

    for model in parallel_models(alone, device, microbatches=2):
        parts = [examples] if model.mesh.data_size == 1 else [examples[:3], examples[3:]]
        own = collate(parts[min(model.mesh.data_rank, 1)])
        if form == "packed":
            own = {key: x.view(-1, 8) for key, x in own.items()}
        assert_like_one_process(model, alone, own, separately())
        loader = [own] * (1 if model.mesh.data_rank else 2)
        assert model.evaluate(loader).item() == pytest.approx(separately().item(), rel=1e-4)
        with torch.no_grad():
            output = model(**{k: x.to(device) if torch.is_tensor(x) else x for k, x in own.items()})
        assert output is None or output.logits.shape[:2] == own["input_ids"].shape
    assert not warned()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["gemma2", "phi", "mixtral", "lora"])
def test_the_chunked_loss_is_exact_on_every_layout(kind, tiny, device, monkeypatch):
    monkeypatch.setattr(chunked_loss, "MOST_WHOLE", 0)
    monkeypatch.setattr(chunked_loss, "CHUNK", 130)
    monkeypatch.setattr(chunked_loss.DeferredLogits, "_tensor", lambda _: pytest.fail("gathered"))
    calls, chunks = itertools.count(), chunked_loss._Head.chunks
    monkeypatch.setattr(chunked_loss._Head, "chunks", lambda x: [next(calls), chunks(x)][1])
    options = {
        "gemma2": {"final_logit_softcapping": 1.0},
        "mixtral": {"output_router_logits": True, "experts_implementation": "eager"},
    }
    alone = tiny.tiny_model("llama" if kind == "lora" else kind, **options.get(kind, {}))
    if kind == "lora":
        peft = pytest.importorskip("peft")
        config = peft.LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False)
        alone = peft.get_peft_model(alone, config)
    for model in parallel_models(alone, device):
        before = next(calls)
        for whole, own in list(shares(model.mesh, key="input_ids", vocabulary=64))[1:3]:
            assert_like_one_process(model, alone, own, alone(**whole).loss)
        assert next(calls) > before + 1 or model.mesh.pipeline_rank < model.mesh.pipeline_size - 1


@pytest.mark.timeout(900)
@pytest.mark.parametrize("order", ["reference first", "policy first", "step"])
def test_an_adapter_may_be_disabled_for_a_reference_in_bfloat16(order, tiny):
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(r=2, target_modules=["q_proj"], init_lora_weights=False)
    alone = peft.get_peft_model(tiny.tiny_model("llama"), config)
    model = hvd.parallelize(copy.deepcopy(alone), dtype=torch.bfloat16)
    batch = tiny.batch(0)
    alone(**batch).loss.backward()
    early = model(**batch).loss if order == "policy first" else None
    with torch.no_grad(), model.module.disable_adapter():
        model(**batch)
    if order == "step":
        model.step(batch)
    else:
        (model(**batch).loss if early is None else early).backward()
    expected = nn.utils.clip_grad_norm_(alone.parameters(), 1.0).item()
    assert model.clip_grad_norm_(1.0).item() == pytest.approx(expected, rel=0.05)
