"""Reader for CSV and TSV files, with detection of the delimiter, header and types.

Each file is read once before packing, so that column types are inferred from all cells.
"""

import csv
import io
import logging
import os
import re
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

from hpc_dl.core.text_encoding import PASS_ENCODING, encoding_after_mark
from hpc_dl.data.compression import open_stream
from hpc_dl.data.listing import shortened
from hpc_dl.data.packing.columns import Found
from hpc_dl.data.packing.options import PackOptions, named_types
from hpc_dl.data.packing.rows import Row
from hpc_dl.data.packing.source import Skipped, file_state, leave_out
from hpc_dl.data.packing.splits import split_in
from hpc_dl.data.packing.tables import Chunk, Table
from hpc_dl.data.packing.values import naming_memory_errors, too_large
from hpc_dl.data.text.schema import has_conversations
from hpc_dl.errors import DataError, OptionError

_DASHES = {"-", "\u2013", "\u2014"}
#: Missing values in a column of numbers or booleans. In a text column they are text.
_MISSING = {"na", "n/a", "#n/a", "#na", "<na>", "null", "none", "\\n", "?", *_DASHES}
_BOOLEANS = {"true": True, "false": False}
#: Spaces and apostrophes that group digits, and the typographic minus sign.
_PLAIN = str.maketrans(dict.fromkeys(" '\u2019\u00a0\u202f\u2009") | {"\u2212": "-"})


def _number(decimal: str, group: str) -> re.Pattern[str]:
    # A leading zero marks an identifier, such as a postal code, and so do more than 19 digits.
    # A hundred groups of digits still fit into a float.
    grouped = rf"[1-9]\d{{0,2}}(?:[{group} '\u2019\u00a0\u202f\u2009]\d{{3}}){{1,100}}"
    whole = rf"0|[1-9]\d{{0,18}}|{grouped}"
    digits = rf"(?:{whole})(?P<fraction>[{decimal}]\d*)?|(?P<bare>[{decimal}]\d+)"
    return re.compile(
        rf"[-+\u2212]?(?:(?:{digits})(?P<power>e[-+]?\d+)?|(?P<word>nan|inf|infinity))", re.I | re.A
    )


_NUMBERS = {".": _number(".", ","), ",": _number(",", ".")}
#: Most cells. They need no further look once their kind is known to occur.
_COMMON = {
    "integer": re.compile(r"-?(?:0|[1-9][0-9]{0,17})"),
    ".": re.compile(r"-?(?:0|[1-9][0-9]{0,17})(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?"),
    ",": re.compile(r"-?(?:0|[1-9][0-9]{0,17})(?:,[0-9]+)?(?:[eE][-+]?[0-9]+)?"),
}
_CODE = re.compile(r"[0-9]+")
_WITH_UNIT = re.compile(r"[-+(]?[$€£¥]?\s?-?\d[\d.,\s]*[%$€£¥)]?")


def parse_number(cell: str, decimal: str) -> int | float | None:
    """Return the value of a stripped cell, or None if it is not a number with this decimal mark.

    >>> parse_number("1.234,5", ","), parse_number("1,234", "."), parse_number("007", ".")
    (1234.5, 1234, None)
    """
    if (match := _NUMBERS[decimal].fullmatch(cell)) is None:
        return None
    plain = cell.translate(_PLAIN).replace("," if decimal == "." else ".", "")
    return int(plain) if match.lastindex is None else float(plain.replace(",", "."))


def cell_kind(cell: str) -> str:
    """Classify a stripped cell.

    Returns:
        ``empty``, ``missing``, ``boolean``, ``integer`` or ``float``; ``.`` or ``,`` for a number
        that needs this decimal mark; ``?.`` or ``?,`` for one like 1.234 or 1,234, whose value
        depends on the mark; ``code`` for digits that are not a number; ``unit`` for a number with
        a currency or percent sign; or ``text``.
    """
    if not cell:
        return "empty"
    if cell.lower() in _MISSING or cell.lower() in _BOOLEANS:
        return "boolean" if cell.lower() in _BOOLEANS else "missing"
    point, comma = parse_number(cell, "."), parse_number(cell, ",")
    if point is None and comma is None:
        if _CODE.fullmatch(cell):
            return "code"
        return "unit" if _has_unit(cell) else "text"
    if point is None or comma is None:
        return "." if comma is None else ","
    if "." in cell or "," in cell:
        return "?." if "." in cell else "?,"
    return "integer" if isinstance(point, int) else "float"


def _has_unit(cell: str) -> bool:
    return len(cell) < 40 and bool(_WITH_UNIT.fullmatch(cell) and re.search(r"[%$€£¥)]", cell))


@dataclass
class Survey:
    """The kinds of cells in one column of one file."""

    examples: dict[str, tuple[int, str]] = field(default_factory=dict)
    """The first line and cell of each kind; see `cell_kind`."""
    fractional: set[str] = field(default_factory=set)
    """The decimal marks with which some cell is not an integer."""
    cells: int = 0
    texts: int = 0

    def add(self, cells: Sequence[str], lines: Sequence[int]) -> None:
        """Take the cells of some rows into account."""
        if self.texts > 1000 and 2 * self.texts > self.cells:
            return
        seen = self.examples.keys() & {"integer", *self.fractional}
        common = next((_COMMON[kind] for kind in (".", ",", "integer") if kind in seen), None)
        if common is not None and all(map(common.fullmatch, cells)):
            self.cells += len(cells)
            return
        for cell, line in zip(cells, lines, strict=True):
            if common is not None and common.fullmatch(cell):
                self.cells += 1
                continue
            cell = cell.strip()
            kind = cell_kind(cell)
            if kind not in self.examples or line < self.examples[kind][0]:
                self.examples[kind] = line, cell[:60]
            if kind not in ("empty", "missing"):
                self.cells += 1
            if kind in ("text", "code"):
                self.texts += 1
            if kind in (".", ",", "?.", "?,", "float"):
                self.fractional |= {m for m in ".," if isinstance(parse_number(cell, m), float)}

    @property
    def type(self) -> str:
        """One of ``empty``, ``boolean``, ``number`` and ``text``."""
        kinds = self.examples.keys() - {"empty", "missing"}
        if kinds & {"text", "code", "unit"} or ("boolean" in kinds and len(kinds) > 1):
            return "text"
        if "boolean" in kinds:
            return "boolean"
        return "number" if kinds else "empty"


def parser(kind: str, decimal: str) -> Callable[[str], Any]:
    """Return the function that parses the cells of a column; it returns None for missing values.

    Args:
        kind: ``text``, ``boolean``, ``integer`` or ``float``.
        decimal: The decimal mark.
    """
    if kind == "text":
        return lambda cell: cell.replace("\r\n", "\n").replace("\r", "\n") or None
    if kind == "boolean":
        return lambda cell: _BOOLEANS.get(cell.strip().lower())
    convert = float if kind == "float" else int

    def parse(cell: str) -> int | float | None:
        if decimal == ".":
            try:
                return convert(cell)
            except ValueError:
                pass
        value = parse_number(cell.strip(), decimal)
        return None if value is None else convert(value)

    return parse


#: In order of preference: a comma is the most likely to be part of a value.
_DELIMITERS = "\t;|,"
#: The number of records from which the layout is detected.
_SAMPLE = 100
#: Each column takes about a kilobyte of memory, even if it is empty.
_MOST_COLUMNS = 1_000_000
_WORKBOOKS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
#: Decimal fractions and file names, which are values and not column names.
_VALUE = re.compile(r"[-+]?\d*[.,]\d+(e[-+]?\d+)?|.+\.(jpe?g|png|tiff?|wav|flac|mp3|npy)", re.I)


class CsvLayout(NamedTuple):
    """The dialect and the column names of a CSV file."""

    path: str
    encoding: str
    delimiter: str = ","
    quoted: bool = True
    """False if quotation marks are ordinary characters, as in many TSV files."""
    padded: bool = False
    """Whether a space follows each delimiter."""
    names: tuple[str, ...] = ()
    """Empty for a column without a name."""


class RecordBoundary(NamedTuple):
    """A record boundary."""

    offset: int
    """In bytes, after decompression."""
    line: int
    """The number of lines before it."""

    def __repr__(self) -> str:
        # Packed datasets store checksums of this text, which has the name of the released class.
        fields = ", ".join(f"{name}={value!r}" for name, value in self._asdict().items())
        return f"Position({fields})"


class CsvRecord(NamedTuple):
    """A row of cells that are not all empty."""

    cells: list[str]
    line: int
    """Its first line, counted from 1."""
    end: RecordBoundary
    stored: int
    """The approximate position in the compressed file; ``end.offset`` without compression."""


class QuotingError(DataError):
    """A quoted cell is not closed properly."""


def read_records(
    layout: CsvLayout, start: RecordBoundary, options: PackOptions
) -> Generator[CsvRecord]:
    """Yield the records from ``start`` to the end of the file, without blank ones.

    Raises:
        DataError: The file cannot be read or decoded, or a record is malformed or too large.
    """
    offset, line, first, size = start.offset, start.line, start.line + 1, 0
    limit = options.max_sample_size
    csv.field_size_limit(max(limit, csv.field_size_limit()))

    def lines(text: io.TextIOWrapper) -> Iterator[str]:
        nonlocal offset, line, size
        while found := text.readline(limit + 1):
            size += len(found)
            if size > limit:
                raise DataError(too_large(f"{layout.path}, line {first}", None, options))
            line += 1
            try:
                offset += len(found.encode(layout.encoding))
            except UnicodeEncodeError as error:
                raise DataError(
                    f"{layout.path}, line {line} is not valid {layout.encoding}; {PASS_ENCODING}"
                ) from error
            if "\0" in found:
                raise DataError(
                    f"{layout.path}, line {line} contains NUL bytes, so it is not text in "
                    f"{layout.encoding}; save it as CSV again, or pass its encoding, such as "
                    "--encoding utf-16-le"
                )
            # Concatenated files have byte order marks inside, and DOS ends a file with Ctrl-Z.
            yield "" if found.strip() == "\x1a" else found.removeprefix("\ufeff")

    with open_stream(layout.path) as (file, position), naming_memory_errors(layout.path):
        plain = isinstance(file, io.BufferedReader)
        file.seek(start.offset)
        # Undecodable bytes are reported by `lines`, which knows the line number.
        with io.TextIOWrapper(file, layout.encoding, "surrogateescape", newline="") as text:
            reader = csv.reader(
                lines(text),
                delimiter=layout.delimiter,
                quoting=csv.QUOTE_MINIMAL if layout.quoted else csv.QUOTE_NONE,
                skipinitialspace=layout.padded,
                strict=True,
            )
            try:
                for cells in reader:
                    if any(map(str.strip, cells)):
                        stored = offset if plain else position()
                        yield CsvRecord(cells, first, RecordBoundary(offset, line), stored)
                    first, size = line + 1, 0
            except csv.Error as error:
                raise QuotingError(
                    f"{layout.path}, line {first}: a quoted cell is not closed properly ({error}); "
                    'enclose the whole cell in quotation marks, and write those inside it as ""'
                ) from error
            except UnicodeError as error:
                raise DataError(
                    f"{layout.path} is truncated or is not valid {layout.encoding} after line "
                    f"{line}; copy it again, or pass its --encoding"
                ) from error


def detect_layout(
    path: str, options: PackOptions, quoted: bool = True
) -> tuple[CsvLayout, RecordBoundary]:
    """Return the layout of a file and the position of its first data row.

    Raises:
        DataError: It is not a CSV file, or it is unclear whether it has a header.
        OptionError: ``--delimiter`` or ``--header`` does not fit.
    """
    with open_stream(path) as (file, _):
        head = file.read(4)
    if head.startswith(_WORKBOOKS):
        raise DataError(f"{path} is a workbook or an archive, not text; save the sheet as CSV")
    encoding, mark = encoding_after_mark(head, options.encoding)
    layout, start = CsvLayout(path, encoding, quoted=quoted), RecordBoundary(mark, 0)
    delimiters = _given_delimiter(options)
    first = _sample(layout._replace(delimiter="\x1f", quoted=False), start, options, 1)
    if not first:
        return layout, start
    if declared := re.match(r'"?sep=(.)', first[0].cells[0], re.I):  # a hint for Excel
        delimiters, start = delimiters or declared[1], first[0].end
    if options.header:
        start = _start_of_line(layout, start, options)
    layouts = [_with_delimiter(layout, each, start, options) for each in delimiters or _DELIMITERS]
    samples = {each: _sample(each, start, options, _SAMPLE) for each in layouts}
    layout = max(layouts, key=lambda each: _regularity(samples[each], each.delimiter))
    if not delimiters and not _regularity(samples[layout], "")[0]:  # a single column
        layout = layouts[0 if re.search(r"\.(tsv|tab)\b", path, re.I) else -1]
        if _is_space_separated(samples[layout]):
            layout = _with_delimiter(layout, " ", start, options)
            samples[layout] = _sample(layout, start, options, _SAMPLE)
    if not (records := samples[layout]):
        with closing(read_records(layout, start, options)) as found:
            next(found, None)  # raises what the sample suppressed
        return layout, start
    if not options.header and (width := _width(records)[0]) > _MOST_COLUMNS:
        raise DataError(
            f"{path} has {width:,} columns, so its line breaks may be missing; if it is a table, "
            "pass the line of its column names with --header"
        )
    number = 0 if options.header else _first_full_row(records)
    header = records[number]
    if number:
        log.warning(
            "%s: the table starts at line %d, and the lines above it (%r...) are skipped as a "
            "title; if that is wrong, pass the line of the column names with --header",
            *(path, header.line, records[0].cells[0][:40]),
        )
        start = records[number - 1].end
    if options.header == 0:
        return layout._replace(names=("",) * len(header.cells)), start
    if options.header is None:
        _check_header(path, header, records[number + 1 :])
    return layout._replace(names=tuple(map(column_name, header.cells))), header.end


def column_name(cell: str) -> str:
    """Return a header cell without line breaks and surrounding white space."""
    return " ".join(cell.replace("\u200b", "").split())


def _given_delimiter(options: PackOptions) -> str:
    given = {"tab": "\t", "\\t": "\t"}.get(str(options.delimiter), options.delimiter)
    if given is not None and (len(given) != 1 or given in '"\r\n'):
        raise OptionError(f"--delimiter {given!r}: pass one character, such as ';', or `tab`")
    return given or ""


def _sample(
    layout: CsvLayout, start: RecordBoundary, options: PackOptions, count: int
) -> list[CsvRecord]:
    """Return the first records, up to one that does not parse with this delimiter."""
    records: list[CsvRecord] = []
    found = read_records(layout, start, options)
    with closing(found), suppress(QuotingError):
        for record in islice(found, count):
            records.append(record)
            if len(records) > 2 and record.end.offset > 1 << 24:
                break
    return records


def _with_delimiter(
    layout: CsvLayout, delimiter: str, start: RecordBoundary, options: PackOptions
) -> CsvLayout:
    """Return a layout with a delimiter, padded if a space follows it in the header and the rows."""
    layout = layout._replace(delimiter=delimiter)
    if delimiter == " ":  # columns may be aligned with several spaces
        return layout._replace(padded=True)
    rows = [[cell for cell in row.cells[1:] if cell] for row in _sample(layout, start, options, 10)]
    spaces = [[cell.startswith(" ") for cell in cells] for cells in rows if cells]
    mostly = 2 * sum(map(sum, spaces)) > sum(map(len, spaces))
    return layout._replace(padded=mostly and all(spaces[0]))


def _is_space_separated(records: Sequence[CsvRecord]) -> bool:
    """Return whether a single column is a table of numbers, as ``numpy.savetxt`` writes it."""
    cells = [record.cells[0].strip() for record in records]
    if len({len(cell.split()) for cell in cells}) != 1:
        return False
    words = (word for cell in cells[1:] for word in cell.split())
    # A space may also group the digits of one number.
    several = any(parse_number(cell, ".") is None for cell in cells[1:])
    return several and all(parse_number(word, ".") is not None for word in words)


def _start_of_line(
    layout: CsvLayout, start: RecordBoundary, options: PackOptions
) -> RecordBoundary:
    lines = read_records(layout._replace(delimiter="\x1f", quoted=False), start, options)
    with closing(lines):
        for record in lines:
            if record.line >= (options.header or 0):
                return start
            start = record.end
    raise OptionError(f"--header {options.header}: {layout.path} does not have that many lines")


def _width(records: Sequence[CsvRecord]) -> tuple[int, int]:
    """Return the most common number of cells, and the number of records that have it."""
    counts = Counter(len(record.cells) for record in records)
    return max(counts.items(), key=lambda item: item[::-1], default=(0, 0))


def _regularity(records: Sequence[CsvRecord], delimiter: str) -> tuple[float, bool, int]:
    """Score a delimiter by the fraction of the records that it splits into equally many cells."""
    width, count = _width(records)
    if width < 2:
        return 0, False, 0
    # Decimal commas can be as regular as the tabs or semicolons between the numbers.
    return count / len(records), delimiter in ("\t", ";"), width


def _used(cells: Sequence[str]) -> int:
    return max(number for number, cell in enumerate(cells, 1) if cell.strip())


def _first_full_row(records: Sequence[CsvRecord]) -> int:
    """Return the index of the first record that spans the table, which a title does not."""
    width = _width(records)[0]
    regular = [record.cells for record in records if len(record.cells) == width]
    middle = len(regular) // 2
    span = sorted(map(_used, regular))[middle]
    filled = sorted(sum(bool(cell.strip()) for cell in cells) for cells in regular)[middle]
    for number, (cells, *_) in enumerate(records):
        comment = cells[0].startswith("#") and len(cells) != width
        if _used(cells) >= span and 2 * sum(map(bool, cells)) >= filled and not comment:
            return number
    return 0


def _check_header(path: str, header: CsvRecord, rows: Sequence[CsvRecord]) -> None:
    """Refuse to take a row of data for the column names."""
    cells = [cell.strip() for cell in header.cells]
    data = [row.cells for row in rows if row.cells != header.cells]
    numbers = [int(cell) for cell in cells if re.fullmatch(r"-?[0-9]{1,18}", cell)]
    # Years and pandas' default names 0, 1, 2 are column names; they increase.
    counted = len(numbers) > 1 and numbers == sorted(set(numbers))
    default = numbers == list(range(len(cells))) and counted
    for index, cell in enumerate(cells):
        number = re.fullmatch(r"-?[0-9]+", cell) and (not counted or len(numbers) == len(cells))
        repeated = sum(row[index : index + 1] == [cell] for row in data) > 1 and not counted
        if cell and (_VALUE.fullmatch(cell) or (number and not default) or repeated):
            raise DataError(
                f"{path}, line {header.line} looks like data, not like column names: it has the "
                f"value {cell!r}. Pass --header 0 if the file has no header (the columns are then "
                f"named column_1, column_2, ...), or --header {header.line} if these are the names"
            )


log = logging.getLogger("hpc_dl")

#: The number of cells that are held in memory while a file is surveyed, and their bytes.
_BATCH_CELLS, _BATCH_BYTES = 20_000, 1 << 22
_FOUND = {
    "text": Found("text"),
    "float": Found("float"),
    "integer": Found("integer"),
    "boolean": Found("integer"),
}
_TOTAL = re.compile(r"((grand )?totals?|sum|summe|gesamt):?", re.I)


class CsvRows(NamedTuple):
    """Reads a range of records."""

    layout: CsvLayout
    start: RecordBoundary
    end: int | None
    """The offset at which the range ends; None for the end of the file."""
    types: Mapping[str, tuple[int, str, str]]
    """The index, kind and decimal mark of each column."""
    annotations: Mapping[int, str]
    """Describes the lines that hold units or totals instead of data."""
    options: PackOptions

    def __call__(self, names: Sequence[str]) -> Iterator[Row]:
        """Yield the rows, with the given columns."""
        wanted = {name: self.types[name] for name in names if name in self.types}
        parsers = [(name, index, parser(*rest)) for name, (index, *rest) in wanted.items()]
        path, records = self.layout.path, read_records(self.layout, self.start, self.options)
        with closing(records):
            for cells, line, end, stored in records:
                done = max(0, stored - self.start.offset)
                fault = self.annotations.get(line) or _fault(cells, self.layout)
                if fault:
                    yield Row(path, line, Skipped(f"{path}, line {line}: {fault}"), done)
                else:
                    cells += [""] * (len(self.layout.names) - len(cells))
                    values = {name: parse(cells[index]) for name, index, parse in parsers}
                    yield Row(path, line, values, done)
                if self.end is not None and end.offset >= self.end:
                    return


class _File(NamedTuple):
    layout: CsvLayout
    columns: dict[str, tuple[int, Survey]]
    starts: list[RecordBoundary]
    """Where its chunks start."""
    annotations: dict[int, str]


def _fault(cells: Sequence[str], layout: CsvLayout) -> str | None:
    """Return why a record is not a row of the table."""
    names, width = layout.names, len(layout.names)
    # Some programs end only the header, or only the rows, with a delimiter.
    if len(cells) != width and (
        any(names[len(cells) :]) or not any(names) or any(map(str.strip, cells[width:]))
    ):
        noun = "cell" if len(cells) == 1 else "cells"
        return f"has {len(cells)} {noun}, but the table has {width} columns"
    if width > 1 and cells[0].strip() == names[0] and tuple(map(column_name, cells)) == names:
        return "repeats the header"
    return None


def _batches(records: Iterator[CsvRecord], width: int) -> Iterator[list[CsvRecord]]:
    for first in records:
        batch = [first]
        for record in islice(records, _BATCH_CELLS // width):
            batch.append(record)
            if record.end.offset - first.end.offset > _BATCH_BYTES:
                break
        yield batch


def _survey(path: str, options: PackOptions, quoted: bool = True) -> _File:
    layout, start = detect_layout(path, options, quoted)
    surveys, starts = [Survey() for _ in layout.names], [start]
    # The first row may hold units and the last one totals, which the other rows will tell.
    first: list[CsvRecord] = []
    held: list[CsvRecord] = []
    with open_stream(path) as (file, _):
        plain = isinstance(file, io.BufferedReader)  # a compressed file has no random access

    def add(rows: Sequence[CsvRecord]) -> None:
        lines = [row.line for row in rows]
        for index, survey in enumerate(surveys):
            survey.add([row.cells[index] if index < len(row.cells) else "" for row in rows], lines)

    try:
        for batch in _batches(read_records(layout, start, options), len(surveys) or 1):
            for record in batch:
                if plain and record.end.offset - starts[-1].offset >= options.part_bytes:
                    starts.append(record.end)
            rows = held + [record for record in batch if not _fault(record.cells, layout)]
            first, rows = (first, rows) if first else (rows[:1], rows[1:])
            add(rows[:-1])
            held = rows[-1:]
    except QuotingError:
        if layout.delimiter != "\t":
            raise
        log.warning("%s is not quoted as CSV is, so its quotation marks are kept as text", path)
        return _survey(path, options, quoted=False)
    units = {row.line: "is a row of units" for row in first if _is_units(row.cells, surveys)}
    add([] if units else first)
    totals = {row.line: "is a row of totals" for row in held if _is_total(row.cells, surveys)}
    add([] if totals else held)
    if held and not totals and _is_named_total(held[0].cells):
        # In a column of names, "Total" may be one more name.
        log.warning(
            "%s, line %d may be a row of totals, but is packed as a sample; if so, delete it",
            path,
            held[0].line,
        )
    return _File(layout, _named(layout, surveys), starts, units | totals)


def _is_units(cells: Sequence[str], surveys: Sequence[Survey]) -> bool:
    """Return whether the first row has only dashes, or text and no number in numeric columns."""
    if len(cells) > 1 and {cell.strip() for cell in cells} <= {"", *_DASHES}:
        return True
    pairs = zip(cells, surveys, strict=False)
    kinds = [cell_kind(cell.strip()) for cell, survey in pairs if survey.type == "number"]
    return len(kinds) > 1 and "text" in kinds and {*kinds} <= {"text", "empty", "missing"}


def _is_named_total(cells: Sequence[str]) -> bool:
    return len(cells) > 1 and _TOTAL.fullmatch(cells[0].strip()) is not None


def _is_total(cells: Sequence[str], surveys: Sequence[Survey]) -> bool:
    """Return whether the last row has the word "Total" and is otherwise unlike the rows above."""
    if not _is_named_total(cells):
        return False
    gaps = (not c and "empty" not in s.examples for c, s in zip(cells, surveys, strict=False))
    return surveys[0].type == "number" or any(gaps)


def _named(layout: CsvLayout, surveys: Sequence[Survey]) -> dict[str, tuple[int, Survey]]:
    """Give each column a unique name. Columns without a name and without values are dropped."""
    columns: dict[str, tuple[int, Survey]] = {}
    header = set(layout.names)
    for index, (given, survey) in enumerate(zip(layout.names, surveys, strict=True)):
        if not given and survey.examples.keys() <= {"empty"}:
            continue
        name = given or f"column_{index + 1}"
        while name in columns or (name != given and name in header):
            name += f"_{index + 1}"
        if given and name != given:
            log.warning("%s has several columns %s; one is renamed %s", layout.path, given, name)
        columns[name] = index, survey
    return columns


def _example(file: _File, name: str, *kinds: str) -> str:
    examples = file.columns[name][1].examples
    line, cell = min(examples[kind] for kind in kinds if kind in examples)
    return f"{cell!r} ({file.layout.path}, line {line})"


def _decimal_mark(file: _File, name: str, others: set[str], options: PackOptions) -> str:
    """Return the decimal mark of a numeric column.

    Args:
        file: The file with the column.
        name: The name of the column.
        others: The marks that the numeric columns of this file need.
        options: With ``--decimal``.
    """
    kinds = file.columns[name][1].examples.keys()
    own = kinds & {".", ","}
    if len(marks := own | set(options.decimal or "")) > 1:
        against = f"--decimal {options.decimal}" if options.decimal else _example(file, name, ",")
        wrong = "," if options.decimal == "." else "."
        raise DataError(
            f"the column {name} has two decimal marks: {_example(file, name, wrong)} contradicts "
            f"{against}; correct the file, or keep the column as text with --column {name}:text"
        )
    if marks or not kinds & {"?.", "?,"}:
        return marks.pop() if marks else "."
    if len(others) == 1:
        return next(iter(others))
    # Programs that write decimal commas separate the cells with semicolons.
    if "?," not in kinds and "," not in others and file.layout.delimiter != ";":
        return "."
    raise DataError(
        f"the column {name} has the ambiguous number {_example(file, name, '?.', '?,')}, whose "
        "separator may mark decimals or thousands; pass --decimal . or --decimal ,"
    )


def _warn_of_text(name: str, files: Sequence[_File]) -> None:
    """Warn if a few cells turn a column of numbers into text."""
    surveys = [file.columns[name][1] for file in files]
    if any("code" in survey.examples for survey in surveys):
        return
    if 2 * sum(survey.texts for survey in surveys) < sum(survey.cells for survey in surveys):
        for file, survey in zip(files, surveys, strict=True):
            if odd := survey.examples.keys() & {"text", "unit"}:
                log.warning(
                    "the column %s is packed as text because %s is not a plain number; correct "
                    "such cells, or leave them empty if the value is missing",
                    *(name, _example(file, name, *odd)),
                )
                return


def _column_type(name: str, files: Sequence[_File], wanted: str | None) -> str:
    types = {file.columns[name][1].type for file in files} - {"empty"}
    kinds = {kind for file in files for kind in file.columns[name][1].examples}
    if wanted in ("text", "tokens", "image", "mask", "bytes"):
        return "text"
    if not types:
        return "text" if "missing" in kinds else "empty"
    if types == {"text"} or len(types) > 1:
        if wanted is None:
            _warn_of_text(name, files)
        return "text"
    return types.pop()


def _refuse_unrelated(files: Sequence[_File]) -> None:
    """Refuse to concatenate tables such as ``X_train.csv`` and ``y_train.csv``."""
    firsts: dict[tuple[str, str | None], _File] = {}
    for file in filter(lambda file: file.columns, files):
        folder, name = os.path.split(file.layout.path)
        first = firsts.setdefault((folder, split_in(name)), file)
        if first.columns.keys().isdisjoint(file.columns):
            raise DataError(
                f"{first.layout.path} and {file.layout.path} have no column in common, so their "
                "rows cannot be concatenated; if they describe the same samples, join them into "
                "one table, and otherwise pass one of them as the source"
            )


def read_csv(files: Sequence[str], options: PackOptions) -> Table:
    """Describe CSV or TSV files. The type of a column is inferred from all of its cells.

    Raises:
        DataError: A file cannot be read, or its header or its decimal mark is ambiguous.
    """
    surveyed = []
    for path in files:
        with naming_memory_errors(path):
            surveyed.append(_survey(path, options))
    _refuse_unrelated(surveyed)
    names = dict.fromkeys(name for file in surveyed for name in file.columns)
    spelled = options.spelled_as(names)
    chosen = named_types([*spelled.column, *spelled.label])
    having = {name: [file for file in surveyed if name in file.columns] for name in names}
    unused = names.keys() - chosen.keys() if options.column else set()
    is_corpus = options.tokenizer and not (options.legacy_tokens or options.label)
    if is_corpus and has_conversations(names, options):
        chosen |= dict.fromkeys(names, "text")  # An answer such as 1.50 stays as it is written.
    kinds = {
        name: _column_type(name, having[name], "text" if name in unused else chosen.get(name))
        for name in names
    }
    marks: dict[tuple[str, str], str] = {}
    for file in surveyed:
        numeric = {name: s for name, (_, s) in file.columns.items() if kinds[name] == "number"}
        needed = {mark for survey in numeric.values() for mark in survey.examples.keys() & {*".,"}}
        marks |= {(file.layout.path, n): _decimal_mark(file, n, needed, options) for n in numeric}
    found, tables = {}, [file for file in surveyed if file.columns]
    for name, own in having.items():
        if kinds[name] == "number":
            floats = (marks[f.layout.path, name] in f.columns[name][1].fractional for f in own)
            kinds[name] = "float" if any(floats) else "integer"
        if lacking := [file.layout.path for file in tables if name not in file.columns]:
            log.warning("the column %s is missing from %s", name, shortened(lacking))
        if kinds[name] == "empty":
            leave_out("column", name, "it has no values")
        else:
            found[name] = _FOUND[kinds[name]]
    chunks = []
    for layout, columns, starts, annotations in tables:
        types = {
            name: (index, kinds[name], marks.get((layout.path, name), "."))
            for name, (index, _) in columns.items()
            if name in found
        }
        ends = [*(start.offset for start in starts[1:]), None]
        for start, end in zip(starts, ends, strict=True):
            read = CsvRows(layout, start, end, types, annotations, options)
            size = (end or file_state(layout.path)[0]) - start.offset
            chunks.append(Chunk(layout.path, read, max(1, size)))
    return Table(found, chunks)
