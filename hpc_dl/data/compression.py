"""Open files that may be compressed with gzip, bzip2 or xz."""

import bz2
import gzip
import io
import lzma
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import IO, Any

from hpc_dl.errors import DataError

_DECOMPRESSORS: dict[bytes, Callable[[IO[bytes]], Any]] = {
    rb"\x1f\x8b": gzip.open,
    rb"BZh[1-9]1AY&SY": bz2.open,
    rb"\xfd7zXZ\x00": lzma.open,
}
_ZSTD = b"\x28\xb5\x2f\xfd"

#: Returns the current position in the compressed file.
Position = Callable[[], int]


@contextmanager
def open_stream(path: str) -> Iterator[tuple[Any, Position]]:
    """Open a file for reading its bytes, decompressed.

    Raises:
        DataError: It cannot be read, or its compression is damaged.
    """
    with stream_errors(path), open(path, "rb") as file:
        if (decompressor := _decompressor(path, file)) is None:
            yield file, file.tell
        else:
            with decompressor(file) as stream:
                yield stream, file.tell


@contextmanager
def stream_errors(path: str) -> Iterator[None]:
    """Turn the errors of reading or decompressing a file into a `DataError` that names it."""
    try:
        yield
    except (EOFError, zlib.error, lzma.LZMAError, OSError) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise DataError(f"{path}: cannot be read ({error.strerror})") from error
        raise DataError(
            f"{path} is truncated or damaged ({error}); copy or download it again"
        ) from error


def _decompressor(path: str, file: io.BufferedReader) -> Callable[[IO[bytes]], Any] | None:
    begin = file.peek(16)
    if begin.startswith(_ZSTD):
        raise DataError(f"{path} is compressed with Zstandard; decompress it first with `zstd -d`")
    return next((each for magic, each in _DECOMPRESSORS.items() if re.match(magic, begin)), None)
