"""Tiny Transformers models, and their training in one process and on a mesh."""

import copy
import dataclasses
from typing import Any

import torch
import transformers

import hpc_dl.torch as hvd

#: Eight samples per step suit up to four data-parallel ranks with two micro-batches each.
VOCABULARY, SAMPLES = 64, 8
_SIZES = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "max_position_embeddings": 32,
    "pad_token_id": 40,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "initializer_range": 0.1,
    "num_local_experts": 4,
    "num_experts": 4,
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 16,
    "shared_expert_intermediate_size": 16,
}


def tiny_config(kind: str, **entries: Any) -> Any:
    """Return the config of a two-layer model of an architecture, without dropout."""
    config_class = transformers.CONFIG_MAPPING[kind]
    defaults, names = config_class().to_dict(), config_class.attribute_map
    sizes = {names.get(key, key): value for key, value in _SIZES.items()}
    sizes |= {key: 0.0 for key in defaults if "dropout" in key or key.endswith("drop")}
    known = {key: value for key, value in sizes.items() if key in defaults}
    return config_class(**{**known, **entries})


def tiny_model(kind: str, **entries: Any) -> Any:
    """Return the same model on every rank; its biases and norms are random, too."""
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(tiny_config(kind, **entries))
    with torch.no_grad():
        for p in model.parameters():
            p += 0.05 * torch.randn_like(p)
    return model


def batch(step: int, rank: int = 0, size: int = 1, samples: int = SAMPLES) -> dict[str, Any]:
    """Return a rank's share of a batch whose samples have very different numbers of labels."""
    generator = torch.Generator().manual_seed(step)
    tokens = torch.randint(VOCABULARY, (samples, 6 + step), generator=generator)
    ignored = torch.rand(tokens.shape, generator=generator) < torch.linspace(0, 1, samples)[:, None]
    whole = {"input_ids": tokens, "labels": tokens.masked_fill(ignored, -100)}
    return {key: x.chunk(size)[rank] for key, x in whole.items()}


def adam(model: Any, **options: Any) -> torch.optim.Optimizer:
    """Return an optimizer whose large epsilon keeps it from amplifying rounding errors."""
    trained = [p for p in model.parameters() if p.requires_grad]
    return torch.optim.AdamW(trained, 0.01, eps=1e-3, **options)


@dataclasses.dataclass
class Reference:
    """The losses, gradient norms and weights of one process after each step."""

    results: list[tuple[float, float]] = dataclasses.field(default_factory=list)
    weights: list[dict[str, torch.Tensor]] = dataclasses.field(default_factory=list)


def train_alone(model: Any, steps: int, samples: int = SAMPLES) -> Reference:
    """Train a model in plain PyTorch."""
    reference, optimizer = Reference(), adam(model)
    for step in range(steps):
        loss = model(**batch(step, samples=samples), use_cache=False).loss
        loss.backward()
        norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        reference.results.append((loss.item(), norm.item()))
        reference.weights.append(copy.deepcopy(model.state_dict()))
    return reference


def train(
    model: Any, optimizer: Any, steps: range, reference: Reference, samples: int = SAMPLES
) -> float:
    """Train a parallel model like its reference, and return the largest error of a weight."""
    results = []
    for step in steps:
        loss = model.step(batch(step, model.mesh.data_rank, model.mesh.data_size, samples))
        results.append((loss.item(), model.clip_grad_norm_(1.0).item()))
        optimizer.step()
        optimizer.zero_grad()
    own, whole = weights_of(model), reference.weights[steps[-1]]
    everywhere = {name for names in hvd.allgather_object(list(own)) for name in names}
    assert everywhere == set(whole)
    torch.testing.assert_close(results, [reference.results[n] for n in steps], rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(own, {name: whole[name] for name in own}, rtol=1e-4, atol=2e-5)
    return max(float((x.float() - whole[name].float()).abs().max()) for name, x in own.items())


def weights_of(model: Any) -> dict[str, torch.Tensor]:
    """Return the full tensors of this rank's stages. Collective."""
    state = model.module.state_dict()
    return {name: getattr(x, "full_tensor", x.clone)().cpu() for name, x in state.items()}
