"""Reader for JSON Lines and JSON documents. All rows are scanned first, to find the columns."""

import json
import logging
import os
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

from hpc_dl.data.listing import shortened
from hpc_dl.data.packing.columns import LABEL_NAMES, MOST_CLASSES, Found
from hpc_dl.data.packing.options import PackOptions, named_types
from hpc_dl.data.packing.rows import Row
from hpc_dl.data.packing.source import Skipped, file_state, grouped, leave_out
from hpc_dl.data.packing.splits import SPLITS
from hpc_dl.data.packing.tables import LARGE_SCAN, Chunk, Table
from hpc_dl.data.packing.workers import Report, Workers
from hpc_dl.data.text.files import LONGEST_LINE, Span, out_of_memory, read_span, spans_of, too_long
from hpc_dl.errors import DataError

log = logging.getLogger("hpc_dl")

#: The kinds of values that a column has -> its type. With any others it is ``json``.
_TYPES: dict[frozenset[str], Found] = {
    frozenset(kinds): found
    for found, *several in (
        (Found("text"), {"str"}),
        (Found("integer"), {"int"}, {"bool"}),
        (Found("float"), {"float"}, {"int", "float"}),
        (Found("array", dtype="int64"), {"ints"}),
        (Found("array", dtype="float64"), {"floats"}, {"ints", "floats"}),
    )
    for kinds in several
}
#: Keys under which a JSON document usually holds its rows.
_ROW_KEYS = ("data", "rows", "records", "items", "examples", "instances", "samples")


@dataclass
class ColumnScan:
    """The columns and values that were found in some chunks."""

    lines: list[int] = field(default_factory=list)
    """The number of lines in each."""
    kinds: dict[str, set[str]] = field(default_factory=dict)
    values: dict[str, set[Any]] = field(default_factory=dict)
    """The distinct values of the columns that may be classes."""
    broken: str | None = None


class LinesReader(NamedTuple):
    """Reads a span of JSON Lines."""

    span: Span
    before: int = 0
    """The number of lines in the file before the span."""

    def __call__(self, names: Sequence[str]) -> Iterator[Row]:
        """Yield the rows."""
        return (row for row in self.lines() if row is not None)

    def lines(self) -> Iterator[Row | None]:
        """Yield the row on each line, or None if it is blank."""
        path = self.span.path
        for number, (line, done) in enumerate(read_span(self.span, True), self.before + 1):
            values = parse_line(line, f"{path}, line {number}")
            yield None if values is None else Row(path, number, values, done)


class DocumentReader(NamedTuple):
    """Reads the rows of a JSON document."""

    span: Span
    key: str | None
    """The key that holds the rows; None if they are at the top level."""

    def __call__(self, names: Sequence[str]) -> Iterator[Row]:
        """Yield the rows."""
        path, rows = self.span.path, _load(self.span)
        rows = rows if self.key is None else rows[0][self.key]
        for number, values in enumerate(rows, 1):
            if not isinstance(values, dict):
                values = Skipped(f"{path}, item {number}: is not an object {{...}}")
            yield Row(path, number, values, self.span.bytes * number // len(rows))


def parse_line(line: str, where: str) -> dict[str, Any] | Skipped | None:
    """Return the object on a line of JSON Lines; None if it is blank."""
    try:
        # Concatenated files have byte order marks inside, and \x1a ends a DOS file.
        line = line.strip().strip("\ufeff\x1a")
        if not line:
            return None
        values = json.loads(line, strict=False)
    except json.JSONDecodeError as error:
        return Skipped(f"{where}: is not valid JSON ({error.msg}: column {error.colno})")
    except (ValueError, RecursionError) as error:
        return Skipped(f"{where}: is not valid JSON ({error})")
    except MemoryError:
        raise out_of_memory(where) from None
    return values if isinstance(values, dict) else Skipped(f"{where}: is not an object {{...}}")


def _load(span: Span) -> list[Any]:
    """Return the items of a top-level array, or else the values that follow each other."""
    pieces = []
    size = 0
    decoder, values, at = json.JSONDecoder(strict=False), [], 0
    try:
        for piece, _ in read_span(span, by_line=False):
            pieces.append(piece)
            size += len(piece)
            if size >= LONGEST_LINE:
                raise too_long(f"the JSON document {span.path}")
        text = "".join(pieces).rstrip("\x1a \t\n")
        pieces.clear()
        while at < len(text):
            if text[at].isspace():
                at += 1
            else:
                value, at = decoder.raw_decode(text, at)
                values.append(value)
    except DataError:
        raise
    except (ValueError, RecursionError) as error:
        raise DataError(f"{span.path} is not valid JSON ({error}); correct it") from error
    except MemoryError:
        raise out_of_memory(span.path) from None
    return values[0] if len(values) == 1 and isinstance(values[0], list) else values


def _is_document(span: Span) -> bool:
    """Return whether a file is a JSON document rather than JSON Lines."""
    named = ".json." in os.path.basename(span.path).lower() + "."
    with closing(read_span(span, by_line=True)) as lines:  # type: ignore[type-var]
        stripped = filter(None, (line.strip() for line, _ in lines))
        first = list(islice(stripped, 2))
    if len(first) < 2:
        return bool(first) and (named or first[0].startswith("["))
    if any(isinstance(parse_line(line, ""), dict) for line in first) and first[0].startswith('{"'):
        return first[0].endswith("[")
    return first[0] == "{" or first[0].startswith("[") or (named and first[0].startswith("{"))


def _is_rows(value: object) -> bool:
    return isinstance(value, list) and bool(value) and isinstance(value[0], dict)


def _row_keys(span: Span, alone: bool) -> list[str | None]:
    """Return the keys that hold the rows of a document, which may be the only file of a source.

    Raises:
        DataError: It is not clear what the rows are.
    """
    values = _load(span)
    if len(values) != 1 or not isinstance(document := values[0], dict) or _is_array(span):
        return [None]
    lists = [key for key, value in document.items() if _is_rows(value)]
    keys = [key for key in lists if key.lower() in SPLITS]
    keys = keys or [key for key in lists if key.lower() in _ROW_KEYS or alone]
    if len(keys) > 1 and keys[0].lower() not in SPLITS:
        raise DataError(
            f"{span.path} is a JSON document with several lists of rows: {shortened(keys)}. "
            f"Convert the one to pack to JSON Lines, as in `jq -c '.{keys[0]}[]'`"
        )
    nested = all(isinstance(value, list | dict) for value in document.values())
    if alone and not keys and document and nested:
        raise DataError(
            f"{span.path} is one JSON object, whose entries ({shortened(list(document))}) may be "
            "rows or columns. Convert it to JSON Lines: with `jq -c '.[]'` if they are rows, or "
            "with pandas' to_json(orient='records', lines=True) if they are columns"
        )
    for key in document if keys else ():
        if key not in keys:
            leave_out("key", f"{span.path}: {key}", "not a row", expected=key not in lists)
    return [*keys] or [None]


def _is_array(span: Span) -> bool:
    with closing(read_span(span, by_line=False)) as pieces:  # type: ignore[type-var]
        return next(pieces)[0].lstrip().startswith("[")


def _kind(value: Any) -> str | None:
    if isinstance(value, list):
        types = set(map(type, value))
        if types <= {int}:
            return "ints" if all(abs(number) < 2**63 for number in value) else "list"
        return "floats" if types <= {int, float} else "list"
    return None if value is None else type(value).__name__


def _scan(task: tuple[Sequence[Chunk], PackOptions], report: Report) -> ColumnScan:
    chunks, options = task
    chosen = named_types([*options.column, *options.label])
    classes = {*named_types(options.label), *(n for n, kind in chosen.items() if kind == "class")}
    # The options may name a column in another case, and the columns are not known yet.
    lowercase = {*map(str.lower, classes), *LABEL_NAMES}
    scan, done = ColumnScan(), 0
    for chunk in chunks:
        scan.lines.append(0)
        for row in chunk.read.lines() if isinstance(chunk.read, LinesReader) else chunk.read(()):
            scan.lines[-1] += 1
            if row is None:
                continue
            if isinstance(row.values, Skipped):
                scan.broken = scan.broken or row.values.reason
                continue
            for name, value in row.values.items():
                kinds = scan.kinds.setdefault(name, set())
                if (kind := _kind(value)) is not None:
                    kinds.add(kind)
                if name.lower() in lowercase:
                    seen = scan.values.setdefault(name, set())
                    if len(seen) <= MOST_CLASSES:
                        seen.add(str(value) if isinstance(value, list | dict) else value)
        done += chunk.bytes
        report(done)
    return scan


def _chunks(files: Sequence[str], options: PackOptions) -> Iterator[Chunk]:
    for path in files:
        spans = list(spans_of(path, options.encoding, options.part_bytes))
        size = file_state(path)[0]
        whole = spans[0]._replace(end=size, whole=True, last=True) if spans else None
        if not whole or not _is_document(whole):
            yield from (Chunk(path, LinesReader(span), span.bytes) for span in spans)
            continue
        for key in _row_keys(whole, alone=len(files) == 1):
            yield Chunk(path, DocumentReader(whole, key), size, SPLITS.get(str(key).lower()))


def read_json(files: Sequence[str], options: PackOptions, workers: Workers) -> Table:
    """Scan JSON Lines files and JSON documents to find their columns and classes.

    Raises:
        DataError: They contain no object, or one cannot be read.
    """
    groups = list(grouped(_chunks(files, options), lambda chunk: chunk.bytes, options.part_bytes))
    sizes = [sum(chunk.bytes for chunk in group) for group in groups]
    tasks = ((group, options) for group in groups)
    scans, whole = dict[int, ColumnScan](), ColumnScan()
    for number, scan in workers.run("scanning", _scan, tasks, sizes, sum(sizes) > LARGE_SCAN):
        for name, values in scan.values.items():
            if len(known := whole.values.setdefault(name, set())) <= MOST_CLASSES:
                known |= values
        scans[number] = scan
        scan.values = {}
    chunks, lines = [], dict[str, int]()
    for number, group in enumerate(groups):
        whole.broken = whole.broken or scans[number].broken
        for name, kinds in scans[number].kinds.items():
            whole.kinds.setdefault(name, set()).update(kinds)
        for chunk, count in zip(group, scans[number].lines, strict=True):
            if isinstance(chunk.read, LinesReader):
                before = lines.get(chunk.path, 0)
                chunk = chunk._replace(read=chunk.read._replace(before=before))
                lines[chunk.path] = before + count
            chunks.append(chunk)
    if not whole.kinds:
        reason = whole.broken or f"{files[0]} has no samples"
        raise DataError(f"{reason}; JSON Lines has an object {{...}} on each line")
    options = options.spelled_as(whole.kinds)
    chosen = named_types([*options.column, *options.label])
    found = {
        name: _TYPES.get(frozenset(kinds), Found("json")) for name, kinds in whole.kinds.items()
    }
    for name, kinds in whole.kinds.items():
        kept = name in chosen or not options.column
        mixed = found[name].type == "json" and len(kinds) > 1 and "dict" not in kinds
        if kept and mixed and not chosen.get(name) and not kinds <= {"list", "ints", "floats"}:
            log.warning(
                "the column %s mixes kinds of values, such as numbers and strings, and is packed "
                "as JSON; correct them, or specify a type, such as %s:text",
                *(name, name),
            )
    return Table(found, chunks, lambda name: whole.values.get(name, ()))
