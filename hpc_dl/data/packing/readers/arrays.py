"""Reader for N-dimensional arrays: NumPy, HDF5, NetCDF and Zarr. Nothing is ever unpickled.

It opens the files, groups the arrays that describe the same samples, and reads them as a table. A
sample is a slice along the first axis, or an entire file.
"""

import base64
import dataclasses
import json
import logging
import math
import os
import re
import struct
import zipfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import zip_longest
from typing import IO, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_dl.core.lazy import require
from hpc_dl.data.listing import shortened
from hpc_dl.data.packing.columns import LABEL_NAMES, Found
from hpc_dl.data.packing.formats import is_zarr
from hpc_dl.data.packing.options import PackOptions, named_types
from hpc_dl.data.packing.rows import Row
from hpc_dl.data.packing.source import leave_out
from hpc_dl.data.packing.splits import SPLITS, class_folders
from hpc_dl.data.packing.tables import Chunk, Table
from hpc_dl.data.packing.values import array_header, naming_memory_errors, too_large
from hpc_dl.errors import DataError, HpcDlError

_NETCDF = (".nc", ".nc4", ".cdf", ".netcdf")
_ZARR_ARRAY = ".zarray"
_ZARR = "zarr.json"
_PICKLED = "it holds pickled Python objects, which can run code when loaded"


@dataclass(frozen=True)
class Variable:
    """An array in an open file."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    """The dtype after decoding. Strings and variable-length arrays are objects."""
    read: Callable[[Any], Any]
    """Takes a slice of the first axis, or ``...`` for the whole array."""
    dimension: str | None = None
    """The name of the first axis."""
    chunk: int | None = 1
    """The number of rows that are stored together; None if it can only be read in order."""
    units: str | None = None
    ragged: np.dtype[Any] | None = None
    """The element type, if each entry is an array of variable length."""


@dataclass
class FileArrays:
    """The arrays of an open file, by their paths in it."""

    variables: dict[str, Variable] = dataclasses.field(default_factory=dict)
    unreadable: dict[str, str] = dataclasses.field(default_factory=dict)
    """The arrays that cannot be read, with the reason."""


@contextmanager
def reading(path: str) -> Iterator[None]:
    """Turn the errors of the libraries and their codecs into one that names the file."""
    try:
        with naming_memory_errors(path):
            yield
    except HpcDlError:
        raise
    except Exception as error:
        if isinstance(error, PermissionError | FileNotFoundError):
            raise DataError(f"{path}: cannot be read ({error.strerror})") from error
        if "plugin" in str(error) or "required filter" in str(error):
            raise DataError(
                f"{path} needs a compression filter that is not installed ({error}); run "
                "`pip install hdf5plugin`"
            ) from error
        raise DataError(
            f"{path} is truncated, corrupt or not in the format that its name says ({error}); copy "
            "or download it again"
        ) from error


@contextmanager
def open_arrays(path: str, format: str) -> Iterator[FileArrays]:
    """Open a file or a Zarr store. Read its variables inside ``with reading(path)``.

    Raises:
        DataError: It cannot be opened.
        MissingComponentError: The library for the format is not installed.
    """
    contents = FileArrays()
    with ExitStack() as stack:
        with reading(path):
            if format == "zarr":
                _add_zarr(contents, path, "", set())
            elif format == "numpy":
                _add_numpy(contents, path, stack)
            elif format == "netcdf" or path.lower().endswith(_NETCDF):
                _add_netcdf(contents, path, stack)
            else:
                _add_hdf5(contents, path, stack)
        yield contents


def _add_numpy(contents: FileArrays, path: str, stack: ExitStack) -> None:
    file = stack.enter_context(open(path, "rb"))  # noqa: SIM115
    if file.read(2) != b"PK":
        file.seek(0)
        _add_npy(contents, "", file, os.path.getsize(path), mappable=True)
        return
    archive = stack.enter_context(zipfile.ZipFile(file))
    names = {name.removesuffix(".npy") for name in archive.namelist()}
    if names > {"data", "format", "shape"} and names & {"indptr", "row", "coords", "offsets"}:
        raise DataError(
            f"{path} is a SciPy sparse matrix, which cannot be packed; save it as a dense array, "
            "with numpy.save(NEW, scipy.sparse.load_npz(OLD).toarray())"
        )
    for member in archive.infolist():
        name = member.filename.removesuffix(".npy")
        if name == member.filename:
            contents.unreadable[name] = "it is not a NumPy array"
        elif member.compress_type == zipfile.ZIP_STORED:
            # zipfile seeks by reading, so each worker would read all rows before its own.
            file.seek(member.header_offset + 26)
            start = file.seek(sum(struct.unpack("<HH", file.read(4))), os.SEEK_CUR)
            _add_npy(contents, name, file, start + member.file_size, mappable=True)
        else:
            stream = stack.enter_context(archive.open(member))
            _add_npy(contents, name, stream, member.file_size, mappable=False)


def _add_npy(contents: FileArrays, name: str, file: IO[bytes], end: int, mappable: bool) -> None:
    """Add the array whose header is at the current position, and whose data ends at ``end``."""
    shape, fortran, dtype = array_header(file)
    start, size = file.tell(), math.prod(shape) * dtype.itemsize
    if dtype.hasobject:
        contents.unreadable[name] = _PICKLED
        return
    if start + size > end:
        raise ValueError(f"{end - start} of the {size} bytes of an array {shape} are there")
    whole: list[NDArray[Any]] = []

    def read(rows: Any) -> NDArray[Any]:
        if rows is not ... and not fortran:
            row = size // shape[0]
            file.seek(start + rows.start * row)
            count = rows.stop - rows.start
            return np.ndarray((count, *shape[1:]), dtype, file.read(count * row))
        # In column-major order, each row is spread over the whole file.
        order: Any = "F" if fortran else "C"
        if not whole and mappable and size and rows is not ...:
            whole.append(np.memmap(file, dtype, "r", start, shape, order))
        elif not whole:
            file.seek(start)
            whole.append(np.ndarray(shape, dtype, file.read(size), order=order))
        return np.array(whole[0][rows], order="C")

    contents.variables[name] = Variable(shape, dtype, read, chunk=1 if mappable else None)


def _add_hdf5(contents: FileArrays, path: str, stack: ExitStack) -> None:
    h5py = require("h5py", "reading HDF5 files", "hpc_dl[hdf5]")
    with suppress(ImportError):
        import hdf5plugin  # noqa: F401  # registers Blosc, Zstandard and other filters
    # Many parallel file systems have no locks.
    file = stack.enter_context(h5py.File(path, "r", locking=False))

    def visit(group: Any, prefix: str, parents: tuple[Any, ...]) -> None:
        if "pandas_type" in group.attrs:
            raise DataError(
                f"{path} holds a pandas DataFrame in the internal layout of PyTables; save it with "
                "to_parquet() instead"
            )
        for key in group:
            name, item = prefix + key, group.get(key)
            if isinstance(item, h5py.Group):
                if item not in parents:
                    visit(item, f"{name}/", (*parents, item))
            elif item is None:
                contents.unreadable[name] = "it is a broken link"
            elif isinstance(item, h5py.Dataset):
                add(name, item)

    def add(name: str, dataset: Any) -> None:
        text, ragged = h5py.check_string_dtype(dataset.dtype), h5py.check_vlen_dtype(dataset.dtype)
        if dataset.shape is None or h5py.check_ref_dtype(dataset.dtype):
            contents.unreadable[name] = "it is empty, or holds references to other objects"
            return
        # A dataset whose element type is an array is read as one with more axes.
        shape, dtype = (*dataset.shape, *dataset.dtype.shape), dataset.dtype.base
        variable = Variable(
            shape,
            dtype,
            dataset.__getitem__,
            chunk=(dataset.chunks or (1,))[0],
            ragged=None if text else ragged,
        )
        contents.variables[name] = _with_cf_conventions(variable, dataset.attrs)

    visit(file, "", (file,))


def _add_netcdf(contents: FileArrays, path: str, stack: ExitStack) -> None:
    netcdf = require("netCDF4", "reading NetCDF files", "hpc_dl[netcdf]")
    # The library would take some relative paths for URLs.
    file = stack.enter_context(netcdf.Dataset(os.path.abspath(path)))
    file.set_auto_maskandscale(False)
    file.set_auto_chartostring(False)
    groups = [file]
    for group in groups:
        groups += group.groups.values()
        for key, each in group.variables.items():
            name, chunks = f"{group.path}/{key}".lstrip("/"), each.chunking()
            variable_length = each.dtype is str or isinstance(each.datatype, netcdf.VLType)
            dtype = np.dtype(object if variable_length else each.dtype)
            shape = each.shape
            read = each.__getitem__
            if dtype == "S1" and shape:  # the last axis has the characters of a string
                shape, dtype = shape[:-1], np.dtype(f"S{max(1, shape[-1])}")
                read = partial(_joined_characters, read, dtype)
            variable = Variable(
                shape,
                dtype,
                read,
                each.dimensions[0] if shape else None,
                chunks[0] if isinstance(chunks, list) else 1,
                ragged=each.dtype if variable_length and each.dtype is not str else None,
            )
            contents.variables[name] = _with_cf_conventions(variable, vars(each))


def _joined_characters(read: Callable[[Any], Any], dtype: np.dtype[Any], rows: Any) -> NDArray[Any]:
    return np.ascontiguousarray(read(rows)).view(dtype)[..., 0]


def _add_zarr(contents: FileArrays, folder: str, name: str, parents: set[str]) -> None:
    """Walk a store. The metadata is checked here, before zarr builds the codecs that it names."""
    zarr = require("zarr", "reading Zarr stores", "hpc_dl[zarr]")
    metadata = {}
    for each in (_ZARR_ARRAY, _ZARR):
        with suppress(FileNotFoundError), open(os.path.join(folder, each), "rb") as file:
            metadata[each] = json.load(file)
    if _ZARR_ARRAY not in metadata and metadata.get(_ZARR, {}).get("node_type") != "array":
        parents = {*parents, os.path.realpath(folder)}
        for key in sorted(os.listdir(folder)):
            inner = os.path.join(folder, key)
            if is_zarr(inner) and os.path.realpath(inner) not in parents:
                _add_zarr(contents, inner, f"{name}/{key}".lstrip("/"), parents)
        return
    codecs = [m.get(key) for m in metadata.values() for key in ("filters", "compressor", "codecs")]
    if "pickle" in repr(codecs).lower():
        contents.unreadable[name] = _PICKLED
        return
    try:
        array = zarr.open_array(zarr.storage.LocalStore(folder, read_only=True), mode="r")
    except (ValueError, TypeError, KeyError) as error:
        contents.unreadable[name] = f"zarr cannot open it ({error})"
        return
    attributes = dict(array.attrs)
    names = getattr(array.metadata, "dimension_names", None) or attributes.get("_ARRAY_DIMENSIONS")
    if "_ARRAY_DIMENSIONS" in attributes:  # xarray's convention for version 2
        attributes.setdefault("_FillValue", metadata.get(_ZARR_ARRAY, {}).get("fill_value"))
    if isinstance(fill := attributes.get("_FillValue"), str):  # a float that is not a JSON number
        with suppress(ValueError, struct.error):
            attributes["_FillValue"] = struct.unpack("<d", base64.b64decode(fill))[0]
    variable = Variable(
        array.shape,
        np.dtype(object) if array.dtype.kind == "T" else array.dtype,
        array.__getitem__,
        names[0] if names else None,
        (array.chunks or (1,))[0],
    )
    contents.variables[name] = _with_cf_conventions(variable, attributes)


def _with_cf_conventions(stored: Variable, attributes: Mapping[str, Any]) -> Variable:
    """Apply the CF conventions: unpack scaled integers, and turn fill values into NaN.

    Integers that are not scaled keep their type, and so their fill values.
    """

    def numbers(name: str) -> NDArray[Any]:
        found = np.ravel(attributes.get(name, ()))
        return found if found.dtype.kind in "iuf" else np.empty(0)

    units = attributes.get("units")
    units = units.decode(errors="replace") if isinstance(units, bytes) else units
    variable = replace(stored, units=units if isinstance(units, str) else None)
    kind, scale, offset = stored.dtype.kind, numbers("scale_factor"), numbers("add_offset")
    fills = [*numbers("_FillValue"), *numbers("missing_value")]
    unsigned = kind == "i" and "true" in str(attributes.get("_Unsigned")).lower()
    raw = np.dtype(f"u{stored.dtype.itemsize}") if unsigned else stored.dtype
    scaled = scale.size + offset.size > 0
    if kind not in "iuf" or max(scale.size, offset.size) > 1:
        return variable
    if not scaled and not unsigned and not (kind == "f" and fills):
        return variable
    factors = [each.dtype for each in (scale, offset) if each.size]
    dtype = np.result_type(raw, np.float32, *factors) if scaled else raw

    def read(rows: Any) -> NDArray[Any]:
        packed = np.asarray(stored.read(rows))
        values = packed.astype(raw).astype(dtype, copy=False)
        values *= scale[0] if scale.size else 1
        if offset.size:
            values += offset[0]
        if dtype.kind == "f":
            with np.errstate(over="ignore"):  # a fill value may be out of range for the type
                values[np.isin(packed, np.array(fills, packed.dtype if kind == "f" else None))] = (
                    np.nan
                )
        return values

    return replace(variable, dtype=dtype, read=read)


#: File names that are usual for the columns of a table, and for its parts.
_COLUMNS = re.compile(r"[xy]|data|(feature|image|input|label|mask|output|target)s?", re.I)
_PARTS = re.compile(r"(?<![a-z])(shard|part|chunk|batch)(?![a-z])", re.I)
#: From this number on, the numbered groups of a file are samples or parts, not columns.
_MANY = 10


class Stored(NamedTuple):
    """An array in a file; see `Variable` for the other fields."""

    path: str
    key: str
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    dimension: str | None
    chunk: int | None
    units: str | None
    ragged: np.dtype[Any] | None

    @property
    def bytes(self) -> int:
        """Its size in memory."""
        return math.prod(self.shape) * self.dtype.itemsize

    def __str__(self) -> str:
        return f"{self.key or os.path.basename(self.path)} {self.shape}"


class SampleArrays(NamedTuple):
    """Arrays that describe the same samples."""

    columns: dict[str, Stored]
    split: str | None = None
    number: str = ""
    """Distinguishes it from the other groups of its file or directory."""

    @property
    def path(self) -> str:
        """The file with its first column."""
        return next(iter(self.columns.values())).path

    @property
    def main(self) -> str:
        """The name of its largest array."""
        return max(self.columns, key=lambda name: self.columns[name].bytes)


def _without_split(name: str) -> tuple[str, str | None]:
    """Return a name without the word that names a split, and that split.

    >>> _without_split("x_train"), _without_split("test/images"), _without_split("trainY")
    (('x', 'train'), ('images', 'test'), ('Y', 'train'))
    """
    words = "|".join(sorted(SPLITS, key=len, reverse=True))
    pattern = rf"(?:(?<![a-z])|(?<=^[xy]))({words})(?:_?set)?(?:[-_./ ]|(?=\d|[xy]?$))"
    if (match := re.search(pattern, name, re.I)) is None:
        return name, None
    return (name[: match.start()] + name[match.end() :]).strip("-_./ "), SPLITS[match[1].lower()]


def _without_number(name: str) -> tuple[str, str]:
    """Return a name without its digits, and the digits."""
    if not (digits := re.findall(r"\d+", name)):
        return name, ""
    rest = re.sub(r"^[^/]*\d[^/]*/|[-_. ]?\d+(-of)?", "", name).strip("-_./ ")
    return rest, "-".join(digits)


def _stem(path: str) -> str:
    return os.path.splitext(os.path.basename(path))[0]


def _is_npy(path: str) -> bool:
    return path.lower().endswith(".npy")


def _column_folders(files: Sequence[str]) -> dict[str, str]:
    """Return the column of each file, if directories such as inputs/ and targets/ name them."""
    folders = class_folders(files)
    names = {name.lower() for name in folders.values()}
    # images/ next to masks/ is packed like a directory of images.
    if not all(map(_COLUMNS.fullmatch, names)) or names == {"images", "masks"}:
        return {}
    return folders


def _ambiguous(what: str) -> DataError:
    return DataError(
        f"{what}, so it is unclear what a sample is. Pass --samples files if each of them is one "
        "sample, or --samples rows if each holds many samples along its first axis"
    )


def _npy_mode(files: Sequence[str], options: PackOptions) -> tuple[str, bool]:
    """Return what a sample of some .npy files is, and whether their names are column names."""
    stems = {_without_split(_stem(file))[0] for file in files}
    plain = {_without_number(stem)[0] for stem in stems}
    named = len(plain) > 1 and any(map(_COLUMNS.fullmatch, plain)) and len(plain) < 100
    if options.samples is not None:
        return options.samples, named or options.samples == "rows"
    if class_folders(files):
        if named or len(stems) == 1:
            raise _ambiguous(f"several directories have files such as {files[0]}")
        return "files", False
    if len(stems) == 1 or all(map(_PARTS.search, stems)) or (named and len(plain) + 2 > len(stems)):
        return "rows", True
    if named:
        raise _ambiguous(f"the files {shortened(sorted(stems))} are numbered")
    if len(plain) == 1 or len(stems) > 100:
        return "files", False
    shapes = [each.shape for file in files for each in _list(file, options).values()]
    lengths = {shape[:1] for shape in shapes}
    if len(lengths) <= len(files) // len(stems) and len({shape[1:] for shape in shapes}) > 1:
        return "rows", True
    raise _ambiguous(f"the files {shortened(sorted(stems))} could be samples or columns")


def has_sample_files(files: Sequence[str], options: PackOptions) -> bool:
    """Return whether these are .npy files that each hold one whole sample, like image files.

    Raises:
        DataError: The layout is ambiguous.
    """
    if not all(map(_is_npy, files)) or _column_folders(files):
        return False
    return _npy_mode(files, options) == ("files", False)


def _list(path: str, options: PackOptions) -> dict[str, Stored]:
    with open_arrays(path, options.format or "numpy") as contents:
        for key, reason in contents.unreadable.items():
            where = f"{path}: {key}" if key else path
            if key in named_types([*options.column, *options.label]):
                raise DataError(
                    f"{where} cannot be packed: {reason}; save it as numbers or strings"
                )
            leave_out("variable" if key else "file", where, reason)
        return {
            key: Stored(path, key, v.shape, v.dtype, v.dimension, v.chunk, v.units, v.ragged)
            for key, v in contents.variables.items()
        }


def _groups(arrays: dict[str, Stored], in_files: bool) -> list[SampleArrays]:
    """Group the arrays of one file, or the .npy files of one directory, by split and number."""
    parsed = {name: _without_split(name) for name in arrays}
    with_split = {rest for rest, split in parsed.values() if split}
    largest = max(arrays, key=lambda name: arrays[name].bytes)
    # Otherwise the word is part of a name, as in valid_time.
    if parsed[largest][0] not in with_split:
        parsed = {name: (name, None) for name in arrays}
    else:
        for name, (rest, _) in list(parsed.items()):
            if rest not in with_split:
                leave_out("variable", f"{arrays[name].path}: {name}", "it belongs to no split")
                del parsed[name]
    numbered = {name: _without_number(rest) for name, (rest, _) in parsed.items()}
    counts = Counter(rest for rest, number in numbered.values() if number)
    if in_files:
        repeated = all(number for _, number in numbered.values())
    else:  # columns such as feature_1 and feature_2 are vectors at the top level
        nested = "/" in parsed[largest][0] or len(arrays[largest].shape) > 1
        repeated = nested and counts[numbered[largest][0]] >= _MANY
    groups: dict[tuple[str | None, str], dict[str, Stored]] = {}
    for name, (rest, split) in parsed.items():
        column, number = numbered[name] if repeated else (rest, "")
        if repeated and not number:
            leave_out("variable", f"{arrays[name].path}: {name}", "it is in no numbered group")
            continue
        own = groups.setdefault((split, number), {})
        other = own.setdefault(column or "array", arrays[name])
        if other is not arrays[name]:
            where = os.path.dirname(other.path) if in_files else other.path
            raise DataError(
                f"{other} and {arrays[name]} in {where} would both be the column "
                f"{column or 'array'} of one split; rename one of them"
            )
    ordered = sorted(groups, key=lambda key: [int(n) for n in key[1].split("-") if n])
    return [SampleArrays(groups[key], *key) for key in ordered]


def find_groups(files: Sequence[str], options: PackOptions) -> tuple[list[SampleArrays], bool]:
    """Return the groups of arrays in some files, and whether each group is a single sample.

    Raises:
        DataError: A file cannot be read, nothing in them can be packed, or the layout is ambiguous.
    """
    single, others = [f for f in files if _is_npy(f)], [f for f in files if not _is_npy(f)]
    if single and others:
        raise DataError(
            f"there are both .npy and .npz files, such as {single[0]} and {others[0]}; pass a "
            "directory with one kind, or one file"
        )
    mode = options.samples
    groups = []
    if single and (columns := _column_folders(single)):
        mode, groups = mode or "files", _paired(columns, options)
    elif single:
        mode, named = _npy_mode(single, options)
        folders: dict[str, dict[str, Stored]] = {}
        for file in single:
            for stored in _list(file, options).values():
                scope, name = (os.path.dirname(file), _stem(file)) if named else (file, "")
                folders.setdefault(scope, {})[name] = stored
        groups = [group for arrays in folders.values() for group in _groups(arrays, True)]
    for file in others:
        if arrays := _list(file, options):
            groups += _groups(arrays, False)
    if not groups:
        with open_arrays(files[0], options.format or "numpy") as contents:
            reason = next(iter(contents.unreadable.values()), "it has no arrays")
        raise DataError(f"{files[0]} cannot be packed: {reason}; save arrays of numbers or strings")
    if others and mode != "files":
        groups = _joined(groups, options)
        others = list(dict.fromkeys(group.path for group in groups))
    return groups, (mode or _container_mode(others, groups, options)) == "files"


def _paired(columns: dict[str, str], options: PackOptions) -> list[SampleArrays]:
    """Group the files whose paths differ only in the directory that names their column."""
    groups: dict[str, dict[str, Stored]] = {}
    for file, column in columns.items():
        before, _, after = file.rpartition(f"{os.sep}{column}{os.sep}")
        for stored in _list(file, options).values():
            groups.setdefault(os.path.join(before, after), {})[column] = stored
    names = set(columns.values())
    for group in map(SampleArrays, groups.values()):
        if missing := sorted(names - group.columns.keys()):
            raise DataError(
                f"{group.path} has no file of the same name in {missing[0]}/; add or rename it"
            )
    return [SampleArrays(arrays) for arrays in groups.values()]


def _joined(groups: list[SampleArrays], options: PackOptions) -> list[SampleArrays]:
    """Join files that hold different variables of the same samples, like x.h5 and y.h5."""
    stems = {g.path: _without_number(_without_split(_stem(g.path))[0])[0] for g in groups}
    if len(set(stems.values())) > 1 and all(map(_COLUMNS.fullmatch, stems.values())):
        groups = [
            g._replace(columns={stems[g.path]: g.columns[g.main]}) if len(g.columns) == 1 else g
            for g in groups
        ]
    series: dict[str, list[SampleArrays]] = {}
    for group in groups:
        series.setdefault(group.main, []).append(group)
    if len(series) == 1 or any(series.keys() & g.columns.keys() != {g.main} for g in groups):
        return groups

    def identity(group: SampleArrays) -> tuple[Any, ...]:
        stem, split = _without_split(_stem(group.path).replace(group.main, ""))
        length = group.columns[group.main].shape[:1]
        return group.split or split, group.number, _without_number(stem)[1], length

    joined = []
    for together in zip_longest(*series.values()):
        if None in together or len(set(map(identity, together))) > 1:
            found = [f"{g.path}: {g.main} {g.columns[g.main].shape}" for g in together if g]
            raise DataError(
                f"the files hold different variables ({shortened(list(series))}) that do not line "
                f"up ({shortened(found)}); give each variable the same samples in equally "
                "numbered files, or pack the files of one variable"
            )
        columns: dict[str, Stored] = {}
        for name, stored in (item for group in together for item in group.columns.items()):
            if (first := columns.setdefault(name, stored)) is not stored:
                _check_equal(first, stored, options)
        joined.append(together[0]._replace(columns=columns))
    return joined


def _check_equal(first: Stored, second: Stored, options: PackOptions) -> None:
    """Refuse to join two files in which a shared variable, such as the time, differs."""
    values = []
    for each in (first, second):
        with open_arrays(each.path, options.format or "numpy") as contents, reading(each.path):
            values.append(np.asarray(contents.variables[each.key].read(...)))
    with_nan = all(each.dtype.kind == "f" for each in values)
    if first.units != second.units or not np.array_equal(values[0], values[1], with_nan):
        raise DataError(
            f"{first.path} and {second.path} hold different variables, but cannot be joined "
            f"because their {first.key} differs; align them, or pack them separately"
        )


def _container_mode(
    files: Sequence[str], groups: Sequence[SampleArrays], options: PackOptions
) -> str:
    """Return what a sample is for files that hold several named arrays."""
    if numbered := next((group for group in groups if group.number), None):
        example = next(iter(numbered.columns.values()))
        raise _ambiguous(f"{numbered.path} has many numbered arrays, such as {example}")
    stems = {_without_split(_stem(file))[0] for file in files}
    if len(stems) == 1 and not class_folders(files):
        return "rows"
    if options.format == "numpy" and not all(map(_PARTS.search, stems)):
        if len({each.shape[:1] for each in groups[0].columns.values()}) > 1 or class_folders(files):
            return "files"
    elif not class_folders(files) or all(n.isdigit() for n in class_folders(files).values()):
        return "rows"
    raise _ambiguous(f"there are {len(files)} files such as {files[0]}")


log = logging.getLogger("hpc_dl")

#: Bytes that are read at once, and the most that are read to decompress each chunk only once.
_BLOCK, _LARGEST_BLOCK = 1 << 24, 1 << 28
#: Rows that are read at once if their size is unknown, and the bytes assumed for a Python object.
_RAGGED_ROWS = 256
_OBJECT = 64


class ColumnSource(NamedTuple):
    """Where the values of a column are."""

    path: str
    key: str
    field: str | None
    """The field of a structured array."""
    scalar: bool
    """Whether each sample has a single value, which becomes a Python object."""

    def __repr__(self) -> str:
        # Packed datasets store checksums of this text, which has the name of the released class.
        fields = ", ".join(f"{name}={value!r}" for name, value in self._asdict().items())
        return f"Selection({fields})"


class ArrayRows(NamedTuple):
    """Reads a range of rows from the arrays of a group."""

    path: str
    format: str
    columns: Mapping[str, ColumnSource]
    constants: Mapping[str, str]
    rows: range | None
    """Its step is the number of rows that are read at once. None: the arrays are one sample."""
    row_bytes: int
    number: int
    """The row number of a sample that consists of whole arrays."""

    def __call__(self, names: Sequence[str]) -> Iterator[Row]:
        """Yield the rows, with the given columns."""
        wanted = {name: self.columns[name] for name in names if name in self.columns}
        arrays = dict.fromkeys((each.path, each.key) for each in wanted.values())
        rows = self.rows or range(self.number - 1, self.number)
        with ExitStack() as stack:
            paths = dict.fromkeys(path for path, _ in arrays)
            files = {path: stack.enter_context(open_arrays(path, self.format)) for path in paths}
            for start in rows:
                stop, blocks = min(rows.stop, start + rows.step), {}
                for path, key in arrays:
                    with reading(path):
                        block = (
                            files[path]
                            .variables[key]
                            .read(slice(start, stop) if self.rows else ...)
                        )
                    blocks[path, key] = np.asarray(block) if self.rows else np.asarray(block)[None]
                values = {name: _values(blocks[each[:2]], each) for name, each in wanted.items()}
                for number in range(start, stop):
                    row = {name: own[number - start] for name, own in values.items()}
                    done = (number + 1 - rows.start) * self.row_bytes
                    yield Row(self.path, number + 1, {**self.constants, **row}, done)


def _values(block: NDArray[Any], selection: ColumnSource) -> Sequence[Any] | NDArray[Any]:
    block = block if selection.field is None else block[selection.field]
    block = block.reshape(len(block)) if selection.scalar else block
    if block.dtype.kind in "SUOT":
        return [_decoded(value) for value in block.tolist()]
    if selection.scalar and block.dtype.kind in "Mm":
        return [None if np.isnat(value) else str(value) for value in block]
    return block.tolist() if selection.scalar else block


def _decoded(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_decoded, value))
    try:
        return value.decode() if isinstance(value, bytes) else value
    except UnicodeDecodeError:
        return value


def _found(shape: tuple[int, ...], dtype: np.dtype[Any], ragged: bool) -> Found:
    """Return the column type for samples of this shape and element type."""
    if dtype.kind in "SUOT":
        if shape:
            return Found("json")
        return Found("array" if ragged else "text")
    if shape or dtype.kind == "c" or dtype.names or (dtype.kind == "f" and dtype.itemsize > 8):
        return Found("array")
    if dtype.kind in "biuf":
        return Found("float" if dtype.kind == "f" else "integer")
    return Found("bytes" if dtype.kind == "V" else "text")


def _column_names(name: str, stored: Stored, group: SampleArrays) -> dict[str, str | None]:
    """Return the columns that an array provides, with their fields if it is a table of records."""
    if not stored.dtype.names or len(stored.shape) > 1:
        return {name: None}
    prefix = f"{name}." if len(group.columns) > 1 else ""
    return {prefix + field: field for field in stored.dtype.names}


def _aligned(group: SampleArrays, options: PackOptions) -> dict[str, Stored]:
    """Return the arrays that share their first axis with the largest one, and report the others."""
    chosen = named_types([*options.column, *options.label]).keys()
    named = {n for n, s in group.columns.items() if chosen & _column_names(n, s, group).keys()}
    candidates = [group.columns[n] for n in sorted(named)] if options.column and named else []
    main = max(
        candidates or group.columns.values(), key=lambda each: (bool(each.shape), each.bytes)
    )
    if not main.shape:
        raise DataError(
            f"{main.path} has only scalars, so it has no axis of samples; if each file is one "
            "sample, pass --samples files"
        )
    aligned = {}
    for name, each in group.columns.items():
        both_named = None not in (each.dimension, main.dimension)
        if each.shape[:1] == main.shape[:1] and (
            not both_named or each.dimension == main.dimension
        ):
            aligned[name] = each
            continue
        important = name.lower() in (*LABEL_NAMES, "y") or each.bytes > max(
            1 << 16, main.bytes / 10
        )
        if name in named or (important and not both_named and not options.column):
            raise DataError(
                f"{group.path}: {main} and {each} do not share their first axis, which must count "
                "the samples. Choose arrays of one length with --column, among "
                f"{shortened(list(group.columns), 20)}, or pass --samples files if each file is "
                "one sample"
            )
        axis = f"{main.dimension}, the first axis" if main.dimension else "the first axis"
        reason = f"it does not share {axis} of {main.key or 'the largest array'}"
        leave_out("variable", f"{name} {each.shape}", reason, expected=bool(options.column))
    return aligned


def _ranges(arrays: Sequence[Stored], row_bytes: int, options: PackOptions) -> Iterator[range]:
    """Split the rows into parts, and each part into blocks, at the boundaries of stored chunks."""
    rows, chunk = arrays[0].shape[0], max(arrays, key=lambda each: each.bytes).chunk or 1
    chunk = min(chunk, max(1, _LARGEST_BLOCK // row_bytes))
    step = math.ceil(max(1, _BLOCK // row_bytes) / chunk) * chunk
    if any(each.dtype.hasobject for each in arrays):
        step = min(step, _RAGGED_ROWS)
    part = math.ceil(max(1, options.part_bytes // row_bytes) / chunk) * chunk
    if any(each.chunk is None for each in arrays):
        part = max(1, rows)
    for start in range(0, rows, part):
        yield range(start, min(rows, start + part), step)


class _Columns:
    """The merged columns of all groups."""

    def __init__(self, options: PackOptions, whole: bool):
        self.found: dict[str, Found] = {}
        self.units: dict[str, str] = {}
        self._first: dict[str, Stored] = {}
        self._options = options
        self._whole = whole
        self._types = named_types([*options.column, *options.label])

    def add(
        self, group: SampleArrays, arrays: Mapping[str, Stored]
    ) -> tuple[dict[str, ColumnSource], int]:
        """Add the columns of a group. Returns where they are, and the size of a sample."""
        selections = {}
        size = 0
        for variable, stored in arrays.items():
            fields = {variable: None} if self._whole else _column_names(variable, stored, group)
            for name, field in fields.items():
                dtype = stored.dtype if field is None else stored.dtype[field]
                shape = (*stored.shape[0 if self._whole else 1 :], *dtype.shape)
                if math.prod(shape) == 1 and self._types.get(name) in ("class", "integer", "float"):
                    shape = ()
                own = _found(shape, dtype.base, stored.ragged is not None)
                supervised = name in ("y", "Y") and stored.dimension is None and len(arrays) > 1
                self._merge(name, own._replace(label=supervised), stored)
                scalar = not shape and own.type != "array"
                selections[name] = ColumnSource(stored.path, stored.key, field, scalar)
                if not self._options.column or name in self._types:
                    size += max(_OBJECT, math.prod(shape) * dtype.base.itemsize)
        return selections, max(1, size)

    def _merge(self, name: str, own: Found, stored: Stored) -> None:
        other, first = self.found.setdefault(name, own), self._first.setdefault(name, stored)
        if {own.type, other.type} == {"integer", "float"}:
            self.found[name] = other._replace(type="float")
        elif own.type != other.type:
            raise DataError(
                f"the column {name} has the type {other.type} in {first.path}, but {own.type} in "
                f"{stored.path}; pack the files of one dataset"
            )
        is_packed = not self._options.column or name in self._types
        if stored.units and self.units.setdefault(name, stored.units) != stored.units and is_packed:
            raise DataError(
                f"the column {name} is in {self.units[name]!r} in {first.path}, but in "
                f"{stored.units!r} in {stored.path}; give all files the same units, or select the "
                "other columns with --column"
            )


def read_arrays(files: Sequence[str], options: PackOptions) -> Table:
    """Describe NumPy, HDF5 or NetCDF files or Zarr stores, as ``options.format`` says.

    Raises:
        DataError: A file cannot be read, the layout is ambiguous, or a sample is too large.
        MissingComponentError: The library for the format is not installed.
    """
    groups, whole = find_groups(files, options)
    options = options.spelled_as(
        name
        for group in groups
        for variable, stored in group.columns.items()
        for name in ([variable] if whole else _column_names(variable, stored, group))
    )
    columns, chunks, classes = _Columns(options, whole), [], class_folders([g.path for g in groups])
    if not whole and all(name.isdigit() for name in classes.values()):  # such as years
        classes = {}
    taken = any(name.lower() in (*LABEL_NAMES, "y") for group in groups for name in group.columns)
    folder = "folder" if taken else "label"
    present: list[Mapping[str, ColumnSource]] = []
    for count, group in enumerate(groups):
        arrays = group.columns if whole else _aligned(group, options)
        selections, size = columns.add(group, arrays)
        main = max(arrays.values(), key=lambda each: each.bytes)
        if size > options.max_sample_size:
            raise DataError(too_large(f"{main.path}: a sample of {main}", size, options))
        if not count:
            unit = "each file or numbered group" if whole else "each slice along the first axis"
            log.info("%s is a sample, as in %s; --samples changes this", unit, main)
        constants = {folder: classes[group.path]} if classes else {}
        paths = sorted({each.path for each in arrays.values()})
        number = count + 1 if group.number else 1
        for rows in [None] if whole else _ranges(list(arrays.values()), size, options):
            read = ArrayRows(
                group.path, str(options.format), selections, constants, rows, size, number
            )
            total = size * (rows.stop - rows.start if rows else 1)
            chunks.append(Chunk(group.path, read, total, group.split, paths))
            present.append(selections)
    for name in columns.found:
        if lacking := [
            chunk.path for chunk, own in zip(chunks, present, strict=True) if name not in own
        ]:
            log.warning("the column %s is missing from %s", name, shortened(sorted({*lacking})))
    found = {**columns.found, **({folder: Found("text")} if classes else {})}
    return Table(found, chunks, details={"units": columns.units})
