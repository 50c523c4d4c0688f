"""The tokenizers of pretrained models, in the file ``tokenizer.json``."""

import hashlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hpc_dl.errors import DataError, MissingComponentError


class TokenizerFile:
    """Tokenizer loaded from a ``tokenizer.json`` file. Requires the ``tokenizers`` package."""

    def __init__(self, path: Path, size: int, end: int):
        """Load the tokenizer.

        Args:
            path: Path of the file.
            size: Vocabulary size of the model.
            end: The end-of-text token.

        Raises:
            MissingComponentError: ``tokenizers`` is not installed.
            DataError: The file cannot be read.
        """
        try:
            from tokenizers import Tokenizer
        except ImportError as error:
            raise MissingComponentError(
                "the texts of a pretrained model are read by the package tokenizers, which is not "
                "installed; run `pip install 'hpc_dl[transformers]'`"
            ) from error
        try:
            content = path.read_text(encoding="utf-8")
            self._tokenizer: Any = Tokenizer.from_str(content)
        except Exception as error:  # its errors have no class of their own
            raise DataError(f"{path}: cannot be read as a tokenizer ({error})") from error
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        self.name = hashlib.sha256(content.encode()).hexdigest()[:16]
        self.size, self.end = size, end

    def encode(self, text: str) -> Sequence[int]:
        """Convert text to token IDs."""
        found: Sequence[int] = self._tokenizer.encode(text, add_special_tokens=False).ids
        return found

    def decode(self, tokens: Sequence[int]) -> str:
        """Convert token IDs to text."""
        text: str = self._tokenizer.decode(list(tokens))
        return text

    def vocabulary(self) -> dict[str, int]:
        """Return the mapping from tokens to IDs."""
        found: dict[str, int] = self._tokenizer.get_vocab()
        return found

    def to_json(self) -> str:
        """Return the content of the file."""
        text: str = self._tokenizer.to_str()
        return text


def bytes_as_json() -> str:
    """Return the content of a tokenizer file for ``Bytes``, so that other libraries can read it.

    Such files have a printable character for each byte: its own, or the next free one from 256 on.
    """
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    others = [byte for byte in range(256) if byte not in printable]
    characters = {byte: chr(byte) for byte in printable}
    characters |= {byte: chr(256 + number) for number, byte in enumerate(others)}
    level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True}
    vocabulary = {characters[byte]: byte for byte in range(256)}
    return json.dumps(
        {
            "version": "1.0",
            "truncation": None,
            "padding": None,
            "added_tokens": [],
            "normalizer": None,
            "pre_tokenizer": {**level, "use_regex": False},
            "post_processor": None,
            "decoder": {**level, "use_regex": False},
            "model": {"type": "BPE", "vocab": vocabulary, "merges": []},
        }
    )
