"""The sizes of a transformer that determine its memory use, from a config or a parameter count."""

import warnings
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.lazy import require
from hpc_dl.errors import OptionError
from hpc_dl.planning.scenario import MATRICES, VOCABULARY
from hpc_dl.world.layout import ModelLimits

#: The assumed width of an attention head, for a model without a config.
HEAD_WIDTH = 128
#: The largest fraction of the parameters that tensor parallelism may leave whole. The estimates of
#: memory and time assume that it splits all of them.
MOST_REPLICATED = 0.05
#: Activations that Transformers composes of several operators, and the tensors that they save
#: beyond their input.
_UNFUSED = {"gelu_new": 3, "gelu_fast": 5, "gelu_accurate": 3, "quick_gelu": 1}


class Transformer(NamedTuple):
    """A causal language model with equal blocks. Activations are values per token and block."""

    layers: int
    width: int
    vocabulary: int
    block: float
    """The parameters of a block."""
    active: float
    """The parameters of a block that a token uses: fewer in a mixture of experts."""
    embedding: float
    """The parameters before the first block."""
    head: float
    """The parameters of the output layer, even if it is tied to the embedding."""
    is_tied: bool
    replicated: float
    """The saved activations that every rank of a tensor-parallel group holds."""
    split: float
    """The saved activations that tensor parallelism splits."""
    in_float32: float
    """Further replicated activations, which stay in float32 at any precision."""
    limits: ModelLimits
    context: int | None = None
    """The longest sequence that the model accepts, if known."""
    adapter: float = 0.0
    """The parameters of a block's LoRA adapters. If there are any, all others are frozen."""
    copies: float = 0.0
    """The activations that are saved again under autocast, where each layer casts its input."""
    unfused_heads: int = 0
    """The attention heads, if the model has no fused attention and saves their scores."""
    caps_scores: bool = False
    """Whether the scores are soft-capped, which saves them once more."""
    gathered: float = 0.0
    """The part of ``split`` that stays whole, because the model's plan gathers it."""

    def split_over(self, tensor: int) -> float:
        """Return a tensor-parallel rank's share of ``split``."""
        return self.gathered + (self.split - self.gathered) / tensor

    @property
    def params(self) -> float:
        """The number of parameters."""
        return self.layers * self.block + self.embedding + (0 if self.is_tied else self.head)

    def flops(self, context: float) -> float:
        """Return the FLOPs of forward and backward for one token."""
        weights = (4 if self.adapter else 6) * (self.layers * self.active + self.head)
        return weights + 6 * self.layers * (self.adapter + context * self.width)


def generic(params: float, layers: int) -> Transformer:
    """Return a GPT of the usual proportions with about ``params`` parameters."""
    heads = max(1, round((params / MATRICES / layers) ** 0.5 / HEAD_WIDTH))
    width = heads * HEAD_WIDTH
    embedding = min(VOCABULARY * width, params / 4)
    block = (params - embedding) / layers
    sizes = layers, width, VOCABULARY, block, block, embedding, embedding
    # Most large models have eight key-value heads.
    limits = ModelLimits(layers, {"key-value heads": 8}, no_pipeline="its layers are a guess")
    return Transformer(*sizes, True, 4 * width, 12 * width, 0, limits)


def read_transformer(name: str, lora: int | None = None) -> Transformer:
    """Describe a model on the Hugging Face Hub, in a directory or in a config file.

    Only the config is read, and the model is built on the ``meta`` device.

    Args:
        lora: The rank of LoRA adapters on all linear layers.

    Raises:
        OptionError: There is no such config, or it is not that of a causal language model.
        MissingComponentError: Transformers is not installed.
    """
    torch = require("torch", "--model", "hpc_dl[torch]", ", or pass --params")
    transformers = require("transformers", "--model", "hpc_dl[transformers]", ", or pass --params")
    if not Path(name).exists() and (name.endswith(".json") or name.startswith((".", "/", "~"))):
        raise OptionError(f"--model {name}: there is no such file or directory")
    try:
        config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False)
        with torch.device("meta"):
            model = transformers.AutoModelForCausalLM.from_config(config, trust_remote_code=False)
    except Exception as error:  # Transformers and the Hub's client raise many types.
        raise OptionError(
            f"--model {name}: cannot build a causal language model from its config "
            f"({str(error).strip().partition(chr(10))[0]}); pass a name on the Hugging Face Hub, a "
            "model's directory or its config.json, or use --params"
        ) from error
    return describe(model, lora)


def _with_lora(model: Any, rank: int) -> Any:
    """Add adapters to a model on the ``meta`` device, as ``--lora`` of the language job does."""
    import torch

    peft = require("peft", "--lora", "peft")
    with torch.device("meta"), warnings.catch_warnings(action="ignore"):
        try:
            return peft.get_peft_model(model, peft.LoraConfig(r=rank, target_modules="all-linear"))
        except ValueError as error:
            reason = str(error).splitlines()[0]
            raise OptionError(f"--lora: peft cannot adapt this model ({reason})") from error


def describe(model: Any, lora: int | None = None) -> Transformer:
    """Describe a causal language model of Transformers, which may be on the ``meta`` device.

    Args:
        lora: The rank of the LoRA adapters to add to the model, in place.
    """
    from hpc_dl.torch.parallel.build import model_limits  # loads torch

    config = model.config.get_text_config()
    if getattr(config, "is_heterogeneous", False):  # The last block stands for all.
        config = config.per_layer_config[-1]

    def entry(*names: str) -> Any:
        values = (getattr(config, name, None) for name in names)
        value = next((value for value in values if value), 0)
        return max(value) if isinstance(value, list | tuple) else value

    def count(module: Any) -> int:
        return sum(p.numel() for p in module.parameters())

    lists = [module for module in model.modules() if type(module).__name__ == "ModuleList"]
    if not lists:
        raise OptionError(f"{type(model).__name__} has no list of blocks; pass --params instead")
    blocks = max(lists, key=count)
    layers, width = len(blocks), entry("hidden_size", "d_model")
    head, embedding = model.get_output_embeddings(), model.get_input_embeddings()
    is_tied = head.weight is embedding.weight
    outside = count(model) - count(blocks) - (0 if is_tied else count(head))

    heads = entry("num_attention_heads") or 1
    head_width = entry("head_dim") or width // heads
    queries, keys = heads * head_width, (entry("num_key_value_heads") or heads) * head_width
    replicated, split, in_float32 = 0.0, 2.0 * (queries + keys), 0.0
    for name, module in blocks[-1].named_modules():
        if "Norm" not in type(module).__name__:
            continue
        if (per_head := {"q_norm": queries, "k_norm": keys}.get(name.rpartition(".")[2])) is None:
            replicated += 2 * width  # Its output, and its input or the normalized input.
            if "RMS" in type(module).__name__:
                in_float32 += width
                if lora:  # Only the gradient of its weight needs the normalized input.
                    replicated -= width
        else:
            split += 2.5 * per_head

    # A plan gathers the outputs of fused projections, and those that are normalized as a whole.
    styles = (getattr(config, "base_model_tp_plan", None) or {}).items()
    gathers = [name for name, style in styles if style in ("colwise_gather_output", "colwise_rep")]
    gathered = split if any(name.endswith(("q_proj", "qkv_proj")) for name in gathers) else 0.0

    experts = entry("num_local_experts", "num_experts", "n_routed_experts")
    chosen = entry("num_experts_per_tok", "moe_top_k") if experts else 0
    features = entry("intermediate_size", "n_inner", "ffn_dim") or 4 * width
    is_gated = any("gate" in name or "w3" in name for name, _ in blocks[-1].named_parameters())
    activation = entry("hidden_act", "activation_function", "hidden_activation")
    saved = (4 if is_gated else 2) + _UNFUSED.get(activation, 0)
    unused = 0.0
    if chosen:
        features = chosen * (entry("moe_intermediate_size") or features)
        features += entry("shared_expert_intermediate_size")
        split += 2 * chosen * width  # The inputs and outputs of the experts.
        routed = sum(p.numel() for name, p in blocks.named_parameters() if ".experts." in name)
        unused = routed * (1 - chosen / experts)
    split += saved * features
    if any(name.endswith("gate_up_proj") for name in gathers):
        gathered += saved * features

    # Query, key and value read one tensor, and so do the two halves of a gated MLP.
    names = {name.rpartition(".")[2] for name, _ in blocks[-1].named_modules()}
    copies = width * len(names & {"k_proj", "v_proj", "gate_proj"})
    block, adapter = count(blocks) / layers, 0.0
    if lora:
        model = _with_lora(model, lora)
        adapter = count(blocks) / layers - block
    limits = model_limits(model, MOST_REPLICATED)
    if experts:  # Experts that the ranks cannot split would be replicated.
        limits = limits._replace(widths={**limits.widths, "experts": experts})
    return Transformer(
        layers,
        width,
        head.weight.shape[0],
        block,
        block - unused / layers,
        outside,
        count(head),
        is_tied,
        replicated,
        split,
        in_float32,
        limits,
        entry("max_position_embeddings") or None,
        adapter,
        copies,
        heads if config._attn_implementation == "eager" and entry("num_attention_heads") else 0,
        bool(entry("attn_logit_softcapping")),
        gathered,
    )
