"""Reader for Arrow IPC (Feather, Hugging Face's ``save_to_disk``), and Arrow type conversion.

The Parquet reader uses the same conversion of columns and values.
"""

import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.core.lazy import require
from hpc_dl.data.listing import shortened
from hpc_dl.data.packing.columns import MOST_CLASSES, Found
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.rows import Row
from hpc_dl.data.packing.source import leave_out
from hpc_dl.data.packing.splits import SPLITS
from hpc_dl.data.packing.tables import Chunk, Table
from hpc_dl.data.packing.values import is_image, naming_memory_errors, too_large
from hpc_dl.errors import DataError

#: At most this many rows, and about this many bytes, become Python objects at once.
_BATCH_ROWS, _BATCH_BYTES = 64, 1 << 24
#: Hugging Face's features for N-dimensional arrays, which it stores as nested lists.
_ARRAYS = ("Array2D", "Array3D", "Array4D", "Array5D")

#: Yields a column of a file in pieces, as Arrow arrays.
ColumnReader = Callable[[str], Iterator[Any]]


def batch_rows(rows: int, size: int) -> int:
    """Return how many of ``rows`` rows with ``size`` bytes in total to convert at once."""
    return max(1, min(_BATCH_ROWS, _BATCH_BYTES * rows // max(1, size)))


class MergedColumns:
    """The merged columns of several files."""

    def __init__(self) -> None:
        self.found: dict[str, Found] = {}
        self._first: dict[str, str] = {}
        self._unpacked: dict[str, str] = {}
        self._listed: dict[str, list[str]] = {}

    def add(
        self, path: str, schema: Any, read: ColumnReader, may_have_nulls: Callable[[str], bool]
    ) -> None:
        """Add the columns of a file that has rows.

        Args:
            path: The file.
            schema: Its Arrow schema.
            read: Reads one of its columns.
            may_have_nulls: Returns False if a column is known to have no null at any depth.

        Raises:
            DataError: A column has another type than in an earlier file, or its name is repeated.
        """
        from pyarrow import types

        features = _features(schema)
        for field in schema:
            name, feature = field.name, features.get(field.name, {})
            if schema.names.count(name) > 1:
                raise DataError(f"{path} has several columns named {name}; rename all but one")
            if types.is_null(field.type):
                self._unpacked[name] = "it has no values"
            elif name.startswith("__index_level_"):
                self._unpacked[name] = "it is the row index of pandas"
            else:
                own = _found(field, feature, read)
                if own.dtype and np.dtype(own.dtype).kind != "f" and may_have_nulls(name):
                    # Only floats can mark a missing element, with NaN.
                    own = Found("json") if any(map(_has_null_items, read(name))) else own
                self._merge(path, name, own)
                inner = feature.get("feature")
                if isinstance(inner, dict) and inner.get("names"):
                    self._listed[name] = list(map(str, inner["names"]))

    def _merge(self, path: str, name: str, own: Found) -> None:
        other = self.found.setdefault(name, own)
        first, kinds = self._first.setdefault(name, path), {own.type, other.type}
        if kinds == {"integer", "float"}:  # pandas stores integers with missing values as floats
            self.found[name] = Found("float")
        elif kinds == {"array", "json"}:
            self.found[name] = Found("json")
        elif own != other and kinds != {"image", "bytes"}:
            raise DataError(
                f"the column {name} has {_describe(other)} in {first}, but {_describe(own)} in "
                f"{path}; pack the files of one dataset"
            )

    def finish(self) -> dict[str, Any]:
        """Report the columns that are not packed, and return the details for the manifest."""
        for name, reason in self._unpacked.items():
            if name not in self.found:
                leave_out("column", name, reason)
        # A list of classes is an array, and only columns of the type ``class`` have names.
        return {"classes": self._listed} if self._listed else {}


def _describe(found: Found) -> str:
    if found.classes:
        return f"the classes {shortened(found.classes)}"
    return f"the type {found.dtype or found.type}"


def _features(schema: Any) -> dict[str, Any]:
    """Return the column descriptions that Hugging Face's library stores in a schema."""
    try:
        features = json.loads(schema.metadata[b"huggingface"])["info"]["features"]
        return {name: each for name, each in features.items() if isinstance(each, dict)}
    except (TypeError, KeyError, ValueError, AttributeError):
        return {}


def _storage(kind: Any) -> Any:
    return getattr(kind, "storage_type", kind)


def _is_list(kind: Any) -> bool:
    return "list" in str(kind).partition("<")[0]


def _found(field: Any, feature: Mapping[str, Any], read: ColumnReader) -> Found:
    from pyarrow import types

    kind = field.type.value_type if types.is_dictionary(field.type) else _storage(field.type)
    if feature.get("_type") == "Image":
        return Found("image")
    if types.is_integer(kind) or types.is_boolean(kind):
        return Found("integer", tuple(map(str, feature.get("names") or ())))
    if types.is_floating(kind):
        return Found("float")
    extension = getattr(field.type, "extension_name", "")
    if "string" in str(kind).partition("<")[0] or extension == "arrow.uuid":
        return Found("text")
    is_file = types.is_struct(kind) and {each.name for each in kind} == {"bytes", "path"}
    if is_file or "binary" in str(kind).partition("<")[0]:
        filled = (column.drop_null() for column in read(field.name))
        values: list[Any] = next(
            (column.slice(0, 8).to_pylist() for column in filled if len(column)), []
        )
        contents = [value["bytes"] if is_file else value for value in values]
        return Found("image" if any(each and is_image(each) for each in contents) else "bytes")
    if extension == "arrow.variable_shape_tensor":
        kind = kind.field("data").type
    inner = kind.value_type if _is_list(kind) else None
    # Lists of variable length may be ragged, unless the table says that they form an array.
    regular = _is_list if feature.get("_type") in _ARRAYS else types.is_fixed_size_list
    while inner is not None and regular(inner):
        inner = inner.value_type
    if inner is not None and types.is_boolean(inner):
        return Found("array", dtype="bool")
    if inner is not None and (types.is_integer(inner) or types.is_floating(inner)):
        integer = "uint" if types.is_unsigned_integer(inner) else "int"
        number = "float" if types.is_floating(inner) else integer
        return Found("array", dtype=f"{number}{inner.bit_width}")
    return Found("json")


def _has_null_items(column: Any) -> bool:
    column = getattr(column, "storage", column)
    while _is_list(column.type):
        column = column.flatten()
        if column.null_count:
            return True
    return False


def rows_of(batch: Any, found: Mapping[str, Found]) -> list[dict[str, Any]]:
    """Return the rows of a record batch, with NumPy arrays in the columns of type ``array``."""
    columns = {
        name: _arrays(column) if found[name].type == "array" else _plain(column)
        for name, column in zip(batch.schema.names, batch.columns, strict=True)
    }
    return [{name: own[row] for name, own in columns.items()} for row in range(batch.num_rows)]


def distinct(columns: Iterable[Any]) -> set[Any]:
    """Return the distinct values in the pieces of a column, or more than `MOST_CLASSES` of them."""
    values: set[Any] = set()
    for column in columns:
        values.update(str(v) if isinstance(v, list | dict) else v for v in _plain(column))
        if len(values) > MOST_CLASSES:
            break
    return values


def _arrays(column: Any) -> list[Any]:
    kind, arrays = column.type, list[Any]()
    for scalar in getattr(column, "storage", column):
        if not scalar.is_valid:
            arrays.append(None)
            continue
        shape: Sequence[int] | None = getattr(kind, "shape", None)
        if not _is_list(scalar.type):  # a tensor of variable shape
            shape, scalar = scalar["shape"].as_py(), scalar["data"]
        array = _array(scalar.values)
        if shape and None not in shape and isinstance(array, np.ndarray):
            axes = getattr(kind, "permutation", None) or range(len(shape))
            array = array.reshape(shape).transpose(tuple(axes))
        arrays.append(array)
    return arrays


def _array(values: Any) -> Any:
    """Return the items of one list as an array, or as nested lists if some inner list is null."""
    shape, flat = [len(values)], values
    while _is_list(flat.type):
        if flat.null_count:
            return values.to_pylist()
        outer, flat = flat, flat.flatten()
        shape.append(len(flat) // len(outer) if len(outer) else getattr(outer.type, "list_size", 0))
    return flat.to_numpy(zero_copy_only=False).reshape(shape)


def _plain(column: Any) -> list[Any]:
    """Return Python values. Times that ``datetime`` cannot hold become text."""
    if getattr(column.type, "extension_name", "") == "arrow.uuid":
        return [value and str(value) for value in column.to_pylist()]
    if "[ns" in str(column.type):
        column = column.cast(_times_as_text(column.type, "[ns"))
    try:
        return list(column.to_pylist())
    except OverflowError:  # before the year 1 or after 9999
        return list(column.cast(_times_as_text(column.type, "[")).to_pylist())


def _times_as_text(kind: Any, unit: str) -> Any:
    """Return a type in which the temporal types whose names contain ``unit`` are strings."""
    import pyarrow
    from pyarrow import types

    def changed(field: Any) -> Any:
        return field.with_type(_times_as_text(field.type, unit))

    if types.is_dictionary(kind):
        return _times_as_text(kind.value_type, unit)
    if types.is_struct(kind):
        return pyarrow.struct(list(map(changed, kind)))
    if types.is_map(kind):
        return pyarrow.map_(changed(kind.key_field), changed(kind.item_field))
    if _is_list(kind):
        return pyarrow.large_list(changed(kind.value_field))
    return pyarrow.string() if types.is_temporal(kind) and unit in str(kind) else kind


#: The files in which ``save_to_disk`` describes the data, relative to a split's directory.
_DESCRIPTIONS = ("state.json", "dataset_info.json", "../dataset_dict.json")


class ArrowRows(NamedTuple):
    """Reads consecutive record batches of one file."""

    path: str
    batches: range
    before: int
    """The number of rows before them."""
    rows: int
    bytes: int
    found: Mapping[str, Found]

    def __call__(self, names: Sequence[str]) -> Iterator[Row]:
        """Yield the rows, with the given columns."""
        count = 0
        for batch in _batches(self.path, self.batches):
            batch = batch.select([name for name in names if name in batch.schema.names])
            step = batch_rows(batch.num_rows, batch.nbytes)
            for start in range(0, batch.num_rows, step):
                with _errors(self.path):
                    piece = batch.slice(start, step)
                    piece.validate(full=True)  # IPC data is otherwise used unchecked
                    rows = rows_of(piece, self.found)
                for values in rows:
                    count += 1
                    yield Row(
                        self.path, self.before + count, values, self.bytes * count // self.rows
                    )


@contextmanager
def _errors(path: str) -> Iterator[Any]:
    pyarrow = require("pyarrow", "reading Arrow files", "hpc_dl[arrow]")
    try:
        with naming_memory_errors(path):
            yield pyarrow
    except (pyarrow.ArrowException, OSError, UnicodeDecodeError) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise DataError(f"{path}: cannot be read ({os.strerror(error.errno)})") from error
        raise DataError(
            f"{path} is truncated, corrupt or not an Arrow IPC file ({str(error).strip()}); copy "
            "or download it again"
        ) from error


def _batches(path: str, numbers: range | None = None) -> Iterator[Any]:
    """Yield record batches. The file is memory-mapped, so only the pages in use are read."""
    with _errors(path) as pyarrow, pyarrow.memory_map(path) as file:
        random_access = file.read(6) == b"ARROW1"
        file.seek(0)
        if random_access:
            reader = pyarrow.ipc.open_file(file)
            yield from map(reader.get_batch, numbers or range(reader.num_record_batches))
            return
        for number, batch in enumerate(pyarrow.ipc.open_stream(file)):
            if numbers is None or number >= numbers.start:
                yield batch
            if numbers is not None and number + 1 == numbers.stop:
                return


def _column(paths: Sequence[str], name: str) -> Iterator[Any]:
    for path in paths:
        for batch in _batches(path):
            if name in batch.schema.names:
                with _errors(path):
                    batch.column(name).validate(full=True)
                yield batch.column(name)


def _listed(path: str, key: str) -> list[Any] | None:
    """Return a list from one of the JSON files of ``save_to_disk``; None without that file."""
    try:
        with open(path, "rb") as file:
            return list(json.load(file)[key])
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _saved_files(files: Sequence[str]) -> dict[str, str | None]:
    """Return the data files, each with its split if a saved ``DatasetDict`` names it."""
    listed, kept, checked = cache(_listed), dict[str, str | None](), set[str]()
    for path in files:
        folder, name = os.path.split(path)
        state = listed(os.path.join(folder, "state.json"), "_data_files")
        names = [entry["filename"] for entry in state or ()]
        if state is not None and name not in names and len(files) > 1:
            leave_out("file", path, "it is a cache file: state.json does not list it")
            continue
        for other in names if len(files) > 1 and folder not in checked else ():
            if not os.path.exists(os.path.join(folder, other)):
                raise DataError(
                    f"{folder} lacks {other}, which its state.json lists; copy it again"
                )
        checked.add(folder)
        parent, split = os.path.split(folder)
        splits = listed(os.path.join(parent, "dataset_dict.json"), "splits") or ()
        usual = SPLITS.get(split.lower(), split)
        unique = sum(SPLITS.get(each.lower(), each) == usual for each in splits) == 1
        if split in splits:
            kept[path] = usual if unique else split
        else:
            kept[path] = None
    return kept


def read_arrow(files: Sequence[str], options: PackOptions) -> Table:
    """Describe the columns and the record batches of Arrow IPC files or streams.

    Raises:
        DataError: A file is corrupt, its rows are too large, or the files' columns differ.
        MissingComponentError: pyarrow is not installed.
    """
    schema, chunks, splits = MergedColumns(), [], _saved_files(files)
    for path, split in splits.items():
        first = before = rows = size = 0
        ranges = []
        for number, batch in enumerate(_batches(path)):
            if batch.num_rows and not before + rows:
                schema.add(path, batch.schema, partial(_column, [path]), lambda name: True)
            average = batch.get_total_buffer_size() // max(1, batch.num_rows)
            if average > options.max_sample_size and not options.column:
                raise DataError(too_large(f"{path}, row {before + rows + 1}", average, options))
            rows, size = rows + batch.num_rows, size + batch.get_total_buffer_size()
            if rows and size >= options.part_bytes:
                ranges.append((range(first, number + 1), before, rows, size))
                first, before, rows, size = number + 1, before + rows, 0, 0
        if rows:
            ranges.append((range(first, number + 1), before, rows, max(1, size)))
        folder = os.path.dirname(path)
        described = [os.path.normpath(os.path.join(folder, name)) for name in _DESCRIPTIONS]
        described = list(filter(os.path.exists, described))
        for each in ranges:
            read = ArrowRows(path, *each, schema.found)
            chunks.append(Chunk(path, read, read.bytes, split, described))
    return Table(
        schema.found, chunks, lambda name: distinct(_column(list(splits), name)), schema.finish()
    )
