"""The files beside a model's weights: its tokenizer, its processor and its custom code."""

import json
from pathlib import Path
from typing import Any

from hpc_dl.checkpoint.format.files import disk_error, make_folder, write_durably
from hpc_dl.checkpoint.state.model_metadata import ModelDescription
from hpc_dl.core.hub import CONFIG, TOKENIZER_PATTERNS, model_folder, tokenizer_files
from hpc_dl.errors import OptionError

#: The files of multimodal processors, and the vocabularies of custom tokenizers.
PROCESSOR_PATTERNS = ("*processor_config.json", "*.model", "*.tiktoken", "tekken.json")
#: Everything that an export may copy from another model.
SUPPORT_PATTERNS = (CONFIG, *TOKENIZER_PATTERNS, *PROCESSOR_PATTERNS, "*.py")


def source_folder(description: ModelDescription) -> Path | None:
    """Return the directory of the model from which training started, if it can still be found."""
    try:
        return model_folder(description.source, SUPPORT_PATTERNS) if description.source else None
    except OptionError:
        return None


def copy_tokenizer(source: Path, folder: Path) -> None:
    """Copy a tokenizer to another directory, with its chat templates, processor and code."""
    processor = [path for pattern in PROCESSOR_PATTERNS for path in source.glob(pattern)]
    files = [*tokenizer_files(source), *filter(Path.is_file, processor)]
    _copy(files, source, folder)
    if any("auto_map" in _entries(path) for path in files if path.name.endswith("_config.json")):
        copy_code(source, folder)


def copy_code(source: Path, folder: Path) -> None:
    """Copy the modules to which an ``auto_map`` refers. They import each other, so all are."""
    _copy(sorted(source.glob("*.py")), source, folder)


def tokenizer_mismatch(description: ModelDescription, source: Path) -> str | None:
    """Return the evidence that training has changed the tokenizer of the model in ``source``."""
    trained, base = json.loads(description.config), _entries(source / CONFIG)
    trained, base = (config.get("text_config") or config for config in (trained, base))
    now, before = (config.get("vocab_size") for config in (trained, base))
    if now and before and now != before:
        return f"the model has a vocabulary of {now} tokens, and {source} has {before}"
    now, before = (config.get("eos_token_id") for config in (trained, base))
    ends = before if isinstance(before, list) else [before]
    if isinstance(now, int) and before is not None and now not in ends:
        return f"the model's eos_token_id is {now}, and that of {source} is {before}"
    return None


def _entries(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except (OSError, TypeError, ValueError):
        return {}


def _copy(files: list[Path], source: Path, folder: Path) -> None:
    for path in files:
        target = folder / path.relative_to(source)
        make_folder(target.parent)
        try:
            content = path.read_bytes()
        except OSError as error:
            raise disk_error("read", path, error) from error
        write_durably(target, [content])
