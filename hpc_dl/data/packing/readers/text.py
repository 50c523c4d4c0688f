"""Reader for text, which is tokenized and cut into samples of a fixed length."""

import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.core.hub import download, model_folder
from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.source import Item, Source, grouped, make_part
from hpc_dl.data.packing.splits import by_split
from hpc_dl.data.packing.values import encode_array
from hpc_dl.data.text.files import Span, find_texts, out_of_memory, read_span, spans_of
from hpc_dl.data.text.tokens import (
    TOKENIZER_CONFIG,
    Bytes,
    ChunkedEncoder,
    Tokenizer,
    TokenizerFile,
    Tokens,
)
from hpc_dl.data.text.tokens import TOKENIZER_FILE as TOKENIZER_FILE
from hpc_dl.errors import OptionError

TOKENS = Column("tokens", "tokens", ("npy",))
#: End-of-text tokens to try if the tokenizer's configuration names none.
_ENDS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[SEP]")


class NamedTokenizer(NamedTuple):
    """A picklable reference from which a worker loads a tokenizer."""

    path: Path | None
    """None for the byte-level tokenizer."""
    checksum: str
    size: int
    end: int
    start: tuple[int, ...] = ()
    """The tokens that begin each document."""

    def __repr__(self) -> str:
        # Fingerprints of packed datasets contain this, so `start` appears only if it has tokens.
        shown = [f"{name}={x!r}" for name, x in self._asdict().items() if name != "start" or x]
        return f"NamedTokenizer({', '.join(shown)})"

    def encode(self, text: str) -> Tokens:
        """Return the tokens of a text, in the smallest type that holds all tokens."""
        return self.encoder().encode(text, last=True)

    def encoder(self, before: str = "") -> ChunkedEncoder:
        """Return an encoder for one text that arrives in pieces."""
        return ChunkedEncoder(self.load(), before)

    def load(self) -> Tokenizer:
        """Return the tokenizer, which is loaded once per process."""
        return _load(self)

    @property
    def dtype(self) -> np.dtype[Any]:
        """The type of its tokens."""
        return np.min_scalar_type(self.size - 1)

    def details(self, options: PackOptions) -> dict[str, Any]:
        """Return the tokenizer's entry in the manifest."""
        facts = {"checksum": self.checksum, "size": self.size, "end": self.end}
        start = {} if options.legacy_tokens else {"start": list(self.start)}
        return {"tokenizer": {"name": options.tokenizer, **facts, **start}}


@cache
def _load(named: NamedTokenizer) -> Tokenizer:
    return Bytes() if named.path is None else TokenizerFile(named.path, named.size, named.end)


def find_tokenizer(name: str, end_token: str | None) -> NamedTokenizer:
    """Resolve ``bytes``, a ``tokenizer.json``, a directory with one, or a Hugging Face Hub model.

    Raises:
        OptionError: The tokenizer is not found, or its end-of-text token is unknown.
        DataError: Its file is corrupt.
    """
    if name == Bytes.name:
        if end_token is not None:
            raise OptionError("--tokenizer bytes always ends a text with token 0; omit --end-token")
        return NamedTokenizer(None, Bytes.name, Bytes.size, Bytes.end)
    path = Path(name) / TOKENIZER_FILE if Path(name).is_dir() else Path(name)
    path = path.absolute() if Path(name).exists() else _download(name)
    tokenizer = TokenizerFile(path, 0, 0)
    vocabulary = tokenizer.vocabulary()
    ends = [end_token] if end_token is not None else [*_configured_ends(path), *_ENDS]
    end = next((vocabulary[token] for token in ends if token in vocabulary), None)
    if end is None:
        raise OptionError(
            f"the tokenizer {name} has no token {' or '.join(ends)}; specify its end-of-text "
            "token with --end-token"
        )
    found = NamedTokenizer(path, tokenizer.name, max(vocabulary.values()) + 1, end, tokenizer.start)
    found.load()  # Load it now, so that the time estimate excludes loading.
    return found


def pack_tokenizer(options: PackOptions) -> NamedTokenizer:
    """Return the tokenizer that the options of a pack name; see `find_tokenizer`."""
    found = find_tokenizer(str(options.tokenizer), options.end_token)
    return found._replace(start=()) if options.legacy_tokens else found


def with_chat_template(tokenizer: NamedTokenizer, options: PackOptions) -> Path | None:
    """Return the file of a tokenizer, after downloading the files that belong beside it."""
    if tokenizer.path is None or Path(str(options.tokenizer)).exists():
        return tokenizer.path
    return model_folder(str(options.tokenizer)) / TOKENIZER_FILE


def _configured_ends(path: Path) -> list[str]:
    try:
        config = json.loads(path.with_name(TOKENIZER_CONFIG).read_bytes())
        tokens = [config[key] for key in ("eos_token", "sep_token") if config.get(key)]
        return [str(token["content"] if isinstance(token, dict) else token) for token in tokens]
    except (OSError, ValueError, KeyError, AttributeError):  # the usual names are tried
        return []


def _download(name: str) -> Path:
    problem = f"--tokenizer {name} is not `bytes` or a file"
    remedy = f"pass the path of a {TOKENIZER_FILE}"
    path = download(name, TOKENIZER_FILE, problem, remedy)
    with suppress(OptionError):  # Not every model has a configuration.
        download(name, TOKENIZER_CONFIG, problem, remedy)
    return path


class TextFragment(NamedTuple):
    """A consecutive fragment of a document."""

    text: str
    last: bool
    key: str
    """The key of the samples that start in this fragment."""
    done: int
    """See `Item`."""


def windows(
    pieces: Iterable[TextFragment], tokenizer: NamedTokenizer, length: int, before: str = ""
) -> Iterator[Item]:
    """Yield samples of ``length`` tokens. The end token follows each text, and pads the last one.

    Each text begins with ``tokenizer.start``. If the first piece continues a text, ``before`` is
    what precedes it.
    """
    waiting, count, key, number, done = list[Tokens](), 0, "", 0, 0
    encoder, is_first = tokenizer.encoder(before), not before
    for piece in pieces:
        key = key if count else piece.key
        if is_first:
            waiting.append(np.array(tokenizer.start, tokenizer.dtype))
            count += len(tokenizer.start)
        is_first = piece.last
        try:
            waiting.append(encoder.encode(piece.text, piece.last))
            count += len(waiting[-1]) + piece.last
            if piece.last:
                encoder = tokenizer.encoder()
                waiting.append(np.array([tokenizer.end], tokenizer.dtype))
            if count >= length:
                waiting = [np.concatenate(waiting)]
        except MemoryError:
            raise out_of_memory("row {2} of {0}".format(*piece.key.rpartition("-"))) from None
        if count >= length:
            tokens, full = waiting[0], count // length
            for n, window in enumerate(tokens[: full * length].reshape(full, length), 1):
                read = done + (piece.done - done) * n // full
                yield Sample(f"{key}-{number}", {"npy": encode_array(window)}), read
                key, number = piece.key, number + 1
            waiting, count, done = [tokens[full * length :]], count % length, piece.done
    tokens = np.concatenate([*waiting, encoder.encode("", last=True)])
    if len(tokens):
        filling = np.full(-len(tokens) % length, tokenizer.end, tokenizer.dtype)
        for n, window in enumerate(np.concatenate([tokens, filling]).reshape(-1, length), number):
            yield Sample(f"{key}-{n}", {"npy": encode_array(window)}), piece.done


class TextReader(NamedTuple):
    """Reads spans of text files."""

    spans: list[Span]
    tokenizer: NamedTokenizer
    length: int

    def __call__(self) -> Iterator[Item]:
        """Yield the samples."""
        before = "\n" if self.spans[0].begin else ""  # spans are whole lines
        return windows(self._pieces(), self.tokenizer, self.length, before)

    def _pieces(self) -> Iterator[TextFragment]:
        before = 0
        for span in self.spans:
            key = f"{Path(span.path).stem}-{span.begin}"
            for text, done in read_span(span, by_line=False):
                yield TextFragment(text, False, key, before + done)
            before += span.bytes
            if span.last:
                yield TextFragment("", True, key, before)


def open_text(source: Path, options: PackOptions) -> Source:
    """Find the text files of all splits.

    Raises:
        DataError: There are none.
        OptionError: No tokenizer is named.
    """
    if options.tokenizer is None:
        raise OptionError(
            f"{source} is text; to pack it as tokens, pass a tokenizer, such as --tokenizer "
            "openai-community/gpt2, --tokenizer tokenizer.json or --tokenizer bytes. For one "
            "sample per .txt file, with directories as classes, pass --format files"
        )
    files = list(map(str, find_texts([source], options.encoding)))
    tokenizer = pack_tokenizer(options)
    parts = []
    for split, paths in by_split(source, files, options.split, by_majority=True).items():
        spans = (s for path in paths for s in spans_of(path, options.encoding, options.part_bytes))
        for group in grouped(spans, lambda span: span.bytes, options.part_bytes):
            read, size = TextReader(group, tokenizer, options.length), sum(s.bytes for s in group)
            parts.append(make_part(split, read, size, (span.path for span in group)))
    details = {**tokenizer.details(options), "length": options.length}
    return Source([TOKENS], parts, details=details, tokenizer_file=tokenizer.path)
