"""Tokenize text files and tables for training, with the readers of ``hpc-dl data pack``.

Large results are cached on disk and memory-mapped.
"""

import hashlib
import json
import logging
import os
import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from hpc_dl.cluster.launcher_env import real_path
from hpc_dl.core.files import replace_file
from hpc_dl.core.hub import tokenizer_files
from hpc_dl.core.retries import retry
from hpc_dl.data.images import Batch, Indices
from hpc_dl.data.listing import shortened
from hpc_dl.data.packing.conversations import Conversations
from hpc_dl.data.packing.formats import FILE_ENDINGS, is_documentation, text_format
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.readers.arrow import read_arrow
from hpc_dl.data.packing.readers.csv_tables import read_csv
from hpc_dl.data.packing.readers.json_lines import parse_line, read_json
from hpc_dl.data.packing.readers.parquet import read_parquet
from hpc_dl.data.packing.rows import Row, as_text
from hpc_dl.data.packing.source import Skipped
from hpc_dl.data.packing.splits import split_of
from hpc_dl.data.packing.tables import Table, splits_in, table_schema
from hpc_dl.data.packing.workers import Workers
from hpc_dl.data.text.chat import Example, chat_encoder
from hpc_dl.data.text.files import find_texts, is_json_lines, read_span, read_text, whole_file
from hpc_dl.data.text.schema import Schema
from hpc_dl.data.text.sequences import GROUP, as_batch, best_fit, join, truncated
from hpc_dl.data.text.tokens import MOST_TESTED, TEST_PART, Corpus, Tokenizer, Tokens, tokenize
from hpc_dl.errors import DataError, OptionError

log = logging.getLogger("hpc_dl")

#: Up to this many bytes of text, each process tokenizes without a cache.
SMALL = 4_000_000
_READERS = {"csv": read_csv, "parquet": read_parquet, "arrow": read_arrow}
#: It increases when the same rows give other examples, so that an earlier cache is not used.
_EXAMPLES_VERSION = 2
#: Fields that hold the document of a row in runs of earlier versions, in order of preference.
_TEXT_FIELDS: tuple[str, ...] = ("text", "content")


@dataclass
class Counts:
    """Counts of the conversations that were read, truncated and dropped."""

    truncated: int = 0
    dropped: int = 0
    """Examples whose answers all start beyond the sequence length."""
    first_long: str = ""
    """The first row that is truncated or dropped."""
    longest: int = 0
    broken: int = 0
    trained_tokens: int = 0
    template: str | None = None
    unused_columns: list[str] = field(default_factory=list)


class Examples(NamedTuple):
    """Tokenized conversations, one after the other."""

    values: NDArray[np.uint32]
    """Each token ID times two, plus one if the token is trained."""
    ends: NDArray[np.int64]
    """For each example, its end in ``values`` and the number of its row."""
    counts: Counts

    def example(self, number: int) -> Example:
        """Return an example."""
        values = self.values[self.ends[number - 1, 0] if number else 0 : self.ends[number, 0]]
        return Example(values >> 1, (values & 1).astype(np.bool_))


class ExampleSequences:
    """Sequences of packed examples, in the format of `hpc_dl.data.text.sequences`."""

    def __init__(
        self, examples: Examples, chosen: Indices, tokenizer: Tokenizer, length: int, packs: bool
    ):
        """Pack the ``chosen`` examples, or else give each its own sequence."""
        self.classes, self.length, self.examples = tokenizer.size, length, len(chosen)
        self._source = examples
        self._end = tokenizer.end
        self._packs = packs
        self._order = chosen.copy()
        sizes = [] if packs else [1] * len(chosen)
        lengths = np.diff(examples.ends[:, 0], prepend=0)
        for begin in range(0, len(chosen) if packs else 0, GROUP):
            group = chosen[begin : begin + GROUP]
            sequences = best_fit(lengths[group].tolist(), length)
            self._order[begin : begin + GROUP] = group[list(chain.from_iterable(sequences))]
            sizes += map(len, sequences)
        self._bounds = np.cumsum([0, *sizes])
        ends = np.cumsum(np.r_[0, lengths[self._order]])
        self.token_counts: Indices = np.diff(ends[self._bounds])
        """The number of tokens in each sequence, without its padding."""

    def __len__(self) -> int:
        """Return the number of sequences."""
        return len(self._bounds) - 1

    def batch(self, indices: Indices, epoch: int = 0) -> Batch:
        """Return sequences with their positions and labels."""
        found = np.empty((len(indices), 3, self.length), np.int64)
        for sequence, index in zip(found, indices, strict=True):
            numbers = self._order[self._bounds[index] : self._bounds[index + 1]]
            sequence[:] = join([*map(self._source.example, numbers)], self.length, self._end)
        return as_batch(found, self._packs)


def split_examples(
    examples: Examples, tokenizer: Tokenizer, length: int, packs: bool, most_tested: int | None
) -> Corpus:
    """Hold out every tenth row, or fewer if that would exceed ``most_tested`` full sequences."""
    tokens = MOST_TESTED if most_tested is None else most_tested * length
    every = max(round(1 / TEST_PART), -(-len(examples.values) // tokens))
    is_tested = examples.ends[:, 1] % every == every - 1
    return Corpus(
        ExampleSequences(examples, np.flatnonzero(~is_tested), tokenizer, length, packs),
        ExampleSequences(examples, np.flatnonzero(is_tested), tokenizer, length, packs),
    )


def find_text_files(given: Sequence[Path], options: PackOptions) -> list[Path]:
    """Return the text files and tables among some files and directories; see `find_texts`.

    In a directory with tables, files such as README.md describe the data and are skipped.

    Raises:
        DataError: A directory is divided into splits, all of which would be trained on.
    """
    files = find_texts(given, options.encoding, (*FILE_ENDINGS["parquet"], *FILE_ENDINGS["arrow"]))
    data = [file for file in files if file in given or not is_documentation(str(file))]
    for folder in filter(Path.is_dir, given):
        splits = {f: split_of(folder, str(f)) for f in data if f.is_relative_to(folder)}
        # Among other files, a name such as test_parser.py proves nothing.
        if None not in splits.values() and {*splits.values()} > {"train"}:
            file = next(file for file, split in splits.items() if split != "train")
            raise _held_out(f"{file} is the split {splits[file]}", "pass the files to train on")
    if data and len(data) < len(files) and all(text_format(f, options) != "text" for f in data):
        log.warning("skipped %s", shortened([str(f) for f in sorted({*files} - {*data})]))
        return data
    return files


def load_tokens(files: Sequence[Path], encoding: str, tokenizer: Tokenizer, cache: Path) -> Tokens:
    """Tokenize text files. Large results are cached on disk and memory-mapped.

    Each document is followed by ``tokenizer.end``, and gets no other special token. If several
    processes start together, let one of them call this first.

    Args:
        files: Text files, as returned by `find_texts`, or tables with a column ``text``.
        encoding: See `read_text`.
        tokenizer: The tokenizer to use.
        cache: Cache directory, used for more than a few megabytes of text.

    Raises:
        DataError: A file cannot be read or holds conversations, or the cache cannot be written.
        OptionError: It is not certain which column of a table holds the documents.
    """
    loader = TextLoader(files, PackOptions(encoding=encoding), tokenizer, cache)
    return loader.tokens(start=())


class TextLoader:
    """Tokenizes the documents or the conversations in some files."""

    def __init__(
        self,
        files: Sequence[Path],
        options: PackOptions,
        tokenizer: Tokenizer,
        cache: Path,
        skip_broken: bool = False,
    ):
        """Find the format of each file.

        Args:
            files: The result of `find_text_files`.
            options: How to read them. With ``legacy_tokens``, they are read as before tables were
                supported.
            tokenizer: The tokenizer to use.
            cache: Cache directory, used for more than a few megabytes of text.
            skip_broken: Skip rows that cannot be read, instead of raising `DataError`.
        """
        self._options = replace(options, tokenizer=tokenizer.name)
        self._files = files
        self._tokenizer = tokenizer
        self._cache = cache
        self._skip_broken, self._broken = skip_broken, list[str]()
        self._formats = {} if options.legacy_tokens else {f: text_format(f, options) for f in files}
        self._tables: dict[Path, tuple[Table, Schema]] = {}
        self._splits: set[str] = set()
        self._has_tables = any(format != "text" for format in self._formats.values())
        if self._formats and not self._has_tables:
            options.check_documents(str(files[0]))
            if options.column:
                raise OptionError(f"--column: {files[0]} is not a table; omit it, or pass --format")

    def load(self, start: Sequence[int]) -> Tokens | Examples:
        """Return the tokens of the documents, or the examples, truncated to ``options.length``.

        Args:
            start: The tokens that begin each document.

        Raises:
            DataError: A file or a row cannot be read, or the cache cannot be written.
            OptionError: The meaning of a file is not certain, or the chat template is missing.
        """
        tokens = self._tokens_path(start)
        if not self._has_tables or (tokens is not None and tokens.exists()):
            return self.tokens(start)
        path = self._examples_path()
        if path is None or not path.with_suffix(".json").exists():
            tables = (file for file in self._files if self._formats[file] != "text")
            if self._table(next(tables))[1].text is not None:
                return self.tokens(start)
            index, counts = array("q"), Counts()
            values = self._encode(index, counts)
            if path is None:
                joined = np.concatenate([np.empty(0, np.uint32), *values])
                return Examples(joined, np.array(index).reshape(-1, 2), counts)
            _write(path, (part.data for part in values))
            _write(path.with_suffix(".index"), [index.tobytes()])
            _write(path.with_suffix(".json"), [json.dumps(asdict(counts)).encode()])
        return Examples(
            _map(path, np.uint32),
            _map(path.with_suffix(".index"), np.int64).reshape(-1, 2),
            Counts(**json.loads(path.with_suffix(".json").read_bytes())),
        )

    def tokens(self, start: Sequence[int]) -> Tokens:
        """Return the tokens of all documents, each of which begins with ``start``."""
        parts = tokenize(self._documents(), self._tokenizer, start)
        dtype = np.min_scalar_type(self._tokenizer.size - 1)
        if (path := self._tokens_path(start)) is None:
            return np.concatenate([np.empty(0, dtype), *parts])
        if not path.exists():
            _write(path, (part.data for part in parts))
        return _map(path, dtype) if path.stat().st_size else np.empty(0, dtype)

    def _table(self, file: Path) -> tuple[Table, Schema]:
        if file not in self._tables:
            try:
                if (format := self._formats[file]) == "jsonl":
                    table = read_json([str(file)], self._options, Workers())
                else:
                    table = _READERS[format]([str(file)], self._options)
            except DataError as error:
                if any(flag in str(error) for flag in ("--header", "--decimal", "--max-sample")):
                    raise DataError(f"{error}. That is an option of `hpc-dl data pack`") from error
                raise
            if not table.chunks:
                raise DataError(f"{file} has no rows; remove it")
            self._tables[file] = table, table_schema(table, table.found, self._options)
            self._splits |= splits_in(table)
            if "train" in self._splits and (held_out := self._splits & {"val", "test"}):
                raise _held_out(f"{file} has rows of the split {min(held_out)}", "remove them")
        return self._tables[file]

    def _rows(self, file: Path) -> Iterator[Row]:
        table, schema = self._table(file)
        for chunk in table.chunks:
            yield from chunk.read(schema.columns)

    def _skip(self, reason: str) -> None:
        if not self._skip_broken:
            raise DataError(f"{reason}. --skip-broken drops such rows")
        self._broken.append(reason)

    def _warn_of_skipped(self) -> None:
        if self._broken:
            log.warning(
                "dropped %d broken rows; the first is %s", len(self._broken), self._broken[0]
            )

    def _documents(self) -> Iterator[Iterable[str]]:
        for file in self._files:
            if self._options.legacy_tokens:
                yield from _legacy_documents(file, self._options.encoding)
            elif self._formats[file] == "text":
                yield read_text(file, self._options.encoding)
            elif (column := self._table(file)[1].text) is None:
                raise _mixed(file)
            else:
                for _, number, values, _ in self._rows(file):
                    if isinstance(values, Skipped):
                        self._skip(values.reason)
                    elif column not in values:
                        self._skip(
                            f"{file}, row {number}: has no field {column}; its fields are "
                            f"{', '.join(values)}"
                        )
                    elif values[column] not in (None, ""):
                        yield [as_text(values[column])]
        self._warn_of_skipped()

    def _encode(self, index: "array[int]", counts: Counts) -> Iterator[NDArray[np.uint32]]:
        """Yield the `Examples.values` of each example, and fill in the index and the counts."""
        options = self._options
        encoder = None
        end = 0
        rows = 0
        for file in self._files:
            if self._formats[file] == "text" or self._table(file)[1].text is not None:
                raise _mixed(file)
        for file in self._files:
            table, schema = self._table(file)
            options = replace(options, format=self._formats[file])
            unused = table.found.keys() - {*schema.columns}
            counts.unused_columns = sorted({*counts.unused_columns, *unused})
            for row in self._rows(file):
                where = f"{file}, row {row.number}"
                if encoder is None:
                    path, last = getattr(self._tokenizer, "path", None), self._tokenizer.end
                    encoder = chat_encoder(path, last, options.chat_template, where)
                    counts.template = encoder.template
                found = Conversations(schema, encoder, options).examples(row.values, where)
                if isinstance(found, Skipped):
                    self._skip(found.reason)
                    continue
                for whole in found:
                    example = truncated(whole, options.length)
                    counts.longest = max(counts.longest, len(whole.tokens))
                    if len(whole.tokens) > options.length:
                        counts.first_long = counts.first_long or where
                        if example is None:
                            counts.dropped += 1
                        else:
                            counts.truncated += 1
                    if example is not None:
                        end += len(example.tokens)
                        index.extend((end, rows))
                        counts.trained_tokens += int(example.trained.sum())
                        yield (example.tokens * 2 + example.trained).astype(np.uint32)
                rows += 1
        counts.broken = len(self._broken)
        self._warn_of_skipped()
        if not index and counts.dropped:
            raise DataError(
                f"{counts.first_long}: has nothing to train on, because no answer starts within "
                f"{options.length} tokens, and neither has any other row; the longest needs "
                f"--context {counts.longest}"
            )
        if not index:
            raise DataError(f"no row of {shortened([*map(str, self._files)])} can be trained on")

    def _tokens_path(self, start: Sequence[int]) -> Path | None:
        # Plain text without start tokens has the key that it always had.
        if self._options.legacy_tokens:
            if any(map(is_json_lines, self._files)):
                return self._path(".tokens", "rows")
            return self._path(".tokens")
        if not start and not self._has_tables and not self._options.format:
            return self._path(".tokens")
        options = replace(self._options, length=0)
        return self._path(".tokens", tuple(start), options, self._skip_broken)

    def _examples_path(self) -> Path | None:
        """Return the cache file, whose name depends on all files that may hold the template."""
        path, template = getattr(self._tokenizer, "path", None), self._options.chat_template
        files = [] if path is None else tokenizer_files(path.parent)
        if template is not None and Path(template).exists():
            files += tokenizer_files(Path(template)) or [Path(template)]
        contents = [
            hashlib.sha256(file.read_bytes()).hexdigest() for file in files if file.is_file()
        ]
        return self._path(
            ".examples", _EXAMPLES_VERSION, contents, self._options, self._skip_broken
        )

    def _path(self, suffix: str, *facts: object) -> Path | None:
        """Return the cache file for the files and some facts; None if the files are small."""
        states = [file.stat() for file in self._files]
        if sum(state.st_size for state in states) <= SMALL:
            return None
        known = [
            (_lasting_name(file), state.st_size, state.st_mtime_ns)
            for file, state in zip(self._files, states, strict=True)
        ]
        key = repr((self._tokenizer.name, self._options.encoding, known, *facts))
        return self._cache / (hashlib.sha256(key.encode()).hexdigest()[:16] + suffix)


def _held_out(problem: str, remedy: str) -> DataError:
    return DataError(
        f"{problem}, which would be trained on like the split train; {remedy}, or use `hpc-dl "
        "data pack`, which keeps splits apart"
    )


def _legacy_documents(path: Path, encoding: str) -> Iterator[Iterable[str]]:
    """Yield the documents in a file, each in chunks: the rows of JSON Lines, or else all its text.

    A row's document is its field ``text`` or ``content``, or its only string field. That is a
    guess, so only runs that began with this rule use it.

    Raises:
        DataError: The file cannot be read or decoded, or a row has no such field.
    """
    if not is_json_lines(path):
        yield read_text(path, encoding)
        return
    lines = read_span(whole_file(path, encoding), by_line=True, most=sys.maxsize)
    for number, (line, _) in enumerate(lines, 1):
        where = f"{path}, line {number}"
        if (row := parse_line(line, where)) is None:
            continue
        if isinstance(row, Skipped):
            raise DataError(f"{row.reason}; correct or remove it")
        names = [name for name in _TEXT_FIELDS if name in row][:1]
        names = names or [name for name, value in row.items() if isinstance(value, str)]
        if len(names) != 1 or not isinstance(text := row[names[0]], str | None):
            raise DataError(
                f"{where} has no string field named text; its fields are {', '.join(row)}. Rename "
                "one of them; or `hpc-dl data pack --tokenizer bytes --column NAME` packs any "
                "column for training"
            )
        if text:
            yield [as_text(text)]


def _mixed(file: Path) -> DataError:
    return DataError(
        f"{file} cannot be used with this data: documents and conversations are trained "
        "differently, so pass only files of one kind"
    )


def _lasting_name(file: Path) -> str:
    """Return a file's path, without the job-specific prefix if the file is staged."""
    staged = os.environ.get("HPC_DL_DATA")
    if staged and file.absolute().is_relative_to(staged):
        return str(file.absolute().relative_to(Path(staged).parent))
    return real_path(file)


def _map(path: Path, dtype: DTypeLike) -> NDArray[Any]:
    """Map a cache file into memory, where the ranks of a node share it."""
    try:
        return retry(lambda: np.memmap(path, dtype, "r"), path)
    except OSError as error:
        raise DataError(
            f"{path}: the token cache cannot be mapped into memory ({error.strerror}); set "
            "XDG_CACHE_HOME to a directory on a file system that supports mmap"
        ) from error


def _write(path: Path, parts: Iterable[Any]) -> None:
    """Write a cache file atomically."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, parts, durable=False, several_writers=True)
    except OSError as error:
        raise DataError(
            f"{path.parent}: the token cache cannot be written ({error.strerror}); set "
            "XDG_CACHE_HOME to a directory with more space"
        ) from error
