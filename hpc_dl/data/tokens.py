"""Texts as numbers of tokens: made once, kept compactly, and dealt to ranks by number."""

import hashlib
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data.images import Batch, Indices
from hpc_dl.data.shard import Purpose, random_bits
from hpc_dl.data.texts import read_text
from hpc_dl.errors import DataError
from hpc_dl.files import replace_file

Tokens = NDArray[Any]
#: Bytes of text files up to which each process makes the tokens for itself.
SMALL = 4_000_000
#: The last tenth of each million of tokens is for the test, so that it resembles all of the text.
PIECE, TEST_PART = 1 << 20, 0.1
#: Tokens for the test, unless fewer are asked for.
MOST_TESTED = 1 << 18


class Tokenizer(Protocol):
    """Turns a text into numbers, and back."""

    name: str
    """Tells whether two tokenizers give the same numbers."""
    size: int
    """The number of different tokens."""
    end: int
    """The token that separates texts."""

    def encode(self, text: str) -> Sequence[int] | Tokens:
        """Return the tokens of a text."""

    def decode(self, tokens: Sequence[int]) -> str:
        """Return the text of some tokens."""


class Bytes:
    """The bytes of UTF-8 as tokens: for a model of any language that begins from nothing."""

    name, size, end = "bytes", 256, 0  # no text has a zero byte

    def encode(self, text: str) -> Tokens:
        """Return the bytes of a text."""
        return np.frombuffer(text.encode(), np.uint8)

    def decode(self, tokens: Sequence[int]) -> str:
        """Return the text of some bytes; wrong ones become U+FFFD."""
        return bytes(tokens).decode(errors="replace")


def tokenize(texts: Iterable[Iterable[str]], tokenizer: Tokenizer) -> Iterator[Tokens]:
    """Yield the tokens of texts, each followed by ``tokenizer.end``.

    Args:
        texts: each in parts, as `read_text` yields it.
        tokenizer: see there.
    """
    dtype = np.min_scalar_type(tokenizer.size - 1)
    for text in texts:
        for part in text:
            yield np.asarray(tokenizer.encode(part), dtype)
        yield np.array([tokenizer.end], dtype)


def load_tokens(files: Sequence[Path], encoding: str, tokenizer: Tokenizer, cache: Path) -> Tokens:
    """Return the tokens of text files; those of large ones are kept in a file, and mapped.

    Where several processes begin at once, let one of them call this first.

    Args:
        files: from `find_texts`.
        encoding: see `read_text`.
        tokenizer: see there.
        cache: the folder for tokens of more than a few megabytes of text.

    Raises:
        DataError: a text cannot be read, or the tokens cannot be written.
    """
    parts = tokenize((read_text(file, encoding) for file in files), tokenizer)
    states = [file.stat() for file in files]
    if sum(state.st_size for state in states) <= SMALL:
        return np.concatenate(list(parts))
    known = [
        (_lasting_name(file), state.st_size, state.st_mtime_ns)
        for file, state in zip(files, states, strict=True)
    ]
    key = hashlib.sha256(repr((tokenizer.name, encoding, known)).encode()).hexdigest()[:16]
    path = cache / f"{key}.tokens"
    if not path.exists():
        _write(path, parts)
    return np.memmap(path, np.min_scalar_type(tokenizer.size - 1), "r")


def _lasting_name(file: Path) -> str:
    """Return the path of a file; in staged data without the part that changes with each job."""
    staged = os.environ.get("HPC_DL_DATA")
    if staged and file.absolute().is_relative_to(staged):
        return str(file.absolute().relative_to(Path(staged).parent))
    return str(file.resolve())


def _write(path: Path, parts: Iterable[Tokens]) -> None:
    """Write tokens; other processes see the whole file or none."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, (part.data for part in parts), durable=False, several_writers=True)
    except OSError as error:
        raise DataError(
            f"{path.parent}: the tokens of the texts cannot be written ({error.strerror}); set "
            "XDG_CACHE_HOME to a folder with more space"
        ) from error


class Windows:
    """Pieces of a text by number, and for each token of them the one that follows.

    It has the methods of ``Images``, so that samplers and loops take it, too.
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
        """Cut a text into windows.

        Args:
            tokens: the text.
            segments: the parts of it to use, as (begin, end).
            length: of a window, in tokens.
            classes: the number of different tokens.
            seed: cut at other places in each epoch, by this seed; None: always at the same.
            most: use only so many windows, from everywhere in the text.
        """
        self.classes, self.length = classes, length
        self._tokens, self._seed = tokens, seed
        places = np.array(segments, np.int64).reshape(-1, 2)
        self._begins, room = places[:, 0], places[:, 1] - places[:, 0] - 1  # one follows the last
        counts = np.maximum(room // length, 0)
        if seed is not None:  # leave room to shift, unless that would leave nothing
            counts = np.maximum(counts - 1, np.minimum(counts, 1))
        self._spare = room - counts * length
        self._ends = np.cumsum(counts)
        self._all = int(self._ends[-1]) if len(counts) else 0
        self._count = self._all if most is None else min(self._all, most)

    def __len__(self) -> int:
        """Return the number of windows."""
        return self._count

    def batch(self, indices: Indices, epoch: int = 0) -> Batch:
        """Return some windows, and the tokens that follow: both (batch, length)."""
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
    """Windows of a text for training, and others for the test."""

    train: Windows
    test: Windows


def split_text(
    tokens: Tokens, length: int, classes: int, seed: int, most_tested: int | None = None
) -> Corpus:
    """Cut a text into windows for training and for the test.

    Args:
        tokens: the text.
        length: of a window, in tokens.
        classes: the number of different tokens.
        seed: of the places at which the training text is cut in each epoch.
        most_tested: test on so many windows at most, from everywhere in the test text; None: on
            as many as have a quarter of a million tokens.
    """
    train, test = [], []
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
