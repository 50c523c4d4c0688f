"""JSON Lines: an object on each line. All are read once before the pack, to learn the columns."""

import json
import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.data.listing import ENDINGS
from hpc_dl.data.packed.manifest import ColumnType
from hpc_dl.data.packing.columns import (
    LABEL_NAMES,
    MOST_CLASSES,
    Found,
    choose_columns,
    make_fields,
    text_column,
)
from hpc_dl.data.packing.formats import by_split, find_files
from hpc_dl.data.packing.options import Options, named_types
from hpc_dl.data.packing.rows import Row, Rows, image_path
from hpc_dl.data.packing.source import Item, Skipped, Source, grouped, make_part
from hpc_dl.data.packing.streams import Span, read_span, spans_of
from hpc_dl.data.packing.text import find_tokenizer
from hpc_dl.data.packing.workers import Report, Workers
from hpc_dl.errors import DataError

log = logging.getLogger("hpc_dl")

#: The kinds of values that a column has -> its type. With any others it is ``json``.
_TYPES: dict[frozenset[str], Found] = {
    frozenset(kinds): found
    for found, *several in (
        (Found("text"), {"str"}, {"str", "path"}, {"path"}),
        (Found("integer"), {"int"}, {"bool"}),
        (Found("float"), {"float"}, {"int", "float"}),
        (Found("array", dtype="int64"), {"ints"}),
        (Found("array", dtype="float64"), {"floats"}, {"ints", "floats"}),
    )
    for kinds in several
}
#: Bytes from which it pays to start workers for the first reading.
_LARGE = 30_000_000


@dataclass
class Scan:
    """What some lines hold."""

    lines: list[int] = field(default_factory=list)
    """How many each span has."""
    kinds: dict[str, set[str]] = field(default_factory=dict)
    values: dict[str, set[Any]] = field(default_factory=dict)
    """Of the columns that may be classes."""
    paths: dict[str, list[str]] = field(default_factory=dict)
    """Of the image files that columns name."""
    broken: str | None = None


class LinesReader(NamedTuple):
    """Reads spans of JSON Lines."""

    spans: Sequence[Span]
    before: Sequence[int]
    """The lines of its file before each span."""
    rows: Rows

    def __call__(self) -> Iterator[Item]:
        """Yield the samples."""
        return self.rows.samples(self._rows())

    def _rows(self) -> Iterator[Row]:
        read = 0
        for span, before in zip(self.spans, self.before, strict=True):
            for number, (line, done) in enumerate(read_span(span, by_line=True), before + 1):
                if (values := _parse(line, f"{span.path}, line {number}")) is not None:
                    yield Row(span.path, number, values, read + done)
            read += span.bytes


def _parse(line: str, where: str) -> dict[str, Any] | Skipped | None:
    """Return the object on a line; None if it is blank."""
    # Files that were joined have marks within; \x1a ends a file of DOS.
    line = line.strip().strip("\ufeff\x1a")
    if not line:
        return None
    try:
        values = json.loads(line, strict=False)
    except json.JSONDecodeError as error:
        return Skipped(f"{where}: is no JSON ({error.msg}: column {error.colno})")
    except (ValueError, RecursionError) as error:
        return Skipped(f"{where}: is no JSON ({error})")
    return values if isinstance(values, dict) else Skipped(f"{where}: is no object {{...}}")


def _kind(value: Any) -> str | None:
    if isinstance(value, str):
        return "path" if value[-6:].lower().endswith(ENDINGS) else "str"
    if isinstance(value, list):
        types = set(map(type, value))
        if types <= {int}:
            return "ints" if all(abs(number) < 2**63 for number in value) else "list"
        return "floats" if types <= {int, float} else "list"
    return None if value is None else type(value).__name__


def _scan(task: tuple[Sequence[Span], Options], report: Report) -> Scan:
    spans, options = task
    chosen = named_types([*options.column, *options.label])
    classes = {*named_types(options.label), *(n for n, kind in chosen.items() if kind == "class")}
    scan = Scan()
    for span in spans:
        number = 0
        for number, (line, _) in enumerate(read_span(span, by_line=True), 1):
            values = _parse(line, f"{span.path}, line {number}")
            if isinstance(values, Skipped):
                _refuse_document(span, number, line)
                scan.broken = scan.broken or values.reason
            for name, value in values.items() if isinstance(values, dict) else ():
                kinds = scan.kinds.setdefault(name, set())
                if (kind := _kind(value)) is not None:
                    kinds.add(kind)
                if kind == "path" and _names_images(name, chosen.get(name)):
                    scan.paths.setdefault(name, []).append(image_path(value, span.path))
                if name in classes or name.lower() in LABEL_NAMES:
                    seen = scan.values.setdefault(name, set())
                    if len(seen) <= MOST_CLASSES:
                        seen.add(str(value) if isinstance(value, list | dict) else value)
        scan.lines.append(number)
        report(sum(each.bytes for each in spans[: len(scan.lines)]))
    return scan


def _refuse_document(span: Span, number: int, line: str) -> None:
    begin = line.strip().lstrip("\ufeff")
    if span.begin == 0 and number == 1 and (begin == "{" or begin.startswith("[")):
        raise DataError(
            f"{span.path} is one JSON document, or has lists on its lines; JSON Lines has an "
            "object {...} on each line. Convert a list of objects with `jq -c '.[]'`"
        )


def _names_images(name: str, kind: ColumnType | None) -> bool:
    """Tell whether a column has paths of images: Hugging Face names it ``file_name``."""
    return kind in ("image", "mask") or name == "file_name" or name.endswith("_file_name")


def _found(name: str, kinds: set[str]) -> Found:
    if "path" in kinds and kinds <= {"path", "str"} and _names_images(name, None):
        return Found("image", name=name.removesuffix("file_name").rstrip("_") or "image")
    return _TYPES.get(frozenset(kinds), Found("json"))


def open_json_lines(source: Path, options: Options, workers: Workers) -> Source:
    """Find the files of all splits, and read them to learn their columns and classes.

    Raises:
        DataError: there are none, they hold no object, or one cannot be read.
        OptionError: a column is named that they do not have.
    """
    groups = []
    for split, paths in by_split(source, find_files(source, "jsonl"), options.split).items():
        spans = (s for path in paths for s in spans_of(path, options.encoding, options.part_bytes))
        groups += [(split, g) for g in grouped(spans, lambda s: s.bytes, options.part_bytes)]
    sizes = [sum(span.bytes for span in group) for _, group in groups]
    tasks = ((group, options) for _, group in groups)
    scans, whole = dict[int, Scan](), Scan()
    for number, scan in workers.run("scanning", _scan, tasks, sizes, sum(sizes) > _LARGE):
        for name, values in scan.values.items():
            if len(known := whole.values.setdefault(name, set())) <= MOST_CLASSES:
                known |= values
        scans[number], scan.values = scan, {}
    for number in sorted(scans):
        whole.broken = whole.broken or scans[number].broken
        for name, kinds in scans[number].kinds.items():
            whole.kinds.setdefault(name, set()).update(kinds)
    if not whole.kinds:
        raise DataError(f"{whole.broken or f'{source} has no samples'}; give a file of JSON Lines")
    found = {name: _found(name, kinds) for name, kinds in whole.kinds.items()}
    columns = choose_columns(found, options)
    for name, column in columns.items():
        kinds = whole.kinds[name]
        if column.type == "json" and len(kinds) > 1 and "dict" not in kinds:
            log.warning(
                "the column %s mixes kinds of values, such as numbers and texts, and is packed as "
                "JSON; correct them, or give it a type, such as %s:text",
                *(name, name),
            )
    joined = text_column(columns, options)
    fields = make_fields(found, columns, lambda name: whole.values.get(name, ()), options)
    tokenizer = find_tokenizer(options.tokenizer, options.end_token) if options.tokenizer else None
    rows, parts, lines = Rows(fields, options, tokenizer, joined), [], dict[str, int]()
    for number, (split, group) in enumerate(groups):
        before = []
        for span, count in zip(group, scans[number].lines, strict=True):
            before.append(lines.get(span.path, 0))
            lines[span.path] = before[-1] + count
        files = [span.path for span in group]
        files += [path for name in columns for path in scans[number].paths.get(name, ())]
        parts.append(make_part(split, LinesReader(group, before, rows), sizes[number], files))
    return rows.source(parts)
