"""Convert outputs to Arrow tables, compare them, and write them as Parquet."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import is_bfloat16, is_half
from hpc_dl.errors import DataError
from hpc_dl.prediction import outputs
from hpc_dl.prediction.outputs import Column, Outputs, map_arrays, name_of

#: The column that holds each sample's position in the dataset.
INDEX = "index"
#: The difference that counts as rounding, relative to the largest value of a batch. A float32
#: output may have been computed with TF32, which has the precision of float16.
TOLERANCE = 1e-3
HALF_TOLERANCE = 3e-2
#: Numbers that a model has computed rarely repeat, and hardly compress. Encoding more than the
#: default of 1,024 values at a time saves a third of the time.
_PARQUET_OPTIONS = {
    "use_dictionary": False,
    "compression": "none",
    "write_statistics": [INDEX],
    "write_batch_size": 1 << 16,
}
_CONVERSION_ERRORS = (pa.ArrowException, TypeError, ValueError, OverflowError)


def column_name(path: outputs.Path) -> str:
    """Return the name of an output's column.

    >>> [column_name(path) for path in [(), (1,), ("logits",), ("hidden", 2)]]
    ['output', 'output_1', 'logits', 'hidden_2']
    """
    keys = path if path and isinstance(path[0], str) else ("output", *path)
    return "_".join(map(str, keys))


def check_names(first: Outputs) -> None:
    """Raise a `DataError` unless every output gets a column of its own."""
    taken = {INDEX: "the positions of the samples"}
    for path in first.columns:
        name = column_name(path)
        if name in taken:
            raise DataError(
                f"predict(): the column {name!r} would hold both {taken[name]} and "
                f"{name_of(path)}; give that output another key"
            )
        taken[name] = name_of(path)


def to_table(batches: Sequence[Outputs], schema: pa.Schema | None = None) -> pa.Table:
    """Return the outputs of consecutive batches, with types at least as wide as ``schema``'s.

    The type of a list follows from its entries, so it may widen: from null to text, or from
    integers to floats.

    Raises:
        DataError: Arrow has no type for an output, or no common one.
    """
    arrays = {}
    for path in batches[0].columns:
        name = column_name(path)
        known = None if schema is None else schema.field(name).type
        try:
            arrays[name] = _to_arrow([x.columns[path] for x in batches], known)
        except _CONVERSION_ERRORS as error:
            if len(batches) > 1:  # Find the batch that is at fault.
                for batch in batches:
                    schema = to_table([batch], schema).schema
            raise DataError(
                f"predict(): {name_of(path)} of batch {batches[0].number} cannot be written to "
                f"Parquet ({error}); return real numbers, text or bytes, or lists and dicts of "
                "these, with the same types in every batch"
            ) from error
    return pa.table(arrays)


def _to_arrow(columns: Sequence[Column], known: pa.DataType | None) -> pa.Array:
    if isinstance(columns[0], list):
        array = pa.array([map_arrays(x, _as_entry) for column in columns for x in column])
    else:
        array = _from_arrays([np.asarray(column) for column in columns])
    if known is not None and array.type != known:
        schemas = [pa.schema([("", known)]), pa.schema([("", array.type)])]
        array = array.cast(pa.unify_schemas(schemas, promote_options="permissive").field(0).type)
    if array.type != known:  # Parquet lacks some of Arrow's types, such as an empty struct.
        pq.write_table(pa.table({"": array[:1]}), pa.BufferOutputStream())
    return array


def _storable(array: Array) -> Array:
    return array.astype(np.float32) if is_bfloat16(array.dtype) else array


def _as_entry(array: Array) -> Any:
    """Convert an array within a list to what `pa.array` accepts: one dimension at most."""
    array = _storable(np.asarray(array))
    if array.ndim > 1:
        return [_as_entry(row) for row in array]
    return array if array.ndim else array[()]


def _from_arrays(arrays: Sequence[Array]) -> pa.Array:
    """Join batches into nested lists, whose lengths may vary, without a loop over the samples."""
    joined = pa.array(_storable(np.concatenate([x.reshape(-1) for x in arrays])))
    if isinstance(joined, pa.ChunkedArray):
        joined = joined.combine_chunks()
    shapes = np.array([x.shape for x in arrays], np.int64)
    for axis in reversed(range(1, shapes.shape[1])):
        lengths = np.repeat(shapes[:, axis], shapes[:, :axis].prod(axis=1))
        joined = pa.LargeListArray.from_arrays(np.concatenate([[0], lengths.cumsum()]), joined)
    return joined


def common_schema(schemas: Iterable[bytes]) -> pa.Schema:
    """Return the schema to which tables with these serialized schemas can all be cast.

    Raises:
        DataError: There is none.
    """
    distinct = [read_schema(x) for x in dict.fromkeys(schemas)]
    try:
        return pa.unify_schemas(distinct, promote_options="permissive")
    except _CONVERSION_ERRORS as error:
        raise _no_common_type(error) from error


def _no_common_type(error: Exception) -> DataError:
    return DataError(
        f"predict(): the entries of an output have different types in different batches ({error}); "
        "return the same types for all, and use another directory"
    )


def read_schema(data: bytes) -> pa.Schema:
    """Return the schema that `schema_bytes` has serialized."""
    return pa.ipc.read_schema(pa.py_buffer(data))


def schema_bytes(schema: pa.Schema) -> bytes:
    """Serialize a schema."""
    return bytes(schema.remove_metadata().serialize())


def write_parquet(path: Path, parts: Iterable[pa.Table], schema: pa.Schema, index: int) -> None:
    """Write tables as the row groups of a file, and number their rows from ``index``."""
    indexed = schema.insert(0, pa.field(INDEX, pa.int64()))
    with pq.ParquetWriter(path, indexed, **_PARQUET_OPTIONS) as writer:
        for table in parts:
            try:
                widened = table.select(schema.names).cast(schema)
            except _CONVERSION_ERRORS as error:
                raise _no_common_type(error) from error
            positions = pa.array(np.arange(index, index + len(table)))
            writer.write_table(widened.add_column(0, INDEX, positions))
            index += len(table)


def read_parquet_start(path: Path) -> pa.Table:
    """Return the first row group of a file, which begins with a whole batch."""
    with pq.ParquetFile(path) as file:
        return file.read_row_group(0).drop_columns(INDEX)


def describe_parquet(path: Path) -> tuple[int, bytes]:
    """Return the number of rows of a file, and the serialized schema of its outputs."""
    with pq.ParquetFile(path) as file:
        return file.metadata.num_rows, schema_bytes(file.schema_arrow.remove(0))


def find_difference(stored: pa.Table, computed: Outputs) -> str:
    """Describe how a batch differs from the start of a table beyond rounding, or return ""."""
    table = to_table([computed])
    for path, column in computed.columns.items():
        name = column_name(path)
        old = stored[name][: computed.rows].combine_chunks()
        try:
            new = table[name].combine_chunks().cast(old.type)
        except _CONVERSION_ERRORS:
            return f"{name_of(path)} has another type"
        if difference := _difference(old, new, _tolerance(column)):
            return f"{name_of(path)} {difference}"
    return ""


def _tolerance(column: Column) -> float:
    arrays: list[Array] = []
    map_arrays(column, arrays.append)
    return HALF_TOLERANCE if any(is_half(x.dtype) for x in arrays) else TOLERANCE


def _difference(old: pa.Array, new: pa.Array, tolerance: float) -> str:
    if len(old) != len(new):
        return "has another shape"
    if pa.types.is_list(old.type) or pa.types.is_large_list(old.type):
        if not old.value_lengths().equals(new.value_lengths()):
            return "has another shape"
        return _difference(old.flatten(), new.flatten(), tolerance)
    if pa.types.is_struct(old.type):
        fields = zip(old.flatten(), new.flatten(), strict=True)
        return next(filter(None, (_difference(a, b, tolerance) for a, b in fields)), "")
    if not pa.types.is_floating(old.type):
        return "" if old.equals(new) else "has other values"
    a, b = (x.to_numpy(zero_copy_only=False).astype(np.float64) for x in (old, new))
    is_finite = np.isfinite(a) & np.isfinite(b)
    if not np.array_equal(a[~is_finite], b[~is_finite], equal_nan=True):
        return "has other values that are not finite"
    largest = np.abs(a[is_finite]).max(initial=0)
    deviation = np.abs(a[is_finite] - b[is_finite]).max(initial=0)
    if deviation <= tolerance * largest:
        return ""
    return f"differs by up to {deviation:.3g}, with values of up to {largest:.3g}"
