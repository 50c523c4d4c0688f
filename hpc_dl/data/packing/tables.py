"""Conversion of a table of any format to a `Source`: its columns, splits and parts.

Columns may refer to files, as in ``metadata.csv`` and in label files next to images.
"""

import io
import logging
import os
import re
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpc_dl.data.listing import (
    decoded_name,
    file_system_name,
    list_files,
    list_folders,
    normalise_name,
    shortened,
)
from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packing.columns import (
    MOST_CLASSES,
    Field,
    Found,
    choose_columns,
    keeps_rows,
    make_fields,
    text_column,
)
from hpc_dl.data.packing.conversations import Conversations
from hpc_dl.data.packing.formats import TABLE_FORMATS
from hpc_dl.data.packing.media import IMAGE, Medium, ending_of, is_media, medium_of
from hpc_dl.data.packing.options import PackOptions, named_types
from hpc_dl.data.packing.readers.text import pack_tokenizer, with_chat_template
from hpc_dl.data.packing.rows import Row, RowConverter
from hpc_dl.data.packing.source import (
    Item,
    Skipped,
    Source,
    SourcePart,
    digest_of,
    file_states,
    grouped,
    leave_out,
    make_part,
)
from hpc_dl.data.packing.splits import (
    SPLITS,
    by_split,
    class_folders,
    folder_splits,
    split_in,
    split_of,
    split_order,
)
from hpc_dl.data.packing.table_names import table_name
from hpc_dl.data.packing.values import (
    BrokenSampleError,
    choose_pixels,
    prepare_array,
    read_file,
    refuse_pickle,
)
from hpc_dl.data.packing.workers import Report, Workers
from hpc_dl.data.text.chat import chat_encoder
from hpc_dl.data.text.schema import LOSS_FLAGS, Schema, find_schema, has_conversations
from hpc_dl.errors import DataError

log = logging.getLogger("hpc_dl")


#: Hugging Face's names for columns of paths.
_FILE_NAME = re.compile(r"(.*_)?file_names?")
#: The part of a column's name that only says that it holds paths.
_PATH_WORDS = re.compile(r"[\W_]*(file[\W_]?)?(names?|paths?|files?)$", re.IGNORECASE)
#: The types with which an option says that a column refers to files.
_FILE_TYPES = ("image", "mask", "bytes", "array")
#: Directories that are searched for the files of such a column if the source is only the table.
_MEDIA_FOLDERS = re.compile(r"im(a?g)|photo|audio|wav|clip|video|mask", re.IGNORECASE)
#: Each position in a list of files becomes a column, up to this many.
_LONGEST_LIST = 256
#: Columns that assign rows to splits, if they have values such as ``train`` and ``test``.
_SPLIT_COLUMNS = ("split", "set", "subset", "partition", "dataset", "data set", "usage")
#: The only other column of a label file is its label, unless it has one of these names.
_TEXT_COLUMNS = re.compile(r"text|caption|sentence|transcri|description|prompt|comment")
#: Directories that only divide a large download, and so are not classes.
_NUMBERED_PART = re.compile(r"(part|fold|batch|shard|chunk|images)[-_ ]?\d+$", re.IGNORECASE)
#: Rows of each file that are examined for references to files, and the number of such files.
_PROBED_ROWS = 100
_PROBED_FILES = 4
#: Bytes from which it pays to start workers for a scan.
LARGE_SCAN = 30_000_000


# --- columns that refer to files --------------------------------------------------------


class FileIndex:
    """Finds the file that a value in a table refers to."""

    def __init__(self, source: Path, listed: Sequence[str]):
        self._source = source
        self._listed = listed

    @cached_property
    def _by_name(self) -> dict[str, list[str]]:
        """Media files by their name, with and without the extension."""
        files = self._listed
        if not self._source.is_dir():  # its directory may be as large as a home directory
            parent = self._source.parent
            files = [os.path.join(parent, name) for name in sorted(os.listdir(parent))]
            for name in list_folders(parent):
                if (_MEDIA_FOLDERS.match(name) or split_in(name)) and os.access(
                    parent / name, os.R_OK
                ):
                    files += list_files(parent / name, unreadable=lambda folder: None)
        found: dict[str, list[str]] = {}
        for file in files:
            if is_media(file):
                name = normalise_name(os.path.basename(file))
                found.setdefault(name, []).append(file)
                found.setdefault(os.path.splitext(name)[0], []).append(file)
        return found

    @cached_property
    def _known(self) -> set[str]:
        return set(self._listed)

    def _exists(self, path: str) -> bool:
        if path in self._known:
            return True
        # The listing saves a request to the file system for each row.
        listed = self._listed and path.startswith(f"{self._source}/")
        return (not listed or "/." in path[len(str(self._source)) :]) and os.path.isfile(path)

    def literal(self, value: object, table: str) -> str:
        """Return a value as a path relative to the directory of its table."""
        return os.path.normpath(os.path.join(os.path.dirname(table), file_system_name(str(value))))

    def matches(self, value: object, table: str, is_named: bool) -> list[str]:
        """Return the files that a value may refer to, preferring those close to the table.

        Args:
            is_named: Whether an option says that the column refers to files. Only then may the
                value lack the extension, or the file be searched for outside the source.
        """
        text = str(value).strip().replace("\\", "/")
        for path in (self.literal(value, table), self.literal(text, table)):
            if self._exists(path):
                return [path]
        if not (is_named or (self._source.is_dir() and is_media(text))):
            return []
        # A path that is relative to another directory, or has no extension.
        folder, _, name = normalise_name(text).rpartition("/")
        found = self._by_name.get(name, [])
        if folder:
            last = folder.rpartition("/")[2]
            found = [f for f in found if normalise_name(Path(f).parent.name) == last]
        if len(found) > 1 and (split := split_of(self._source, table)):
            own = [f for f in found if split_of(self._source, os.path.dirname(f)) == split]
            found = own or found
        if len(found) > 1:
            within = os.path.join(os.path.dirname(table), "")
            found = [file for file in found if file.startswith(within)] or found
        return found

    def find(self, value: object, row: Row, is_named: bool) -> str:
        """Return the file that a value refers to. It may be missing, which reading it reports.

        Raises:
            DataError: Several files match.
        """
        found = self.matches(value, row.path, is_named)
        if len(found) > 1:
            raise DataError(
                f"{row.path}, row {row.number}: {value!r} may refer to {found[0]} or {found[1]}; "
                "write paths relative to the table, or pass --format images or --format files to "
                "pack the directory without it"
            )
        return found[0] if found else self.literal(value, row.path)


@dataclass
class Reference:
    """A column whose values are paths, or lists of paths."""

    column: str
    medium: Medium
    is_named: bool
    """Whether an option says that the column refers to files."""
    longest: int = 0
    """The length of the longest list among the values that have been resolved."""
    endings: set[str] = field(default_factory=set)

    @property
    def keys(self) -> list[str]:
        """The names under which `resolve` stores the files in a row."""
        return [self._key(number) for number in range(max(1, self.longest))]

    @property
    def ending(self) -> str | None:
        """The extension of the files, if they all have the same one."""
        ending = next(iter(self.endings)) if len(self.endings) == 1 else ""
        return ending if re.fullmatch(r"[a-z0-9]{1,8}", ending) else None

    def _key(self, number: int) -> str:
        return f"{self.column}[{number}]" if number else self.column

    def resolve(self, values: dict[str, Any], row: Row, index: FileIndex) -> None:
        """Replace this column's value in ``values`` with the files that it refers to.

        Raises:
            DataError: A path is ambiguous or names a pickle, or a list is too long.
        """
        value = values.pop(self.column, None)
        if isinstance(value, list):
            self.longest = max(self.longest, len(value))
        if self.longest > _LONGEST_LIST:
            raise DataError(
                f"{row.path}, row {row.number}: {self.column} lists {self.longest} files, and at "
                f"most {_LONGEST_LIST} are supported; list fewer, or pack only their names with "
                f"--column {self.column}:json"
            )
        for number, each in enumerate(value if isinstance(value, list) else [value]):
            if isinstance(each, dict):
                each = each.get("path")
            if each is not None and each != "":
                path = index.find(each, row, self.is_named)
                refuse_pickle(ending_of(path), path)
                self.endings.add(ending_of(path))
                values[self._key(number)] = {"path": path, "bytes": None}

    def columns(self, found: Mapping[str, Found]) -> dict[str, Found]:
        """Return the columns of a table with this one replaced by its files."""
        name = _PATH_WORDS.sub("", self.column) or self.medium.name
        if any(each.name == name for each in found.values()):
            name = self._key(0)
        columns = {}
        for column, each in found.items():
            if column != self.column:
                columns[column] = each
            else:
                for number, key in enumerate(self.keys):
                    shown = f"{name}_{number}" if self.longest else name
                    columns[key] = Found(self.medium.type, name=shown)
        return columns


def find_references(
    found: Mapping[str, Found], probe: Sequence[Row], index: FileIndex, options: PackOptions
) -> list[Reference]:
    """Return the columns that refer to files, judging by the first rows of a table.

    Raises:
        DataError: The table has no header row.
    """
    chosen = named_types([*options.column, *options.label])
    references = []
    for name in found:
        kind, values = chosen.get(name), _probed(probe, name)
        is_named = kind in _FILE_TYPES
        paths = [(str(x), table) for x, table in values if is_named or isinstance(x, str)]
        if not paths or not (kind is None or is_named):
            continue
        media = [(value, table) for value, table in paths if _is_media_path(value)]
        required = kind in ("image", "mask") or _FILE_NAME.fullmatch(name)
        if not required and kind is None and 2 * len(media) <= len(values):
            continue
        files = [file for x, table in paths for file in index.matches(x, table, is_named)[:1]]
        # A corpus of source code has file names too, and one of them may be README.md.
        exist = bool(files) and 2 * max(len(files), len(media)) > len(paths)
        if exist or kind in ("image", "mask") or (required and _is_metadata(paths[0][1])):
            medium = medium_of(files or [value for value, _ in paths])
            references.append(Reference(name, medium, is_named))
        elif media:
            log.warning(
                "the column %s names files such as %s, but they were not found near %s; only the "
                "names are packed. To search the directories beside the table, pass --column %s:%s",
                *(name, *media[0], name, medium_of([media[0][0]]).type),
            )
    for reference in references:
        table = probe[0].path
        if is_media(reference.column) and index.matches(reference.column, table, is_named=True):
            raise DataError(
                f"{table} has no header row: its first row names the file {reference.column}; add "
                "a row with column names, such as file_name,label"
            )
    return references


def _probed(probe: Sequence[Row], name: str) -> list[tuple[str | int, str]]:
    """Return the strings and integers in a column, each with the path of its table."""
    found = []
    for row in probe:
        value = None if isinstance(row.values, Skipped) else row.values.get(name)
        for each in value[:1] if isinstance(value, list) else [value]:
            if isinstance(each, dict) and each.keys() <= {"path", "bytes"}:
                each = None if each.get("bytes") else each.get("path")
            if isinstance(each, str | int) and each != "":
                found.append((each, row.path))
    return found


def _is_media_path(value: str) -> bool:
    return is_media(value.strip()) and "://" not in value


def _is_metadata(table: str) -> bool:
    return os.path.basename(table).lower().startswith("metadata.")


def load_arrays(row: Row, names: Sequence[str], options: PackOptions) -> Row:
    """Return a row with the ``.npy`` files that it refers to loaded."""
    if isinstance(row.values, Skipped):
        return row
    values = dict(row.values)
    for name in names:
        if isinstance(value := values.get(name), dict) and "path" in value:
            try:
                content = prepare_array(read_file(value["path"], options), value["path"])
            except BrokenSampleError as error:
                return row._replace(values=Skipped(str(error)))
            values[name] = np.lib.format.read_array(io.BytesIO(content), allow_pickle=False)
    return row._replace(values=values)


# --- planning a table -------------------------------------------------------------------


class ChunkRows(Protocol):
    """Reads the rows of a chunk. It is pickled for a worker, and its ``repr`` identifies it."""

    def __call__(self, names: Sequence[str], /) -> Iterator[Row]:
        """Yield the rows with at least these columns. `Row.done` runs up to `Chunk.bytes`."""


class Chunk(NamedTuple):
    """Rows of one file that can be read independently of all others."""

    path: str
    read: ChunkRows
    bytes: int
    split: str | None = None
    """The split, if the file itself specifies it."""
    files: Sequence[str] = ()
    """Other files or directories that the rows depend on."""


class Table(NamedTuple):
    """A description of the files of a table, as the reader of their format returns it."""

    found: Mapping[str, Found]
    chunks: Sequence[Chunk]
    values_of: Callable[[str], Collection[Any]] | None = None
    """Returns the distinct values of a column. By default, the chunks are read to find them."""
    details: Mapping[str, Any] = {}
    """Entries for the manifest."""

    def values(self, name: str) -> Collection[Any]:
        """Return the distinct values of a column, or more than `MOST_CLASSES` of them."""
        return self.values_of(name) if self.values_of else _values(self.rows(name), name)

    def rows(self, name: str) -> Iterator[Row]:
        """Yield all rows, with at least this column."""
        for chunk in self.chunks:
            yield from chunk.read([name])


class NamedRows(NamedTuple):
    """Reads the rows of a chunk, with the name of its table as a further column."""

    read: ChunkRows
    column: str
    name: str

    def __call__(self, names: Sequence[str], /) -> Iterator[Row]:
        """Yield the rows with at least these columns."""
        stored = [name for name in names if name != self.column]
        with closing(self.read(stored)) as rows:  # type: ignore[type-var]
            for row in rows:
                if isinstance(row.values, Skipped) or self.column not in names:
                    yield row
                else:
                    yield row._replace(values={**row.values, self.column: self.name})


class SplitColumn(NamedTuple):
    """A column that assigns each row to a split."""

    name: str

    def split(self, row: Row, default: str) -> str:
        """Return the split of a row; ``default`` if it has no value."""
        value = None if isinstance(row.values, Skipped) else row.values.get(self.name)
        return _split_name(value) or default


class ChunkReader(NamedTuple):
    """Reads the rows of some chunks that belong to one split."""

    chunks: Sequence[tuple[Chunk, str]]
    """Each with the split of the rows that do not specify one."""
    rows: RowConverter
    split: str
    column: SplitColumn | None

    def __call__(self) -> Iterator[Item]:
        """Yield the samples."""
        return self.rows.samples(self._rows())

    def _rows(self) -> Iterator[Row]:
        joined = self.rows.joined
        before = 0
        names = list(dict.fromkeys([*self.rows.names, *(self.column or ())]))
        for chunk, default in self.chunks:
            for row in chunk.read(names):
                if self.column is not None and self.column.split(row, default) != self.split:
                    continue
                if joined and not isinstance(row.values, Skipped) and _is_empty(row.values, joined):
                    leave_out("row", f"{row.path}, row {row.number}", "no text", expected=True)
                    continue
                yield row._replace(done=before + row.done)
            before += chunk.bytes


class RowReader(NamedTuple):
    """Reads the files that some rows refer to."""

    listed: Sequence[Row]
    rows: RowConverter

    def __call__(self) -> Iterator[Item]:
        """Yield the samples."""
        arrays = [
            f.source for f in self.rows.fields if f.column.type == "array" and f.image is None
        ]
        return self.rows.samples(load_arrays(row, arrays, self.rows.options) for row in self.listed)


def table_source(
    source: Path,
    table: Table,
    options: PackOptions,
    workers: Workers | None = None,
    listed: Sequence[str] = (),
) -> Source:
    """Plan how a table is packed.

    The split of a row is the first of: ``--split``, its value in a split column, `Chunk.split`,
    the path of the table, and the directory of the file that the row refers to.

    Args:
        source: The file or directory that the user gave.
        table: Its description.
        options: The options of the command.
        workers: Processes for scanning a split column.
        listed: All files of the source, among which references are looked up.

    Raises:
        DataError: The table is empty, or a reference to a file is ambiguous.
        OptionError: An option names a column that does not exist.
    """
    if not table.found or not table.chunks:
        raise DataError(f"{source} has no samples; pass a table with at least one row")
    probe, index = _probe(table), FileIndex(source, listed)
    references = (
        [] if options.prompt_column else find_references(table.found, probe, index, options)
    )
    # Options may also use the names under which files are packed, such as image for image_path.
    aliases = [each.name for r in references for each in r.columns(table.found).values()]
    spelled = options.spelled_as([*table.found, *filter(None, aliases)])
    if spelled != options and not options.prompt_column:
        # A type such as NAME:image decides whether a column refers to files.
        references = find_references(table.found, probe, index, spelled)
    options = spelled
    named = named_types([*options.column, *options.label])
    split_column, chunk_splits = _split_column(table, options, workers or Workers())
    defaults = _default_splits(source, table, options, split_column, chunk_splits)
    stored = dict(table.found)
    if split_column is not None and split_column.name not in named and len(stored) > 1:
        del stored[split_column.name]
    table, added = _with_table_names(source, table, defaults, options)
    found = stored | added
    listed_rows = []
    if references:
        listed_rows = _resolve(table, references, index)
        options = _with_label(stored, references, options, table.chunks[0].path)
        for reference in references:
            found = reference.columns(found)
        resolved = [row for rows in listed_rows for row in rows]
        found |= _label_by_folder(resolved, found, references[0].keys[0], options)
        images = [each.keys[0] for each in references if each.medium == IMAGE][:1]
        if images:
            options = choose_pixels([f for row in resolved for f in _files(row, images)], options)
        table = table._replace(values_of=lambda name: _values(resolved, name))
    rows = _rows(table, found, references, options)
    if references:
        keys = {key for reference in references for key in reference.keys}
        keys &= {field.source for field in rows.fields}
        splits = _row_splits(source, table, listed_rows, defaults, split_column, keys, options)
        parts = [part for split, own in splits.items() for part in _parts(split, own, keys, rows)]
    else:
        parts = _chunk_parts(table, defaults, split_column, chunk_splits, rows)
    made = rows.source(sorted(parts, key=lambda part: split_order(part.split)))
    classes = {k: v for k, v in table.details.get("classes", {}).items() if k in found}
    details = {**table.details, "classes": classes, **made.details}
    return replace(
        made,
        details={name: value for name, value in details.items() if value},
        tokenizer_file=rows.tokenizer.path if rows.tokenizer else None,
    )


def _is_empty(values: Mapping[str, Any], name: str) -> bool:
    value = values.get(name)
    return value is None or (isinstance(value, str | bytes) and not value)


def _probe(table: Table) -> list[Row]:
    """Return the first rows of the first files, with the columns that may name files."""
    kinds = ("text", "integer", "json")
    names = [name for name, found in table.found.items() if found.type in kinds]
    firsts = {chunk.path: chunk for chunk in reversed(table.chunks)}
    rows: list[Row] = []
    for path in sorted(firsts)[: _PROBED_FILES if names else 0]:
        with closing(firsts[path].read(names)) as read:  # type: ignore[type-var]
            for row in islice(read, _PROBED_ROWS):
                if not isinstance(row.values, Skipped):  # without documents, which may be large
                    short = {k: v for k, v in row.values.items() if len(str(v)) < 1 << 16}
                    rows.append(row._replace(values=short))
    return rows


def table_schema(table: Table, found: Mapping[str, Found], options: PackOptions) -> Schema:
    """Return the columns to train a language model on, among those in ``found``.

    Raises:
        DataError: Another column asks to leave rows out of the loss.
        OptionError: They are not certain.
    """

    def first(name: str) -> Any:
        with closing(table.chunks[0].read([name])) as rows:  # type: ignore[type-var]
            valid = (row.values for row in rows if not isinstance(row.values, Skipped))
            return next((values[name] for values in valid if values.get(name) is not None), None)

    types = {name: each.type for name, each in found.items()}
    schema = find_schema(table.chunks[0].path, types, first, options)
    for name in LOSS_FLAGS:
        if name in found and name not in schema.columns:
            _refuse_loss_flags(table, name)
    return schema


def _refuse_loss_flags(table: Table, name: str) -> None:
    """Refuse a column of flags that excludes a row, since all rows would be trained on."""
    excluded = None
    for row in table.rows(name):
        if isinstance(row.values, Skipped) or _is_empty(row.values, name):
            continue
        value = str(row.values[name]).strip().lower()  # Conversations in CSV files are all text.
        if value in ("0", "0.0", "false"):
            excluded = excluded or row
        elif value not in ("1", "1.0", "true"):  # It may be any quantity, such as a body weight.
            log.warning("the column %r of %s is ignored, so all rows count equally", name, row.path)
            return
    if excluded is not None:
        raise DataError(
            f"{excluded.path}, row {excluded.number}: the column {name!r} excludes this row from "
            "the loss, but all rows are trained on; remove such rows, or rename the column if it "
            "means something else"
        )


def splits_in(table: Table) -> set[str]:
    """Return the splits that a table specifies, by the keys of its rows or in a column."""
    splits = {chunk.split for chunk in table.chunks if chunk.split}
    for name in table.found:
        if name.strip().lower() in _SPLIT_COLUMNS:
            for chunk in table.chunks:
                splits |= _scan_splits((chunk, name), lambda done: None)
    return splits


def _is_corpus(columns: Mapping[str, Column], options: PackOptions) -> bool:
    """Return whether a table is tokenized for a language model, rather than row by row."""
    if options.tokenizer is None or options.legacy_tokens:
        return False
    is_chat = not options.label and has_conversations(columns, options)
    return is_chat or not keeps_rows(columns, options)


def _conversation_rows(
    table: Table, found: Mapping[str, Found], schema: Schema, options: PackOptions
) -> RowConverter:
    for name in found:
        if name not in schema.columns:
            leave_out("column", name, "not part of the conversation", expected=True)
    tokenizer, where = pack_tokenizer(options), f"each row of {table.chunks[0].path}"
    path = with_chat_template(tokenizer, options)
    encoder = chat_encoder(path, tokenizer.end, options.chat_template, where)
    return RowConverter([], options, tokenizer, None, Conversations(schema, encoder, options))


def _rows(
    table: Table, found: Mapping[str, Found], references: Sequence[Reference], options: PackOptions
) -> RowConverter:
    """Choose the columns, and report those that are not packed."""
    columns = choose_columns(found, options)
    files = {key: reference for reference in references for key in reference.keys}
    joined = None
    if files.keys().isdisjoint(columns) and _is_corpus(columns, options):
        schema = table_schema(table, found, options)
        if schema.text is None:
            return _conversation_rows(table, found, schema, options)
        joined = schema.text
    else:
        options.check_documents(table.chunks[0].path)
        if options.tokenizer is None or files.keys().isdisjoint(columns):
            joined = text_column(columns, options)
    for name in found:
        if name not in columns:
            leave_out("column", name, "not selected by --column or --label", expected=True)
        elif joined not in (None, name):
            leave_out("column", name, f"only the column {joined} is tokenized")
    fields = [
        _with_ending(field, files[field.source].ending) if field.source in files else field
        for field in make_fields(found, columns, table.values, options)
    ]
    others = [name for name in columns if name not in files]
    if references and others and not any(field.column.label for field in fields):
        captions = any(_TEXT_COLUMNS.search(name.lower()) for name in others)
        level = logging.INFO if captions else logging.WARNING
        log.log(level, "no column is a label; --label selects one of %s", shortened(others))
    tokenizer = pack_tokenizer(options) if options.tokenizer else None
    return RowConverter(fields, options, tokenizer, joined)


def _with_ending(field: Field, ending: str | None) -> Field:
    """Keep the extension of audio and video files, by which WebDataset selects a decoder."""
    if field.column.type != "bytes" or ending is None:
        return field
    column: Column = replace(field.column, suffixes=(field.prefix + ending,))
    return field._replace(column=column)


def _with_label(
    found: Mapping[str, Found], references: Sequence[Reference], options: PackOptions, path: str
) -> PackOptions:
    """Make the second column of a two-column label file its label."""
    others = [name for name in found if all(name != each.column for each in references)]
    if options.label or options.column or len(others) != 1 or len(references) != 1:
        return options
    if os.path.basename(path).startswith("metadata.") or _TEXT_COLUMNS.search(others[0].lower()):
        return options
    return replace(options, label=(others[0],))


def _label_by_folder(
    rows: Sequence[Row], found: Mapping[str, Found], key: str, options: PackOptions
) -> dict[str, Found]:
    """Label the rows of a table without labels by the class directories of their files, if any."""
    if options.column or "label" in found:
        return {}
    if any(column.label for column in choose_columns(found, options).values()):
        return {}
    own = [(row.values, file) for row in rows for file in _files(row, [key])]
    classes = class_folders([f for _, f in own], lambda name: name.lower() in (*SPLITS, "images"))
    distinct = set(map(decoded_name, classes.values()))
    if not classes or all(map(split_in, distinct)) or all(map(_NUMBERED_PART.search, distinct)):
        return {}
    for values, file in own:
        assert isinstance(values, dict)
        values["label"] = decoded_name(classes[file])
    log.info("the table has no label column, so the directories of the files are their classes")
    return {"label": Found("text")}


def _values(rows: Iterable[Row], name: str) -> set[Any]:
    values: set[Any] = set()
    for row in rows:
        if len(values) > MOST_CLASSES:
            break
        if not isinstance(row.values, Skipped):
            value = row.values.get(name)
            values.add(value if isinstance(value, str | int | float | None) else str(value))
    return values


def _split_name(value: object) -> str:
    """Return the split that a value names, in a form that is safe in file names."""
    if value is None or value != value:
        return ""
    text = unicodedata.normalize("NFKD", str(value)).lower().strip()
    name = re.sub(r"[^a-z0-9]+", "-", text).strip("-")[:40]
    if not name and any(map(str.isalnum, text)):  # in another script
        return f"split-{digest_of(text)[:8]}"
    return SPLITS.get(name, name)


def _scan_splits(task: tuple[Chunk, str], report: Report) -> set[str]:
    """Return the splits in a chunk, with "" for rows without one. Stops if there are too many."""
    chunk, name = task
    splits = set()
    for row in chunk.read([name]):
        splits.add(SplitColumn(name).split(row, ""))
        report(row.done)
        if len(splits) > 100:
            break
    return splits


def _split_column(
    table: Table, options: PackOptions, workers: Workers
) -> tuple[SplitColumn | None, list[set[str]]]:
    """Return the column that assigns rows to splits, and the splits in each chunk."""
    names = [name for name in table.found if name.strip().lower() in _SPLIT_COLUMNS]
    sizes = [chunk.bytes for chunk in table.chunks]
    for name in sorted(names, key=lambda name: name.lower() != "split"):
        if options.split or name in named_types(options.label):
            continue
        tasks = ((chunk, name) for chunk in table.chunks)
        scans = dict(workers.run("scanning", _scan_splits, tasks, sizes, sum(sizes) > LARGE_SCAN))
        values = set().union(*scans.values()) - {""}
        if values & {"train", "val", "test"} and len(values) < 100:
            log.info("the column %s assigns the rows to splits", name)
            if others := sorted(values - {"train", "val", "test"}):
                log.warning("the column %s also creates the splits %s", name, shortened(others))
            return SplitColumn(name), [scans[number] for number in range(len(sizes))]
        if values and name.lower() in ("split", "partition"):
            log.warning(
                "the column %s has the values %s, so it is packed as an ordinary column; to "
                "assign rows to splits, it needs the values train, val and test",
                *(name, shortened(sorted(values))),
            )
    return None, [{""}] * len(sizes)


def _default_splits(
    source: Path,
    table: Table,
    options: PackOptions,
    column: SplitColumn | None,
    chunk_splits: Sequence[set[str]],
) -> list[str]:
    """Return the split of each chunk, for the rows that do not specify their own."""
    paths = list(dict.fromkeys(c.path for c in table.chunks if options.split or not c.split))
    named = {chunk.split for chunk in table.chunks}.union(*chunk_splits)
    if column is not None and "train" in named:
        splits = {path: split_of(source, path) or "other" for path in paths}
    else:
        by_name = by_split(source, paths, options.split)
        splits = {path: split for split, own in by_name.items() for path in own}
    return [options.split or chunk.split or splits[chunk.path] for chunk in table.chunks]


def _with_table_names(
    source: Path, table: Table, splits: Sequence[str], options: PackOptions
) -> tuple[Table, dict[str, Found]]:
    """Add a column with the name of each row's file, if a split has several; it may be the class.

    Returns:
        The table, and the column that was added, if any.
    """
    column = "table"
    while column in table.found:
        column += "_"
    is_selected = column in named_types([*options.column, *options.label])
    # Tokenized rows are usually joined, and a further column would make their schema ambiguous.
    if options.format not in TABLE_FORMATS or (options.tokenizer and not is_selected):
        return table, {}
    pairs = list(zip(table.chunks, splits, strict=True))
    root = source if source.is_dir() else source.parent
    names = [table_name(root, chunk.path) or split for chunk, split in pairs]
    if len({*zip(names, splits, strict=True)}) == len({*splits}):
        return table, {}
    if not options.column and not is_selected:
        log.info("the column %s has the name of each row's file; --label can select it", column)
    added = {column: Found("class")}
    chunks = [
        chunk._replace(read=NamedRows(chunk.read, column, name))
        for chunk, name in zip(table.chunks, names, strict=True)
    ]

    def values_of(name: str) -> Collection[Any]:
        return set(names) if name == column else table.values(name)

    return Table({**table.found, **added}, chunks, values_of, table.details), added


def _chunk_parts(
    table: Table,
    defaults: Sequence[str],
    column: SplitColumn | None,
    chunk_splits: Sequence[set[str]],
    rows: RowConverter,
) -> list[SourcePart]:
    """Group chunks into parts. A chunk with rows of several splits is read once for each."""
    splits: dict[str, list[tuple[Chunk, str]]] = {}
    for chunk, default, own in zip(table.chunks, defaults, chunk_splits, strict=True):
        for split in {name or default for name in own}:
            splits.setdefault(split, []).append((chunk, default))
    return [
        make_part(
            split,
            ChunkReader(group, rows, split, column),
            sum(chunk.bytes for chunk, _ in group),
            (file for chunk, _ in group for file in (chunk.path, *chunk.files)),
        )
        for split, chunks in splits.items()
        for group in grouped(chunks, lambda each: each[0].bytes, rows.options.part_bytes)
    ]


def _resolve(table: Table, references: Sequence[Reference], index: FileIndex) -> list[list[Row]]:
    """Return the rows of each chunk, with the paths of the files that they refer to.

    They are held in memory, like the listing of an image directory, so that parts can be sized by
    the files and not by the table.
    """
    chunks = []
    for chunk in table.chunks:
        rows = []
        for row in chunk.read(list(table.found)):
            if not isinstance(row.values, Skipped):
                values = dict(row.values)
                for reference in references:
                    reference.resolve(values, row, index)
                row = row._replace(values=values)
            rows.append(row)
        chunks.append(rows)
    return chunks


def _files(row: Row, keys: Iterable[str]) -> list[str]:
    values = {} if isinstance(row.values, Skipped) else row.values
    return [values[key]["path"] for key in sorted(keys) if values.get(key)]


def _row_splits(
    source: Path,
    table: Table,
    chunks: Sequence[Sequence[Row]],
    defaults: Sequence[str],
    column: SplitColumn | None,
    keys: set[str],
    options: PackOptions,
) -> dict[str, list[Row]]:
    """Return the rows of each split, for a table that refers to files."""
    root = str(source if source.is_dir() else source.parent)
    files = {file for rows in chunks for row in rows for file in _files(row, keys)[:1]}
    relative = {each: os.path.relpath(each, root) for each in set(map(os.path.dirname, files))}
    by_folder = folder_splits(relative.values())
    splits: dict[str, list[Row]] = {}
    first: dict[str, tuple[str, str]] = {}
    shared = []
    for chunk, rows, default in zip(table.chunks, chunks, defaults, strict=True):
        fixed = options.split or chunk.split or split_of(source, chunk.path)
        for row in rows:
            split, file = default, next(iter(_files(row, keys)), None)
            if file is not None and not fixed:
                split = by_folder.get(relative[os.path.dirname(file)], default)
            split = split if column is None else column.split(row, split)
            splits.setdefault(split, []).append(row)
            if file is None:
                continue
            other, other_split = first.setdefault(file, (row.path, split))
            if other_split != split:
                shared.append(f"{file} ({other_split} and {split})")
            elif other != row.path and not options.split:
                raise DataError(
                    f"{other} and {row.path} both list {file}, so it would be packed twice; pass "
                    "one of the two tables as the source, or pass --format images or --format "
                    "files to use neither"
                )
    if shared:
        log.warning("some files are in more than one split: %s", shortened(shared))
    return splits


def _parts(
    split: str, listed: Sequence[Row], keys: set[str], rows: RowConverter
) -> list[SourcePart]:
    """Group rows into parts by the size of the files that they refer to."""
    files = [_files(row, keys) for row in listed]
    states = iter(file_states([file for own in files for file in own]))
    sizes = [1 + sum(next(states)[0] for _ in own) for own in files]
    parts = []
    for numbers in grouped(range(len(listed)), sizes.__getitem__, rows.options.part_bytes):
        own = []
        done = 0
        for number in numbers:
            done += sizes[number]
            own.append(listed[number]._replace(done=done))
        read = [row.path for row in own] + [file for number in numbers for file in files[number]]
        parts.append(make_part(split, RowReader(own, rows), done, read))
    return parts
