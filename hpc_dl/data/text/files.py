"""Find and read text files, whole or in spans, in any encoding and optionally compressed."""

import codecs
import io
import logging
import os
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.text_encoding import PASS_ENCODING, encoding_of
from hpc_dl.data.compression import open_stream
from hpc_dl.errors import DataError

log = logging.getLogger("hpc_dl")

#: The number of characters to read at a time.
PART = 1 << 22
#: The number of leading bytes that are examined to tell text from binary data.
HEAD = 8192
COMPRESSED = (".gz", ".bz2", ".xz", ".zst")
#: Extensions of JSON Lines. Corpora such as C4 use ``.json.gz``.
JSON_LINES = (
    *(name + last for name in (".jsonl", ".ndjson", ".jsonlines") for last in ("", *COMPRESSED)),
    *(".json" + last for last in COMPRESSED),
)
_JSON_START = re.compile(r'\s*(\[\s*)?\{\s*"[^"\n]*"\s*:')
#: Encodings in which the byte 10 is always the end of a line, and nothing depends on earlier lines.
_DIVISIBLE = ("utf-8", "ascii", "iso8859", "cp125")
_CHUNK = 1 << 20
#: Characters in the longest line that is read at once, such as a row of JSON Lines.
LONGEST_LINE = 256_000_000


def find_texts(
    given: Sequence[Path], encoding: str = "utf-8", binary_endings: tuple[str, ...] = ()
) -> list[Path]:
    """Return the given text files, and those found recursively in the given directories.

    Files may be compressed with gzip, bzip2 or xz. Hidden files are skipped.
    Non-text files in directories are skipped with a warning.

    Args:
        given: Files and directories.
        encoding: Encoding of files without a byte order mark.
        binary_endings: Also return files with these extensions, although they are not text.

    Raises:
        DataError: A given path does not exist or is not a text file, or no text was found.
    """
    found: dict[Path, Path] = {}
    binary: list[Path] = []

    def is_other(file: Path) -> bool:
        return _is_binary(file, encoding) and not file.name.lower().endswith(binary_endings)

    for path in given:
        texts: list[Path] = []
        if path.is_dir():
            for file in _files_in(path):
                (binary if file.suffix == ".zst" or is_other(file) else texts).append(file)
        elif is_other(path):
            raise DataError(
                f"{path} is not a text file: it contains NUL bytes. Convert it (`hpc-dl data pack "
                "--tokenizer` reads tables and archives), or pass --encoding if it is UTF-16 or "
                "UTF-32 without a byte order mark"
            )
        else:
            texts = [path]
        found |= {text.resolve(): text for text in texts if text.stat().st_size}
    if binary:
        named = ", ".join(map(str, binary[:3])) + (", ..." if len(binary) > 3 else "")
        log.warning("skipped files that are not text (%d): %s", len(binary), named)
    if not found:
        raise DataError(f"no text in {', '.join(map(str, given))}; pass text files or directories")
    return list(found.values())


def read_text(path: Path, encoding: str = "utf-8") -> Iterator[str]:
    """Yield the text of a file in chunks, with line endings normalized to line feeds.

    Args:
        path: The file to read.
        encoding: Encoding to use unless the file starts with a UTF-8, UTF-16 or UTF-32 byte order
            mark.

    Raises:
        DataError: The file cannot be read or decoded.
    """
    for part, _ in read_span(whole_file(path, encoding), by_line=False, most=PART):
        yield part


def is_json_lines(path: Path) -> bool:
    """Return whether a file is named like JSON Lines, or is a ``.json`` file in that format."""
    name = path.name.lower()
    if not name.endswith(".json"):
        return name.endswith(JSON_LINES)
    first, _, rest = _begin(path).removeprefix(codecs.BOM_UTF8).partition(b"\n")
    return first.startswith(b'{"') and (rest.startswith(b'{"') or not rest.strip())


def starts_like_json(path: Path, encoding: str = "utf-8") -> bool:
    """Return whether a file starts with a JSON object, or with a list of them."""
    begin = _begin(path)
    return bool(_JSON_START.match(begin.decode(encoding_of(begin, encoding), "replace")))


def wrong_encoding(path: Path, encoding: str, error: UnicodeDecodeError, line: int) -> DataError:
    """Return the error for a file that cannot be decoded after ``line``."""
    wrong = error.object[error.start : error.end]
    after = error.object[: error.start].count(b"\n")
    return DataError(
        f"{path} is not valid {encoding}: near line {line + after} it has the bytes "
        f"{wrong.hex(' ')}; {PASS_ENCODING}"
    )


def printable(text: str) -> str:
    """Replace the characters that stdout cannot encode, which would raise an error."""
    encoding = sys.stdout.encoding or "utf-8"
    return text.encode(encoding, "replace").decode(encoding)


def _files_in(folder: Path) -> Iterator[Path]:
    """Yield the files that are not hidden, in an order that is the same everywhere."""

    def fail(error: OSError) -> None:
        raise DataError(f"{error.filename}: cannot be read ({error.strerror})") from error

    for where, folders, files in os.walk(folder, onerror=fail):
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        yield from (Path(where, name) for name in sorted(files) if not name.startswith("."))


def _begin(path: Path) -> bytes:
    with open_stream(str(path)) as (file, _):
        head: bytes = file.read(HEAD)
    return head


def _encoding(path: Path, otherwise: str) -> str:
    return encoding_of(_begin(path), otherwise)


def _is_binary(path: Path, encoding: str) -> bool:
    """Return whether a file contains NUL bytes, unless its encoding is UTF-16 or UTF-32."""
    wide = _encoding(path, encoding).lower().replace("_", "-").startswith(("utf-16", "utf-32"))
    return not wide and b"\0" in _begin(path)


# --- spans of lines, which workers read in parallel ---------------------------------------


class Span(NamedTuple):
    """Whole lines of a text file."""

    path: str
    encoding: str
    begin: int
    end: int
    whole: bool
    """Whether it is all of the file, which may then be compressed."""
    last: bool

    @property
    def bytes(self) -> int:
        """Its size in the file."""
        return self.end - self.begin


def whole_file(path: Path, encoding: str) -> Span:
    """Return the span that covers a file. Its byte order mark overrides ``encoding``."""
    return Span(str(path), _encoding(path, encoding), 0, os.path.getsize(path), True, True)


def spans_of(path: str, encoding: str, size: int) -> Iterator[Span]:
    """Split a file into spans of about ``size`` bytes, if its compression and encoding allow it.

    Raises:
        DataError: It cannot be read.
    """
    with open_stream(path) as (file, _):
        encoding = encoding_of(file.read(4), encoding)
        total, begin = os.path.getsize(path), 0
        plain = isinstance(file, io.BufferedReader)
        while begin < total:
            end = total
            if plain and codecs.lookup(encoding).name.startswith(_DIVISIBLE):
                file.seek(begin + size)
                while (line := file.readline(_CHUNK)) and not line.endswith(b"\n"):
                    pass
                end = min(total, file.tell())
            yield Span(path, encoding, begin, end, end - begin == total, end == total)
            begin = end


def read_span(span: Span, by_line: bool, most: int | None = None) -> Iterator[tuple[str, int]]:
    """Yield lines or pieces of any length, each with the bytes of the span that have been read.

    All kinds of line ends become ``\\n``. ``most`` limits the characters of a line or a piece.

    Raises:
        DataError: It cannot be read, or is not in its encoding.
    """
    lines, most = 0, most or (LONGEST_LINE if by_line else 1 << 16)
    with open_stream(span.path) as (file, position):
        if not span.whole:
            file.seek(span.begin)
            file = io.BufferedReader(_Limited(file, span.bytes))
        # Characters tell the progress within a buffer; they do not if the file is compressed.
        exact, characters = isinstance(file, io.BufferedReader), 0
        try:
            with io.TextIOWrapper(file, span.encoding) as text:
                read = text.readline if by_line else text.read
                while piece := read(most):
                    if by_line and len(piece) >= most:
                        raise too_long(f"{span.path}, line {1 + lines_before(span) + lines}")
                    characters += len(piece) if piece.isascii() else len(piece.encode())
                    yield piece, min(characters if exact else position(), span.bytes)
                    lines += piece.count("\n")
        except UnicodeDecodeError as error:
            line = 1 + lines_before(span) + lines
            raise wrong_encoding(Path(span.path), span.encoding, error, line) from error
        except MemoryError:
            line = 1 + lines_before(span) + lines
            raise out_of_memory(f"{span.path}, line {line}") from None
        except UnicodeError as error:
            raise DataError(f"{span.path} is not valid {span.encoding} ({error})") from error


def too_long(where: str) -> DataError:
    """Return the error for a line or a JSON document that exceeds `LONGEST_LINE`."""
    return DataError(
        f"{where} is longer than the limit of {LONGEST_LINE:,} characters; split it into shorter "
        "rows, one per line (`jq -c '.[]'` converts a JSON array), or pack it as a text file"
    )


def out_of_memory(where: str) -> DataError:
    """Return the error for a line or a JSON document that does not fit in memory."""
    return DataError(
        f"{where} does not fit in memory; split it into shorter rows, or pack it with more memory "
        "or fewer --workers"
    )


def lines_before(span: Span) -> int:
    """Count the lines of a file before a span."""
    with open(span.path, "rb") as file:
        sizes = (min(_CHUNK, span.begin - at) for at in range(0, span.begin, _CHUNK))
        return sum(file.read(size).count(b"\n") for size in sizes)


class _Limited(io.RawIOBase):
    """The next bytes of a file."""

    def __init__(self, file: io.BufferedReader, size: int):
        self._file = file
        self._left = size

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count = self._file.readinto(memoryview(buffer)[: self._left])
        self._left -= count
        return count
