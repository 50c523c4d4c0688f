"""Find the files of a Transformers model, in a directory or on the Hugging Face Hub."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hpc_dl.core.lazy import require
from hpc_dl.errors import OptionError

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
    return require("transformers", purpose, "hpc_dl[transformers]")


def model_folder(name: str, patterns: Sequence[str] = DESCRIPTION_PATTERNS) -> Path:
    """Return a model's directory. For a name on the Hub, download the files that are not cached.

    Raises:
        MissingComponentError: huggingface_hub is not installed.
        OptionError: The download failed.
    """
    if Path(name).is_dir():
        return Path(name)
    remedy = f"run `hf download {name}` on a login node first"
    with _downloading(f"{name} is not a directory", remedy) as hub:
        return Path(hub.snapshot_download(name, allow_patterns=list(patterns)))


def download(repository: str, file: str, subject: str, remedy: str) -> Path:
    """Download a file of a model repository unless it is cached, and return its path.

    Args:
        repository: A name on the Hub, such as ``distilbert/distilgpt2``.
        file: The file's name in the repository.
        subject: The start of an error message, such as ``"NAME is not a directory"``.
        remedy: What to do on a machine without internet access.

    Raises:
        MissingComponentError: huggingface_hub is not installed.
        OptionError: The download failed.
    """
    with _downloading(subject, remedy) as hub:
        return Path(hub.hf_hub_download(repository, file))


@contextmanager
def _downloading(subject: str, remedy: str) -> Iterator[Any]:
    hub = require("huggingface_hub", f"{subject}, and downloading it", "hpc_dl[transformers]")
    try:
        yield hub
    except Exception as error:  # Network errors and invalid names have no common base class.
        reason = (str(error).strip() or repr(error)).splitlines()[0]
        raise OptionError(
            f"{subject} and cannot be downloaded ({reason}); without internet access, {remedy}"
        ) from error


def tokenizer_files(folder: Path) -> list[Path]:
    """Return the files of the tokenizer in a model's directory; it may have none."""
    found = {path for pattern in TOKENIZER_PATTERNS for path in folder.glob(pattern)}
    return sorted(filter(Path.is_file, found))
