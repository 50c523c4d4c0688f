"""The chunked loss equals that of the whole logits, whatever a model does with them."""

import contextlib
import operator

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from hpc_dl.torch.parallel import chunked_loss as chunking
from hpc_dl.torch.parallel.chunked_loss import DeferredLogits, chunked_loss

pytestmark = pytest.mark.system


VOCABULARY = 37


@pytest.fixture(autouse=True)
def whole(monkeypatch):
    """Use several chunks, the last one shorter; return the list of computations of all logits."""
    monkeypatch.setattr(chunking, "MOST_WHOLE", 0)
    monkeypatch.setattr(chunking, "CHUNK", 100)
    calls, compute = [], chunking._Head.whole
    monkeypatch.setattr(chunking._Head, "whole", lambda *args: [calls.append(1), compute(*args)][1])
    return calls


class Model(nn.Module):
    """Passes for a model of Transformers, without the seconds that importing it takes."""

    def __init__(self, loss):
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.head = nn.Embedding(VOCABULARY, 8), nn.Linear(8, VOCABULARY)
        self.head.weight, self.loss = self.embed.weight, loss

    def get_output_embeddings(self):
        return self.head

    def forward(self, input_ids, labels):
        return {"loss": self.loss(self.head(self.embed(input_ids).tanh()), labels)}

    def loss_function(self): ...

    forward.__module__ = loss_function.__module__ = "transformers.models"


def flat(logits, labels, **options):
    return cross_entropy(logits.float().view(-1, logits.size(-1)), labels.reshape(-1), **options)


def modified_later(logits, labels):
    halved, view = logits / 2, logits.view(-1, VOCABULARY)
    logits = operator.imul(logits, 3)
    return flat(halved, labels) + flat(view, labels)


def read_without_gradients(logits, labels):
    with torch.no_grad():
        logits.argmax(-1)
    return flat(logits, labels)


CHUNKED = {
    "plain": flat,
    "soft-capped": lambda x, y: flat(torch.tanh(x / 1.5) * 1.5, y),
    "shifted": lambda x, y: flat(x[..., :-1, :].contiguous(), y[:, 1:]),
    "summed": lambda x, y: flat(x, y, reduction="sum") / 7,
    "per token": lambda x, y: flat(x, y, reduction="none").square().mean(),
    "other ignored label": lambda x, y: flat(x, y.clamp(min=0), ignore_index=0),
    "no labels": lambda x, y: flat(x, torch.full_like(y, -100)),
}
WHOLE = {
    "z-loss": lambda x, y: flat(x, y) + x.logsumexp(-1).square().mean(),
    "smoothed": lambda x, y: flat(x, y, label_smoothing=0.1),
    "class weights": lambda x, y: flat(x, y, weight=torch.arange(1.0, VOCABULARY + 1)),
    "added": lambda x, y: flat(torch.arange(VOCABULARY) / 9 + x, y),
    "cut vocabulary": lambda x, y: flat(x[..., :30], y.clamp(max=29)),
    "modified later": modified_later,
    "read without gradients": read_without_gradients,
}


def results(model, context, dtype=None, scale=1.0):
    ids, labels = torch.randint(VOCABULARY, (2, 2, 5), generator=torch.Generator().manual_seed(0))
    labels[0, :3], labels[1, -2:] = -100, torch.tensor([0, VOCABULARY - 1])
    model.zero_grad()
    with context, torch.autocast("cpu", dtype, enabled=dtype is not None):
        loss = model(input_ids=ids, labels=labels)["loss"]
    (loss * scale).backward()
    return [loss, *(p.grad / scale for p in model.parameters() if p.requires_grad)]


def assert_exact(model, dtype=None, scale=1.0, **tolerances):
    expected = results(model, contextlib.nullcontext(), dtype, scale)
    found = results(model, chunked_loss(model), dtype, scale)
    torch.testing.assert_close(found, expected, equal_nan=True, **tolerances)


@pytest.mark.parametrize("name", CHUNKED | WHOLE)
def test_the_loss_and_its_gradients_are_exact(name, whole):
    model = Model((CHUNKED | WHOLE)[name])
    assert_exact(model)
    assert len(whole) == (name in WHOLE)
    assert "forward" not in vars(model.head)


@pytest.mark.parametrize(("dtype", "error"), [(torch.bfloat16, 4e-3), (torch.float16, 5e-4)])
@pytest.mark.parametrize("name", ["soft-capped", "z-loss"])
def test_autocast_and_loss_scaling(name, dtype, error):
    assert_exact(Model((CHUNKED | WHOLE)[name]), dtype, 1024.0, atol=error, rtol=error)


def test_an_overflow_reaches_the_gradients():
    model = Model(flat)
    gradients = results(model, chunked_loss(model), torch.float16, 2.0**24)[1:]
    assert not any(x.isfinite().all() for x in gradients)


@pytest.mark.parametrize("label", [-1, VOCABULARY])
def test_a_label_outside_the_vocabulary_raises(label):
    model = Model(lambda x, y: flat(x, torch.full_like(y, label)))
    with pytest.raises(RuntimeError, match="out of bounds"):
        results(model, chunked_loss(model))


@pytest.mark.parametrize("reason", ["none", "small", "hook", "loss_function", "forward"])
def test_code_of_the_script_gets_real_logits(reason, monkeypatch):
    seen = []
    model = Model(lambda x, y: [seen.append(type(x)), flat(x, y)][1])
    if reason == "small":
        monkeypatch.setattr(chunking, "MOST_WHOLE", 10 * VOCABULARY)
    elif reason == "hook":
        model.head.register_forward_hook(lambda *_: None)
    elif reason != "none":
        setattr(model, reason, lambda **inputs: Model.forward(model, **inputs))
    results(model, chunked_loss(model))
    assert seen == [DeferredLogits if reason == "none" else torch.Tensor]


@pytest.mark.slow  # imports Transformers
@pytest.mark.parametrize(
    ("kind", "adapter", "is_chunked"),
    [
        *((kind, None, True) for kind in ("llama", "gpt2", "gemma2", "cohere", "granite", "opt")),
        ("llama", {"target_modules": "all-linear"}, True),
        ("llama", {"modules_to_save": ["lm_head"]}, True),
        ("llama", {"target_modules": ["lm_head"]}, False),
    ],
)
def test_models_of_transformers(kind, adapter, is_chunked, whole):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "head_dim": 8}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2, "initializer_range": 0.5}
    scaling = {"final_logit_softcapping": 2.0, "logits_scaling": 3.0, "logit_scale": 0.3}
    config = transformers.AutoConfig.for_model(kind, vocab_size=VOCABULARY, **sizes, **scaling)
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(config)
    if adapter is not None:
        peft = pytest.importorskip("peft")
        model = peft.get_peft_model(model, peft.LoraConfig(init_lora_weights=False, **adapter))
    counted, forward = [], chunking._Head.chunks
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chunking._Head, "chunks", lambda x: [counted.append(1), forward(x)][1])
        assert_exact(model.eval(), atol=1e-4, rtol=1e-4)
    assert (bool(counted), bool(whole)) == (is_chunked, not is_chunked)
