"""Read large text files in spans of whole lines."""

import codecs
import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.data.compression import open_stream as open_stream
from hpc_dl.data.text.files import marked_encoding, wrong_encoding
from hpc_dl.errors import DataError

#: Encodings in which the byte 10 is always the end of a line, and nothing depends on earlier lines.
_DIVISIBLE = ("utf-8", "ascii", "iso8859", "cp125")
_CHUNK = 1 << 20
#: Characters in the longest line that is read at once, such as a row of JSON Lines.
LONGEST_LINE = 256_000_000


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


def spans_of(path: str, encoding: str, size: int) -> Iterator[Span]:
    """Split a file into spans of about ``size`` bytes, if its compression and encoding allow it.

    Raises:
        DataError: It cannot be read.
    """
    with open_stream(path) as (file, _):
        encoding = marked_encoding(file.read(4), encoding)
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


def read_span(span: Span, by_line: bool) -> Iterator[tuple[str, int]]:
    """Yield lines or pieces of any length, each with the bytes of the span that have been read.

    All kinds of line ends become ``\\n``.

    Raises:
        DataError: It cannot be read, or is not in its encoding.
    """
    lines = 0
    with open_stream(span.path) as (file, position):
        if not span.whole:
            file.seek(span.begin)
            file = io.BufferedReader(_Limited(file, span.bytes))
        # Characters tell the progress within a buffer; they do not if the file is compressed.
        exact, characters = isinstance(file, io.BufferedReader), 0
        try:
            with io.TextIOWrapper(file, span.encoding) as text:
                read, most = (text.readline, LONGEST_LINE) if by_line else (text.read, 1 << 16)
                while piece := read(most):
                    if by_line and len(piece) >= LONGEST_LINE:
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
        self._file, self._left = file, size

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count = self._file.readinto(memoryview(buffer)[: self._left])
        self._left -= count
        return count
