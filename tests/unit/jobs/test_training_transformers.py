"""The language job's attention for packed examples, its Muon, and the models that it opens."""

import copy
from pathlib import Path
from typing import Any

import pytest
from tiny_language_models import tiny_model

from hpc_dl.data import Bytes
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.jobs.training.lora import LoraOptions

pytestmark = pytest.mark.system

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")


@pytest.fixture
def packed(monkeypatch: pytest.MonkeyPatch) -> Any:
    pytest.importorskip("transformers", "5.27")
    from hpc_dl.jobs.training import packed_attention

    monkeypatch.setattr(packed_attention, "CHUNK", 8)
    return packed_attention


def packed_batch(length: int) -> dict[str, Any]:
    tokens = torch.randint(48, (2, length), generator=torch.Generator().manual_seed(0))
    positions = torch.stack([torch.arange(length) % 13, torch.arange(length) % 5])
    return {"input_ids": tokens, "labels": tokens, "position_ids": positions, "use_cache": False}


@pytest.mark.parametrize(
    ("kind", "settings"),
    [("llama", {"num_key_value_heads": 1}), ("mistral", {"sliding_window": 4})],
)
def test_packed_attention_equals_that_with_a_dense_mask(
    packed: Any, kind: str, settings: dict[str, Any]
) -> None:
    dense = tiny_model(kind, initializer_range=0.3, **settings)
    chunked = copy.deepcopy(dense)
    assert packed.use_packed_attention(chunked)
    results = []
    for model in (dense, chunked):
        output = model(**packed_batch(30))
        output.loss.backward()
        results.append([output.logits, *(p.grad for p in model.parameters())])
    torch.testing.assert_close(*results)
    assert packed.NAME not in chunked.config.to_json_string()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")
def test_packed_attention_compiles_without_a_graph_break(packed: Any) -> None:
    model = tiny_model(num_hidden_layers=1)
    expected = model(**packed_batch(12)).loss
    packed.use_packed_attention(model)
    model.model.layers[0].compile(backend="aot_eager", fullgraph=True)
    loss = model(**packed_batch(12)).loss
    loss.backward()
    torch.testing.assert_close(loss, expected)


def test_packed_attention_creates_no_tensor_of_context_squared(packed: Any) -> None:
    from torch.utils._python_dispatch import TorchDispatchMode

    length, sizes, saved = 128, [0], [0]

    class Sizes(TorchDispatchMode):
        def __torch_dispatch__(self, func: Any, types: Any, args: Any, kwargs: Any = None) -> Any:
            result = func(*args, **(kwargs or {}))
            sizes.append(result.numel() if isinstance(result, torch.Tensor) else 0)
            return result

    def pack(x: Any) -> Any:
        saved[-1] += x.numel()
        return x

    model = tiny_model(num_hidden_layers=1)
    packed.use_packed_attention(model)
    with Sizes():
        model(**packed_batch(length)).loss.backward()
    assert max(sizes) < length**2
    for multiple in (1, 2):
        saved.append(0)
        with torch.autograd.graph.saved_tensors_hooks(pack, lambda x: x):
            model(**packed_batch(multiple * length))
    # Each chunk saves a view of the keys and values, which is counted here but takes no memory.
    assert saved[2] < 3 * saved[1]


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs torch 2.9")
def test_the_jobs_muon_equals_torchs_muon_beside_adamw() -> None:
    from hpc_dl.jobs.training.muon import MuonAdamW, hidden_matrices

    def groups(model: Any) -> tuple[list[Any], list[Any]]:
        matrices = hidden_matrices(model)
        assert len(matrices) == 2 * 7
        parameters = list(model.parameters())
        return [p for p in parameters if p in matrices], [
            p for p in parameters if p not in matrices
        ]

    ours, theirs = tiny_model(), tiny_model()
    matrices, rest = groups(ours)
    optimizers = [MuonAdamW([{"params": matrices, "use_muon": True}, {"params": rest}], 0.01)]
    matrices, rest = groups(theirs)
    optimizers.append(torch.optim.Muon(matrices, 0.01, adjust_lr_fn="match_rms_adamw"))
    optimizers.append(torch.optim.AdamW(rest, 0.01, (0.9, 0.95), weight_decay=0.1))
    for _ in range(2):
        for model in (ours, theirs):
            model(**packed_batch(8)).loss.backward()
        for optimizer in optimizers:
            optimizer.step()
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), rtol=0, atol=0)


def test_a_small_model_with_latent_attention_runs() -> None:
    from hpc_dl.jobs.models.gpt_torch import Sizes
    from hpc_dl.jobs.training.causal_lm import CausalLM

    source = CausalLM("deepseek_v3", pretrained=False)
    source.configure(Bytes(), Sizes(Bytes().size, 16, 2, 16, 2), dropout=0.0)
    model = transformers.AutoModelForCausalLM.from_config(source.config)
    assert model(**packed_batch(8)).loss.isfinite()


def test_lora_takes_the_names_of_experts_layers() -> None:
    pytest.importorskip("peft", "0.22")
    model = tiny_model("qwen3_moe", num_experts=2, num_experts_per_tok=1, moe_intermediate_size=8)
    adapted = LoraOptions(2, 4, "q_proj,gate_proj,up_proj,down_proj").adapt(model)
    assert any("experts" in name and p.requires_grad for name, p in adapted.named_parameters())
    with pytest.raises(OptionError, match="did you mean 'v_proj'"):
        LoraOptions(2, 4, "v_prj").adapt(tiny_model())


def test_a_vision_language_model_is_refused_with_the_true_reason(tmp_path: Path) -> None:
    from hpc_dl.jobs.training.causal_lm import CausalLM

    transformers.LlavaConfig().save_pretrained(tmp_path)
    with pytest.raises(OptionError, match="is a multimodal llava model"):
        CausalLM(str(tmp_path), pretrained=False)


def test_a_chunked_loss_refuses_a_second_derivative(monkeypatch: pytest.MonkeyPatch) -> None:
    from hpc_dl.torch.parallel import chunked_loss

    monkeypatch.setattr(chunked_loss, "MOST_WHOLE", 0)
    model = tiny_model()
    with chunked_loss.chunked_loss(model):
        loss = model(**packed_batch(8)).loss
    with pytest.raises(UnsupportedError, match="no second derivative"):
        torch.autograd.grad(loss, model.model.norm.weight, create_graph=True)
