"""A tokenizer with one token per byte and a chat template, which needs no download."""

import json
from pathlib import Path
from typing import Any

from hpc_dl.data.text.tokens import bytes_as_json

#: The IDs of the tokens that begin a text and end a turn, and the size of the vocabulary.
BEGIN, END, SIZE = 256, 257, 258
#: Like most published templates, it has no generation markers.
TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}{{ m.role[0] }}:{{ m.content }}</s>{% endfor %}"
    "{% if add_generation_prompt %}a:{% endif %}"
)


def save_chat_tokenizer(folder: Path, template: str | None = TEMPLATE) -> Path:
    """Write the tokenizer, which starts every text with ``<s>``, and return its directory."""
    from tokenizers import Tokenizer, processors

    words = Tokenizer.from_str(bytes_as_json())
    words.add_special_tokens(["<s>", "</s>"])
    words.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", BEGIN)])
    folder.mkdir(exist_ok=True)
    words.save(str(folder / "tokenizer.json"))
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": "<s>", "eos_token": "</s>"}
    config |= {"chat_template": template} if template else {}
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    return folder


def turns(*texts: str) -> list[dict[str, Any]]:
    """Return messages that alternate between the user and the assistant."""
    return [{"role": ("user", "assistant")[n % 2], "content": t} for n, t in enumerate(texts)]
