"""Read files from begin to end: compressed or not, and large texts in spans of whole lines."""

import bz2
import codecs
import gzip
import io
import lzma
import os
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, NamedTuple

from hpc_dl.data.texts import marked_encoding, wrong_encoding
from hpc_dl.errors import DataError

_DECOMPRESSORS: dict[bytes, Callable[[IO[bytes]], Any]] = {
    rb"\x1f\x8b": gzip.open,
    rb"BZh[1-9]1AY&SY": bz2.open,
    rb"\xfd7zXZ\x00": lzma.open,
}
_ZSTD = b"\x28\xb5\x2f\xfd"
#: Encodings in which the byte 10 is always the end of a line, and nothing depends on earlier lines.
_DIVISIBLE = ("utf-8", "ascii", "iso8859", "cp125")
_CHUNK = 1 << 20

#: Returns the bytes of a file, as it is stored, that have been read.
Position = Callable[[], int]


@contextmanager
def open_stream(path: str) -> Iterator[tuple[Any, Position]]:
    """Open a file for reading its bytes, decompressed.

    Raises:
        DataError: it cannot be read, or its compression is damaged.
    """
    try:
        with open(path, "rb") as file:
            if (decompressor := _decompressor(path, file)) is None:
                yield file, file.tell
            else:
                with decompressor(file) as stream:
                    yield stream, file.tell
    except (EOFError, zlib.error, lzma.LZMAError, OSError) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise DataError(f"{path}: cannot be read ({error.strerror})") from error
        raise DataError(
            f"{path} is cut off or damaged ({error}); copy or download it again"
        ) from error


def _decompressor(path: str, file: io.BufferedReader) -> Callable[[IO[bytes]], Any] | None:
    begin = file.peek(16)
    if begin.startswith(_ZSTD):
        raise DataError(f"{path} is compressed by Zstandard; decompress it first, with `zstd -d`")
    return next((each for magic, each in _DECOMPRESSORS.items() if re.match(magic, begin)), None)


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
    """Cut a file into spans of about ``size`` bytes, unless compression or encoding forbid it.

    Raises:
        DataError: it cannot be read.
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
        DataError: it cannot be read, or is not in its encoding.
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
                for piece in text if by_line else iter(lambda: text.read(1 << 16), ""):
                    characters += len(piece) if piece.isascii() else len(piece.encode())
                    yield piece, min(characters if exact else position(), span.bytes)
                    lines += piece.count("\n")
        except UnicodeDecodeError as error:
            line = 1 + lines_before(span) + lines
            raise wrong_encoding(Path(span.path), span.encoding, error, line) from error
        except UnicodeError as error:
            raise DataError(f"{span.path} is not in {span.encoding} ({error})") from error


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
