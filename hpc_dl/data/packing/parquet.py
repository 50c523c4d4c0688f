"""Parquet files, with the images and class names that Hugging Face's data sets keep in them."""

import json
import logging
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.data.listing import shortened
from hpc_dl.data.packing.columns import (
    MOST_CLASSES,
    Found,
    choose_columns,
    make_fields,
    text_column,
)
from hpc_dl.data.packing.formats import by_split, find_files, split_in
from hpc_dl.data.packing.options import Options
from hpc_dl.data.packing.rows import Row, Rows
from hpc_dl.data.packing.source import Item, Source, grouped, make_part
from hpc_dl.data.packing.text import find_tokenizer
from hpc_dl.data.packing.values import is_image
from hpc_dl.errors import DataError, MissingComponentError

log = logging.getLogger("hpc_dl")

#: Rows that become Python objects at once.
_BATCH = 64


class RowGroup(NamedTuple):
    """The smallest part of a file that can be read by itself."""

    path: str
    number: int
    before: int
    """The rows of the file before it."""
    rows: int
    bytes: int


class ParquetReader(NamedTuple):
    """Reads row groups of one file."""

    groups: Sequence[RowGroup]
    rows: Rows

    def __call__(self) -> Iterator[Item]:
        """Yield the samples."""
        return self.rows.samples(self._rows())

    def _rows(self) -> Iterator[Row]:
        joined, read = self.rows.joined, 0
        names = [field.source for field in self.rows.fields] if joined is None else [joined]
        with _open(self.groups[0].path) as file:
            names = [name for name in names if name in file.schema_arrow.names]
            for group in self.groups:
                batches = file.iter_batches(_BATCH, [group.number], names, use_threads=False)
                rows = (values for batch in batches for values in batch.to_pylist())
                for count, values in enumerate(rows, 1):
                    done = read + group.bytes * count // group.rows
                    yield Row(group.path, group.before + count, values, done)
                read += group.bytes


@contextmanager
def _open(path: str) -> Iterator[Any]:
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError as error:
        raise MissingComponentError(
            "Parquet files are read by the package pyarrow, which is not installed; "
            "run `pip install 'hpc_dl[parquet]'`"
        ) from error
    try:
        # Given a name, pyarrow would take some for addresses.
        with open(path, "rb") as opened:
            yield pyarrow.parquet.ParquetFile(
                opened, buffer_size=1 << 20, pre_buffer=False, page_checksum_verification=True
            )
    except (pyarrow.ArrowException, OSError, UnicodeDecodeError) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise DataError(f"{path}: cannot be read ({error.strerror})") from error
        raise DataError(
            f"{path} is cut off, damaged or no Parquet file ({str(error).strip()}); copy or "
            "download it again"
        ) from error


def _features(schema: Any) -> dict[str, Any]:
    """Return what Hugging Face's library says about the columns."""
    try:
        features = json.loads(schema.metadata[b"huggingface"])["info"]["features"]
        return {name: each for name, each in features.items() if isinstance(each, dict)}
    except (TypeError, KeyError, ValueError, AttributeError):
        return {}


def _found(file: Any, name: str, kind: Any, feature: dict[str, Any]) -> Found:
    from pyarrow import types

    kind = kind.value_type if types.is_dictionary(kind) else getattr(kind, "storage_type", kind)
    if feature.get("_type") == "Image":
        return Found("image")
    if types.is_integer(kind) or types.is_boolean(kind):
        return Found("integer", tuple(map(str, feature.get("names") or ())))
    if types.is_floating(kind):
        return Found("float")
    if "string" in str(kind).partition("<")[0]:
        return Found("text")
    is_file = types.is_struct(kind) and {each.name for each in kind} == {"bytes", "path"}
    if is_file or "binary" in str(kind).partition("<")[0]:
        first = next(file.iter_batches(_BATCH, columns=[name]), None)
        values = [] if first is None else first.column(0).drop_null().to_pylist()
        contents = [value["bytes"] if is_file else value for value in values]
        return Found("image" if any(each and is_image(each) for each in contents) else "bytes")
    inner = kind.value_type if "list" in str(kind).partition("<")[0] else None
    while inner is not None and types.is_fixed_size_list(inner):
        inner = inner.value_type
    if inner is not None and (types.is_integer(inner) or types.is_floating(inner)):
        integer = "uint" if types.is_unsigned_integer(inner) else "int"
        number = "float" if types.is_floating(inner) else integer
        return Found("array", dtype=f"{number}{inner.bit_width}")
    return Found("json")


def _survey(path: str, found: dict[str, Found], first: dict[str, str]) -> list[RowGroup]:
    """Add the columns of a file to those that were found, and return its row groups."""
    from pyarrow import types

    with _open(path) as file:
        features = _features(file.schema_arrow)
        for each in file.schema_arrow if file.metadata.num_rows else ():
            if types.is_null(each.type) or each.name.startswith("__index_level_"):  # of pandas
                continue
            own = _found(file, each.name, each.type, features.get(each.name, {}))
            other = found.setdefault(each.name, own)
            first.setdefault(each.name, path)
            if {own.type, other.type} == {"integer", "float"}:  # pandas, where values are missing
                found[each.name] = Found("float")
            elif own != other and {own.type, other.type} != {"image", "bytes"}:
                raise DataError(
                    f"the column {each.name} has {_describe(other)} in {first[each.name]}, but "
                    f"{_describe(own)} in {path}; pack the files of one data set"
                )
        groups, before = [], 0
        for number in range(file.num_row_groups):
            group = file.metadata.row_group(number)
            size = sum(group.column(n).total_compressed_size for n in range(group.num_columns))
            groups.append(RowGroup(path, number, before, group.num_rows, size))
            before += group.num_rows
        return [group for group in groups if group.rows]


def _describe(found: Found) -> str:
    if found.classes:
        return f"the classes {shortened(found.classes)}"
    return f"the type {found.dtype or found.type}"


def _values(paths: Sequence[str], name: str) -> set[Any]:
    values: set[Any] = set()
    for path in paths:
        with _open(path) as file:
            for batch in file.iter_batches(
                columns=[name] if name in file.schema_arrow.names else []
            ):
                if batch.num_columns and len(values) <= MOST_CLASSES:
                    found = batch.column(0).to_pylist()
                    values.update(str(v) if isinstance(v, list | dict) else v for v in found)
    return values


def _listed_classes(feature: Any) -> list[str]:
    """Return the class names of a column that has a list of classes in each row."""
    inner = feature.get("feature") if isinstance(feature, dict) else None
    return list(map(str, inner.get("names") or ())) if isinstance(inner, dict) else []


def _warn_of_partitions(source: Path, files: Sequence[str], found: dict[str, Found]) -> None:
    folders = {part for file in files for part in Path(os.path.relpath(file, source)).parts[:-1]}
    names = {part.partition("=")[0] for part in folders if "=" in part and not split_in(part)}
    for name in sorted(names - set(found)):
        log.warning(
            "the column %s is only in the names of folders, and is left out; to keep it, write "
            "the table without partitions",
            name,
        )


def open_parquet(source: Path, options: Options) -> Source:
    """Find the files of all splits, their columns and their classes.

    Raises:
        DataError: there are none, one is damaged, or their columns differ.
        OptionError: a column is named that they do not have.
        MissingComponentError: pyarrow is not installed.
    """
    files = find_files(source, "parquet")
    with _open(files[0]) as file:
        features = _features(file.schema_arrow)
    found, first = dict[str, Found](), dict[str, str]()
    groups = {path: _survey(path, found, first) for path in files}
    if not found:
        raise DataError(f"{source} has no samples; give a Parquet file with rows")
    _warn_of_partitions(source, files, found)
    columns = choose_columns(found, options)
    joined = text_column(columns, options)
    fields = make_fields(found, columns, lambda name: _values(files, name), options)
    tokenizer = find_tokenizer(options.tokenizer, options.end_token) if options.tokenizer else None
    rows = Rows(fields, options, tokenizer, joined)
    parts = [
        make_part(split, ParquetReader(some, rows), sum(each.bytes for each in some), [path])
        for split, paths in by_split(source, files, options.split).items()
        for path in paths
        for some in grouped(groups[path], lambda group: group.bytes, options.part_bytes)
    ]
    made = rows.source(parts)
    # A list of classes is an array, and only columns of the type ``class`` have names.
    listed = {name: names for name in columns if (names := _listed_classes(features.get(name)))}
    return replace(made, details={**made.details, "classes": listed}) if listed else made
