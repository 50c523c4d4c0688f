"""Tokenizers, and fixed-length token windows for language models."""

import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from hpc_dl.core.lazy import require
from hpc_dl.data.images import Batch, Images, Indices
from hpc_dl.data.sampling.order import Purpose, random_bits
from hpc_dl.errors import DataError

Tokens = NDArray[Any]
TOKENIZER_FILE = "tokenizer.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
#: The last tenth of every million tokens is held out, so that the test set is representative.
PIECE, TEST_PART = 1 << 20, 0.1
#: The default maximum number of test tokens.
MOST_TESTED = 1 << 18
#: Characters that are tokenized at once; a tokenizer needs over 100 bytes of memory for each.
CHUNK = 1 << 15
#: Characters on each side of a cut between chunks that may affect the tokens next to it.
MARGIN = 128
#: Where cuts are tried, in this order: before a space, at any word boundary, anywhere.
_CUTS = (re.compile(r"(?<=\S) (?=\S)"), re.compile(r"\b"), re.compile(""))


class Tokenizer(Protocol):
    """Protocol for converting between text and token IDs."""

    name: str
    """Identifier of the tokenizer. Tokenizers with equal names produce equal IDs."""
    size: int
    """Vocabulary size."""
    end: int
    """ID of the end-of-text token."""

    def encode(self, text: str) -> Sequence[int] | Tokens:
        """Convert text to token IDs."""

    def decode(self, tokens: Sequence[int]) -> str:
        """Convert token IDs to text."""


class Bytes:
    """Byte-level UTF-8 tokenizer, for training from scratch in any language."""

    name = "bytes"
    size = 256
    end = 0  # no text has a zero byte
    start: tuple[int, ...] = ()

    def encode(self, text: str) -> Tokens:
        """Return the UTF-8 bytes of a text."""
        return np.frombuffer(text.encode(), np.uint8)

    def decode(self, tokens: Sequence[int]) -> str:
        """Decode UTF-8 bytes, replacing invalid sequences with U+FFFD."""
        return bytes(tokens).decode(errors="replace")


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
        tokenizers = require("tokenizers", "a pretrained tokenizer", "hpc_dl[transformers]")
        try:
            content = path.read_text(encoding="utf-8")
            self._tokenizer: Any = tokenizers.Tokenizer.from_str(content)
        except Exception as error:  # its errors have no class of their own
            raise DataError(f"{path}: cannot be read as a tokenizer ({error})") from error
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        self.name = hashlib.sha256(content.encode()).hexdigest()[:16]
        self.path = path
        self.size = size
        self.end = end
        self.start = self._find_start()
        """The tokens that the tokenizer puts before every text, such as Llama's BOS token."""

    def _find_start(self) -> tuple[int, ...]:
        from tokenizers import Tokenizer, models

        # The post-processor adds them. This stand-in text suits any vocabulary.
        text = Tokenizer(models.WordLevel({"a": 0}, "a")).encode("a")
        found = self._tokenizer.post_process(text)
        if count := found.special_tokens_mask.index(0):
            return tuple(found.ids[:count])
        # Some models leave it to Transformers to add the token.
        with suppress(OSError, ValueError, KeyError, TypeError):
            config = json.loads(self.path.with_name(TOKENIZER_CONFIG).read_bytes())
            if config["add_bos_token"]:
                token = config["bos_token"]
                return (self.vocabulary()[token["content"] if isinstance(token, dict) else token],)
        return ()

    def encode(self, text: str) -> Sequence[int]:
        """Convert text to token IDs."""
        found: Sequence[int] = self._tokenizer.encode(text, add_special_tokens=False).ids
        return found

    def decode(self, tokens: Sequence[int], special: bool = False) -> str:
        """Convert token IDs to text, which has the special tokens only if ``special`` is set."""
        text: str = self._tokenizer.decode(list(tokens), skip_special_tokens=not special)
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


class ChunkedEncoder:
    """Tokenizes one text of any length in bounded memory, with the IDs of the whole text.

    The text is cut only where the tokenizer itself ends a token. Each chunk is encoded after the
    end of the previous one, whose tokens are then dropped, so whatever the tokenizer adds at the
    start of its input (Llama's leading space) appears only once.
    """

    def __init__(self, tokenizer: Tokenizer, before: str = ""):
        """Start a text. If only its remainder will follow, ``before`` precedes that."""
        self._tokenizer = tokenizer
        self._before = before
        self._rest = ""
        self._dtype = np.min_scalar_type(tokenizer.size - 1)

    def encode(self, text: str, last: bool) -> Tokens:
        """Append to the text, and return the tokens that are final; with ``last``, all the rest."""
        text, start, found = self._rest + text, 0, [np.empty(0, self._dtype)]
        while len(text) - start > CHUNK + MARGIN:
            cut = self._cut(text, start + CHUNK)
            found.append(self._after(text[start:cut]))
            start, self._before = cut, text[cut - MARGIN : cut]
        self._rest = "" if last else text[start:]
        if last and text:
            found.append(self._after(text[start:]))
        return np.concatenate(found)

    def _ids(self, text: str) -> Tokens:
        return np.asarray(self._tokenizer.encode(text), self._dtype)

    def _continuation(self, before: str, text: str) -> Tokens | None:
        """Return the tokens of ``text`` after ``before``; None if a token spans both."""
        known, both = self._ids(before), self._ids(before + text)
        return both[len(known) :] if np.array_equal(both[: len(known)], known) else None

    def _after(self, text: str) -> Tokens:
        tokens = self._continuation(self._before, text) if self._before else None
        return self._ids(text) if tokens is None else tokens

    def _cut(self, text: str, end: int) -> int:
        for pattern in _CUTS:
            cuts = [match.start() for match in pattern.finditer(text, end - CHUNK // 16, end)]
            for cut in cuts[:-33:-1]:
                left, right = text[cut - MARGIN : cut], text[cut : cut + MARGIN]
                if self._continuation(left, right) is not None:
                    return cut
        return end


def tokenize(
    texts: Iterable[Iterable[str]], tokenizer: Tokenizer, start: Sequence[int] = ()
) -> Iterator[Tokens]:
    """Yield the token IDs of each text, followed by ``tokenizer.end``.

    Args:
        texts: Each text as a sequence of chunks, as yielded by `read_text`.
        tokenizer: The tokenizer to use.
        start: Tokens to put before each text, such as ``TokenizerFile.start``.
    """
    dtype = np.min_scalar_type(tokenizer.size - 1)
    for text in texts:
        encoder = ChunkedEncoder(tokenizer)
        if start:
            yield np.array(start, dtype)
        for part in text:
            yield encoder.encode(part, last=False)
        yield encoder.encode("", last=True)
        yield np.array([tokenizer.end], dtype)


class Windows:
    """Fixed-length token windows with next-token targets, accessed by index.

    It implements the ``Images`` protocol, so the same samplers and training loops accept it.
    """

    def __init__(
        self,
        tokens: Tokens,
        segments: Sequence[tuple[int, int]],
        length: int,
        classes: int,
        seed: int | None = None,
        most: int | None = None,
    ):
        """Split a token sequence into windows.

        Args:
            tokens: Token IDs of the text.
            segments: Ranges of ``tokens`` to use, as (start, end) pairs.
            length: Tokens per window.
            classes: Vocabulary size.
            seed: Seed for shifting the window boundaries in each epoch. None keeps them fixed.
            most: Maximum number of windows, spread across the whole text.
        """
        self.classes = classes
        self.length = length
        self._tokens = tokens
        self._seed = seed
        places = np.array(segments, np.int64).reshape(-1, 2)
        self._begins, room = places[:, 0], places[:, 1] - places[:, 0] - 1  # one follows the last
        counts = np.maximum(room // length, 0)
        if seed is not None:  # Leave slack for shifting, unless no window would remain.
            counts = np.maximum(counts - 1, np.minimum(counts, 1))
        self._spare = room - counts * length
        self._ends = np.cumsum(counts)
        self._all = int(self._ends[-1]) if len(counts) else 0
        self._count = self._all if most is None else min(self._all, most)

    def __len__(self) -> int:
        """Return the number of windows."""
        return self._count

    def batch(self, indices: Indices, epoch: int = 0) -> Batch:
        """Return windows and their next-token targets, both of shape (batch, length)."""
        numbers = indices * self._all // max(1, self._count)
        segments = np.searchsorted(self._ends, numbers, "right")
        before = np.concatenate([[0], self._ends])[segments]
        begins = self._begins[segments] + (numbers - before) * self.length
        if self._seed is not None:
            shift = int(random_bits(Purpose.WINDOWS, self._seed, epoch).random_raw() >> 1)
            begins = begins + shift % (self._spare[segments] + 1)
        found = self._tokens[begins[:, None] + np.arange(self.length + 1)].astype(np.int64)
        return Batch(found[:, :-1], found[:, 1:])


class Corpus(NamedTuple):
    """Training and test windows of a text."""

    train: Images
    test: Images


def split_text(
    tokens: Tokens, length: int, classes: int, seed: int, most_tested: int | None = None
) -> Corpus:
    """Split a token sequence into training and test windows.

    Args:
        tokens: Token IDs of the text.
        length: Tokens per window.
        classes: Vocabulary size.
        seed: Seed for shifting the training windows in each epoch.
        most_tested: Maximum number of test windows, spread across the test text. The default
            corresponds to about 250,000 tokens.
    """
    train = []
    test = []
    for begin in range(0, len(tokens), PIECE):
        end = min(begin + PIECE, len(tokens))
        middle = end - int((end - begin) * TEST_PART)
        train.append((begin, middle))
        test.append((middle, end))
    most = max(1, MOST_TESTED // length) if most_tested is None else most_tested
    return Corpus(
        Windows(tokens, train, length, classes, seed),
        Windows(tokens, test, length, classes, most=most),
    )
