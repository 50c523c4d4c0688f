"""Reader for Parquet files, including the images and class names of Hugging Face datasets."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.lazy import require
from hpc_dl.data.packing.columns import Found
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.readers.arrow import MergedColumns, batch_rows, distinct, rows_of
from hpc_dl.data.packing.rows import Row
from hpc_dl.data.packing.source import grouped, leave_out
from hpc_dl.data.packing.splits import split_in
from hpc_dl.data.packing.tables import Chunk, Table
from hpc_dl.data.packing.values import naming_memory_errors, too_large
from hpc_dl.errors import DataError


class RowGroup(NamedTuple):
    """The smallest part of a file that can be read independently."""

    number: int
    before: int
    """The number of rows before it in the file."""
    rows: int
    bytes: int
    decoded: int
    """Its size after decompression."""


class ParquetRows(NamedTuple):
    """Reads row groups of one file."""

    path: str
    groups: Sequence[RowGroup]
    found: Mapping[str, Found]

    def __call__(self, names: Sequence[str]) -> Iterator[Row]:
        """Yield the rows, with the given columns."""
        read = 0
        with _open(self.path) as file:
            names = [name for name in names if name in file.schema_arrow.names]
            for group in self.groups:
                size = batch_rows(group.rows, group.decoded)
                batches = file.iter_batches(size, [group.number], names, use_threads=False)
                # The name "a.b" also selects the field b of a struct a.
                rows = (
                    row for batch in batches for row in rows_of(batch.select(names), self.found)
                )
                for count, values in enumerate(rows, 1):
                    done = read + group.bytes * count // group.rows
                    yield Row(self.path, group.before + count, values, done)
                read += group.bytes


@contextmanager
def _open(path: str) -> Iterator[Any]:
    pyarrow = require("pyarrow", "reading Parquet files", "hpc_dl[parquet]")
    parquet = require("pyarrow.parquet", "reading Parquet files", "hpc_dl[parquet]")
    try:
        # pyarrow would take some file names for URIs.
        with open(path, "rb") as opened, naming_memory_errors(path):
            load = partial(
                parquet.ParquetFile,
                opened,
                buffer_size=1 << 20,
                pre_buffer=False,
                page_checksum_verification=True,
            )
            file = load()
            # Spark's INT96 times are in microseconds, and may be out of range for nanoseconds.
            if any(key.startswith(b"org.apache.spark") for key in file.metadata.metadata or ()):
                file = load(metadata=file.metadata, coerce_int96_timestamp_unit="us")
            yield file
    except (pyarrow.ArrowException, OSError, UnicodeDecodeError) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise DataError(f"{path}: cannot be read ({error.strerror})") from error
        raise DataError(
            f"{path} is truncated, corrupt or not a Parquet file ({str(error).strip()}); copy or "
            "download it again"
        ) from error


def _row_groups(path: str, file: Any, options: PackOptions) -> list[RowGroup]:
    """Return the row groups with rows. The total in a file's footer is not always right."""
    groups = []
    before = 0
    for number in range(file.num_row_groups):
        group = file.metadata.row_group(number)
        size = sum(group.column(n).total_compressed_size for n in range(group.num_columns))
        if rows := group.num_rows:
            if group.total_byte_size // rows > options.max_sample_size and not options.column:
                where = f"{path}, row {before + 1}"
                if rows > 1:
                    where += f" to {before + rows} on average"
                raise DataError(too_large(where, group.total_byte_size // rows, options))
            groups.append(RowGroup(number, before, rows, size, group.total_byte_size))
        before += rows
    return groups


def _column(file: Any, groups: Sequence[RowGroup], name: str) -> Iterator[Any]:
    for group in groups if name in file.schema_arrow.names else ():
        decoded = sum(chunk.total_uncompressed_size for chunk in _chunks(file, group, name))
        size = max(1, min(1 << 16, (1 << 22) * group.rows // max(1, decoded)))
        for batch in file.iter_batches(size, [group.number], [name], use_threads=False):
            yield batch.column(name)


def _chunks(file: Any, group: RowGroup, name: str) -> list[Any]:
    """Return the metadata of a column's leaves in a row group."""
    metadata = file.metadata.row_group(group.number)
    chunks = map(metadata.column, range(metadata.num_columns))
    return [chunk for chunk in chunks if f"{chunk.path_in_schema}.".startswith(f"{name}.")]


def _may_have_nulls(file: Any, groups: Sequence[RowGroup], name: str) -> bool:
    found = (chunk.statistics for group in groups for chunk in _chunks(file, group, name))
    return any(each is None or not each.has_null_count or each.null_count for each in found)


def _report_partitions(files: Sequence[str], found: Mapping[str, Found]) -> None:
    folders = {part for file in files for part in Path(file).parts[:-1]}
    names = {part.partition("=")[0] for part in folders if "=" in part and not split_in(part)}
    for name in sorted(names - set(found)):
        reason = (
            "it is only in the names of directories; to keep it, write the table without partitions"
        )
        leave_out("column", name, reason)


def read_parquet(files: Sequence[str], options: PackOptions) -> Table:
    """Describe the columns and the row groups of Parquet files.

    Raises:
        DataError: A file is corrupt, its rows are too large, or the files' columns differ.
        MissingComponentError: pyarrow is not installed.
    """
    schema, groups = MergedColumns(), dict[str, list[RowGroup]]()
    for path in files:
        with _open(path) as file:
            groups[path] = own = _row_groups(path, file, options)
            if own:
                read, nulls = partial(_column, file, own), partial(_may_have_nulls, file, own)
                schema.add(path, file.schema_arrow, read, nulls)
    _report_partitions(files, schema.found)

    def pieces(name: str) -> Iterator[Any]:
        for path in files:
            with _open(path) as file:
                yield from _column(file, groups[path], name)

    chunks = [
        Chunk(path, ParquetRows(path, some, schema.found), sum(group.bytes for group in some))
        for path in files
        for some in grouped(groups[path], lambda group: group.bytes, options.part_bytes)
    ]
    return Table(schema.found, chunks, lambda name: distinct(pieces(name)), schema.finish())
