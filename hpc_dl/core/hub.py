"""Find the files of a Transformers model, in a directory or on the Hugging Face Hub."""

import importlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hpc_dl.errors import MissingComponentError, OptionError

CONFIG = "config.json"
GENERATION_CONFIG = "generation_config.json"
#: The files of tokenizers and their chat templates.
TOKENIZER_PATTERNS = (
    *("tokenizer*", "special_tokens_map.json", "added_tokens.json", "vocab.*", "merges.txt"),
    *("spiece.model", "sentencepiece*.model", "chat_template.*", "additional_chat_templates/*"),
)
#: The files that describe a model, without its weights.
DESCRIPTION_PATTERNS = (
    CONFIG,
    GENERATION_CONFIG,
    "model.safetensors.index.json",
    *TOKENIZER_PATTERNS,
)


def import_transformers(purpose: str) -> Any:
    """Import Transformers, which ``purpose`` needs.

    Raises:
        MissingComponentError: It is not installed.
    """
    try:
        return importlib.import_module("transformers")
    except ImportError as error:
        raise MissingComponentError(
            f"{purpose} needs Transformers, which cannot be imported ({error}); run "
            "`pip install 'hpc_dl[transformers]'`"
        ) from error


def model_folder(name: str, patterns: Sequence[str] = DESCRIPTION_PATTERNS) -> Path:
    """Return a model's directory. For a name on the Hub, download the files that are not cached.

    Raises:
        MissingComponentError: huggingface_hub is not installed.
        OptionError: The download failed.
    """
    if Path(name).is_dir():
        return Path(name)
    try:
        from huggingface_hub import snapshot_download
    except ImportError as error:
        raise MissingComponentError(
            f"{name} is not a directory, and downloading it requires huggingface_hub, which is not "
            "installed; run `pip install 'hpc_dl[transformers]'`"
        ) from error
    try:
        return Path(snapshot_download(name, allow_patterns=list(patterns)))
    except Exception as error:  # Network errors and invalid names have no common base class.
        reason = (str(error).strip() or repr(error)).splitlines()[0]
        raise OptionError(
            f"{name} is not a directory and cannot be downloaded ({reason}); without internet "
            f"access, run `hf download {name}` on a login node first"
        ) from error


def tokenizer_files(folder: Path) -> list[Path]:
    """Return the files of the tokenizer in a model's directory; it may have none."""
    found = {path for pattern in TOKENIZER_PATTERNS for path in folder.glob(pattern)}
    return sorted(filter(Path.is_file, found))
