"""Find and read text files and JSON Lines, in any encoding and optionally compressed."""

import codecs
import io
import json
import logging
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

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
#: Fields of a JSON object that hold its document, in order of preference.
_TEXT_FIELDS = ("text", "content")
_JSON_START = re.compile(r'\s*(\[\s*)?\{\s*"[^"\n]*"\s*:')
#: Encodings by byte order mark. UTF-32 comes first, because its mark starts with UTF-16's.
MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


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
    lines, actual = 1, _encoding(path, encoding)
    try:
        with open_stream(str(path)) as (stream, _), io.TextIOWrapper(stream, actual) as file:
            while part := file.read(PART):
                yield part
                lines += part.count("\n")
    except UnicodeDecodeError as error:
        raise wrong_encoding(path, actual, error, lines) from error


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
    return bool(_JSON_START.match(begin.decode(marked_encoding(begin, encoding), "replace")))


def read_documents(path: Path, encoding: str = "utf-8") -> Iterator[Iterable[str]]:
    """Yield the documents in a file, each in chunks: the rows of JSON Lines, or else all its text.

    A row's document is its field ``text`` or ``content``, or its only string field. That is a
    guess, so only runs that began with this reader use it; see `hpc_dl.data.text.loading`.

    Raises:
        DataError: The file cannot be read or decoded, or a row has no such field.
    """
    if not is_json_lines(path):
        yield read_text(path, encoding)
        return
    for number, line in enumerate(_lines(read_text(path, encoding)), 1):
        line = line.strip().strip("\ufeff\x1a")
        if line and (text := _document(line, f"{path}, line {number}")):
            yield [text]


def _lines(chunks: Iterable[str]) -> Iterator[str]:
    start: list[str] = []
    for chunk in chunks:
        *complete, rest = chunk.split("\n")
        for line in complete:
            yield "".join([*start, line])
            start = []
        start.append(rest)
    yield "".join(start)


def _document(line: str, where: str) -> str | None:
    advice = "`hpc-dl data pack --tokenizer bytes --column NAME` packs any column for training"
    try:
        row = json.loads(line, strict=False)
    except (ValueError, RecursionError) as error:
        raise DataError(f"{where} is not valid JSON ({error}); correct or remove it") from error
    if not isinstance(row, dict):
        raise DataError(f"{where} is not a JSON object; {advice}")
    names = [name for name in _TEXT_FIELDS if name in row][:1]
    names = names or [name for name, value in row.items() if isinstance(value, str)]
    if len(names) != 1 or not isinstance(text := row[names[0]], str | None):
        raise DataError(
            f"{where} has no string field named text; its fields are {', '.join(row)}. Rename "
            f"one of them; or {advice}"
        )
    if text is None or text.isascii():
        return text
    # JSON allows unpaired surrogates, which UTF-8 cannot encode.
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def wrong_encoding(path: Path, encoding: str, error: UnicodeDecodeError, line: int) -> DataError:
    """Return the error for a file that cannot be decoded after ``line``."""
    wrong = error.object[error.start : error.end]
    after = error.object[: error.start].count(b"\n")
    return DataError(
        f"{path} is not valid {encoding}: near line {line + after} it has the bytes "
        f"{wrong.hex(' ')}. Specify its encoding, such as --encoding cp1252 for old Windows "
        f"files, or convert it: iconv -f CP1252 -t UTF-8 {path.name} > new.txt"
    )


def marked_encoding(begin: bytes, otherwise: str) -> str:
    """Return the encoding that a file's byte order mark specifies, or ``otherwise``."""
    return next((name for mark, name in MARKS.items() if begin.startswith(mark)), otherwise)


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
    return marked_encoding(_begin(path), otherwise)


def _is_binary(path: Path, encoding: str) -> bool:
    """Return whether a file contains NUL bytes, unless its encoding is UTF-16 or UTF-32."""
    wide = _encoding(path, encoding).lower().replace("_", "-").startswith(("utf-16", "utf-32"))
    return not wide and b"\0" in _begin(path)
