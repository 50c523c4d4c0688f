"""Turn the rows of a table into samples."""

import base64
import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.data.packed.manifest import EMPTY, Column
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packing.columns import Field, class_name, is_unlabeled
from hpc_dl.data.packing.conversations import COLUMNS, Conversations
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.readers.text import TOKENS, NamedTokenizer, TextFragment, windows
from hpc_dl.data.packing.source import Item, Skipped, Source, SourcePart
from hpc_dl.data.packing.values import (
    BrokenSampleError,
    encode_array,
    naming_memory_errors,
    prepare_image,
    read_file,
    too_large,
)
from hpc_dl.data.text.schema import without_surrogates
from hpc_dl.errors import DataError


class Row(NamedTuple):
    """A row of a table."""

    path: str
    number: int
    """The 1-based line or row number in the file."""
    values: Mapping[str, Any] | Skipped
    done: int
    """See `Item`."""

    @property
    def key(self) -> str:
        """The key of its sample."""
        return f"{os.path.basename(self.path).partition('.')[0]}-{self.number}"


@dataclass(frozen=True)
class RowConverter:
    """Converts the rows of a table to samples."""

    fields: Sequence[Field]
    options: PackOptions
    tokenizer: NamedTokenizer | None
    joined: str | None
    """The column whose texts are joined and cut into samples; None: each row is a sample."""
    conversations: Conversations | None = None
    """If set, it makes the samples."""

    def __repr__(self) -> str:
        if self.conversations is not None:
            return f"Rows({self.conversations!r}, tokenizer={self.tokenizer!r})"
        # Fingerprints of packed datasets contain this, with the class's former name.
        return (
            f"Rows(fields={self.fields!r}, options={self.options!r}, "
            f"tokenizer={self.tokenizer!r}, joined={self.joined!r})"
        )

    @property
    def names(self) -> list[str]:
        """The columns to read."""
        if self.conversations is not None:
            return self.conversations.schema.columns
        return [field.source for field in self.fields] if self.joined is None else [self.joined]

    def source(self, parts: Sequence[SourcePart]) -> Source:
        """Return the `Source` that consists of these parts of the table."""
        details = self.tokenizer.details(self.options) if self.tokenizer else {}
        if self.conversations is not None:
            return Source(COLUMNS, parts, details={**details, **self.conversations.details()})
        if self.joined is not None:
            return Source([TOKENS], parts, details={**details, "length": self.options.length})
        return Source([field.column for field in self.fields], parts, details=details)

    def samples(self, rows: Iterable[Row]) -> Iterator[Item]:
        """Yield the samples of some rows."""
        if self.conversations is not None:
            yield from self.conversations.samples(rows)
            return
        if self.tokenizer is not None and self.joined is not None:
            skipped: list[Item] = []
            yield from windows(self._texts(rows, skipped), self.tokenizer, self.options.length)
            yield from skipped
            return
        for row in rows:
            try:
                found = row.values if isinstance(row.values, Skipped) else self._sample(row)
            except BrokenSampleError as error:
                found = Skipped(str(error))
            except MemoryError:
                with naming_memory_errors(f"{row.path}, row {row.number}"):
                    raise
            yield found, row.done

    def _texts(self, rows: Iterable[Row], skipped: list[Item]) -> Iterator[TextFragment]:
        for row in rows:
            if isinstance(row.values, Skipped):
                skipped.append((row.values, row.done))
            elif text := row.values.get(str(self.joined)):
                yield TextFragment(as_text(text), True, row.key, row.done)

    def _sample(self, row: Row) -> Sample:
        assert not isinstance(row.values, Skipped)
        members = {}
        for field in self.fields:
            value = row.values.get(field.source)
            if value is None or (field.column.type == "class" and is_unlabeled(value)):
                continue
            where = f"{row.path}, row {row.number}, column {field.source}"
            if (kind := field.image or field.column.type) in ("image", "mask"):
                mask = kind == "mask"
                content, where = _image_file(value, row.path, where, self.options)
                ending, content, _ = prepare_image(content, where, self.options, mask)
                members[field.prefix + ending] = content
                continue
            if field.column.type == "bytes" and isinstance(value, dict) and value.get("path"):
                path = image_path(value["path"], row.path)
                value = value.get("bytes") or read_file(path, self.options)
            try:
                members[field.column.suffixes[0]] = self._encode(field, value)
            except (ValueError, TypeError, KeyError, OverflowError) as error:
                raise DataError(
                    f"{where}: {repr(value)[:60]} does not fit the type {field.column.type} "
                    f"({error}); correct it, or specify another type, such as {field.source}:json"
                ) from error
        if (size := sum(map(len, members.values()))) > self.options.max_sample_size:
            raise BrokenSampleError(too_large(f"{row.path}, row {row.number}", size, self.options))
        return Sample(row.key, members or {EMPTY: b""})

    @cached_property
    def _numbers(self) -> dict[str, dict[str, int]]:
        """The number of each class, by column and name."""
        return {f.source: _by_name(f.column) for f in self.fields if f.by_name}

    def _encode(self, field: Field, value: Any) -> bytes:
        match field.column.type:
            case "class" if field.by_name:
                return b"%d" % self._numbers[field.source][class_name(value)]
            case "class" if field.signed:
                return b"1" if value > 0 else b"0"
            case "class" | "integer":
                if isinstance(value, float) and not value.is_integer():
                    raise ValueError("it is not an integer")
                return b"%d" % int(value)
            case "float":
                return json.dumps(float(value)).encode()
            case "text":
                return as_text(value).encode()
            case "tokens" if self.tokenizer is not None and isinstance(value, str):
                return encode_array(self.tokenizer.encode(as_text(value)))
            case "array" | "tokens":
                array = np.asarray(value, field.dtype)
                typed = isinstance(value, np.ndarray | np.generic) and not array.dtype.hasobject
                if array.dtype.kind not in "biuf" and not typed:
                    raise ValueError("it is not an array of numbers")
                return encode_array(array)
            case "bytes":
                content = value["bytes"] if isinstance(value, dict) else value
                content = content.tobytes() if isinstance(content, np.ndarray) else content
                return content if isinstance(content, bytes) else as_text(content).encode()
        return without_surrogates(json.dumps(value, ensure_ascii=False, default=_plain)).encode()


def _by_name(column: Column) -> dict[str, int]:
    return {class_name(name): number for number, name in enumerate(column.classes)}


def image_path(value: str, table: str) -> str:
    """Return the path of a file that a table names, as Windows may have written it."""
    path = os.path.join(os.path.dirname(table), value)
    return path.replace("\\", "/") if "\\" in value and not os.path.exists(path) else path


def _image_file(value: Any, table: str, where: str, options: PackOptions) -> tuple[bytes, str]:
    """Return the content of an image in a table, or of the file that it names; and its name."""
    if isinstance(value, dict):  # as Hugging Face stores it
        value = value.get("bytes") or value.get("path")
    if isinstance(value, str):
        path = image_path(value, table)
        return read_file(path, options), path
    if isinstance(value, np.ndarray) and value.dtype == np.uint8 and value.ndim == 1:
        value = value.tobytes()  # an encoded file, as HDF5 stores it
    if not isinstance(value, bytes):
        raise BrokenSampleError(f"{where}: is neither an image nor the path of one")
    return value, where


def as_text(value: Any) -> str:
    """Return a value of any type as text that UTF-8 can encode."""
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    return without_surrogates(
        value if isinstance(value, str) else json.dumps(value, default=_plain)
    )


def _plain(value: Any) -> Any:
    """Convert what JSON has no type for: bytes to Base64, dates and decimals to text."""
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    return base64.b64encode(value).decode() if isinstance(value, bytes) else str(value)
