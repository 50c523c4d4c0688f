"""Tiny Transformers models and a tokenizer for them, which need no download."""

import json
from pathlib import Path
from typing import Any

SENTENCE = "She sells sea shells by the sea shore. "
END = "<|end|>"
SIZES = {
    "vocab_size": 48,
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 32,
    "bos_token_id": 0,
    "eos_token_id": 0,
}


def tiny_model(kind: str = "llama", **settings: Any) -> Any:
    """Return a causal language model with seeded random weights, in evaluation mode."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    config = AutoConfig.for_model(kind, **{**SIZES, **settings})
    return AutoModelForCausalLM.from_config(config).eval()


def save_tokenizer(folder: Path) -> None:
    """Write a BPE tokenizer for `SENTENCE`, with a chat template."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.BPE())
    words.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    words.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(vocab_size=20, special_tokens=[END], show_progress=False)
    words.train_from_iterator([SENTENCE], trainer)
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, eos_token=END)
    tokenizer.chat_template = "{{ messages[0].content }}"
    tokenizer.save_pretrained(folder)


CUSTOM_CODE = """
from transformers import LlamaConfig, LlamaForCausalLM

from .scaling import FACTOR


class ScaledConfig(LlamaConfig):
    model_type = "scaled"


class ScaledForCausalLM(LlamaForCausalLM):
    config_class = ScaledConfig

    def __init__(self, config):
        super().__init__(config)
        self.model.norm.register_forward_hook(lambda module, inputs, output: output * FACTOR)
"""


def save_custom_model(folder: Path) -> None:
    """Write a model that needs ``trust_remote_code=True``, with its code in two modules."""
    tiny_model().save_pretrained(folder)
    (folder / "modeling.py").write_text(CUSTOM_CODE)
    (folder / "scaling.py").write_text("FACTOR = 2\n")
    config = json.loads((folder / "config.json").read_text())
    config |= {"model_type": "scaled", "architectures": ["ScaledForCausalLM"]}
    config["auto_map"] = {
        "AutoConfig": "modeling.ScaledConfig",
        "AutoModelForCausalLM": "modeling.ScaledForCausalLM",
    }
    (folder / "config.json").write_text(json.dumps(config))
