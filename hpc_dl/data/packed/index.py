"""Shard files: their indexes, random access to their samples, and checksum verification.

The index of a shard is a ``.npy`` file of little-endian uint64: the offset of each sample's first
header, then the offset at which the last sample ends.
"""

import io
import os
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Self

import numpy as np
import xxhash
from numpy.typing import NDArray

from hpc_dl.core.files import read_bounded
from hpc_dl.core.retries import is_transient, retry
from hpc_dl.data.packed.manifest import Shard
from hpc_dl.data.packed.tar import Sample, decode_sample, read_sample
from hpc_dl.errors import DataError

Offsets = NDArray[np.uint64]
#: From this sample size on, one system call per member is faster than copying the members.
LARGE_SAMPLE = 32 << 10
_REPAIR = "run `hpc-dl data verify` on the dataset, and copy or pack it again"
_CHUNK = 4 << 20


def encode_index(offsets: list[int]) -> bytes:
    """Return the content of an index file."""
    file = io.BytesIO()
    np.save(file, np.array(offsets, "<u8"), allow_pickle=False)
    return file.getvalue()


def read_index(folder: str | os.PathLike[str], shard: Shard) -> Offsets:
    """Return the ``shard.samples + 1`` offsets of a shard.

    Raises:
        DataError: The index is missing or damaged.
    """
    path = Path(folder, shard.index)
    try:
        content = retry(lambda: read_bounded(path, shard.index_bytes), path)
    except OSError as error:
        raise DataError(f"{path}: cannot be read ({error.strerror}); {_REPAIR}") from error
    size = 8 * (shard.samples + 1)
    header = 10 + int.from_bytes(content[8:10], "little")
    if xxhash.xxh3_128_hexdigest(content) != shard.index_checksum or len(content) != header + size:
        raise DataError(f"{path} is damaged: it does not match the manifest; {_REPAIR}")
    offsets = np.frombuffer(content, "<u8", offset=header)
    if (offsets[1:] < offsets[:-1]).any() or offsets.item(-1) > shard.bytes:
        raise DataError(f"{path} is damaged: its offsets do not fit {shard.path}; {_REPAIR}")
    return offsets


class ShardFile:
    """An open shard. Threads and forked processes may share it; close it, or use ``with``."""

    def __init__(
        self, folder: str | os.PathLike[str], shard: Shard, offsets: Offsets | None = None
    ):
        """Open a shard of the dataset in ``folder``; ``offsets`` defaults to `read_index`.

        Raises:
            DataError: The shard or its index is missing, or has the wrong size.
        """
        self.path = Path(folder, shard.path)
        self.offsets = read_index(folder, shard) if offsets is None else offsets
        self.places = np.require(self.offsets, np.uint64, "A").data
        """A memoryview of ``offsets``, which is faster to index."""
        try:
            self.descriptor, size = retry(self._open, self.path)
        except OSError as error:
            raise DataError(f"{self.path}: cannot be read ({error.strerror}); {_REPAIR}") from error
        if size != shard.bytes:
            self.close()
            raise DataError(f"{self.path} has {size} bytes instead of {shard.bytes}; {_REPAIR}")

    def _open(self) -> tuple[int, int]:
        """Return a new descriptor, and the size of the file."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            return descriptor, os.fstat(descriptor).st_size
        except OSError:
            os.close(descriptor)
            raise

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def read(self, number: int) -> Sample:
        """Return a sample by its number in this shard.

        Raises:
            DataError: It cannot be read, or its headers are damaged.
        """
        if number < 0:
            raise IndexError(f"sample {number} of {self.path}")
        first, last = self.places[number], self.places[number + 1]
        try:
            if last - first < LARGE_SAMPLE:
                return decode_sample(self._read(first, last))
            return read_sample(self._read, first, last)
        except DataError:  # of the file system, and a ValueError, too
            raise
        except ValueError as error:
            raise self._damaged(number) from error

    def read_bytes(self, begin: int, end: int) -> bytes:
        """Return the raw tar bytes of the samples in ``[begin, end)``."""
        if not 0 <= begin <= end < len(self.offsets):
            raise IndexError(f"samples {begin} to {end - 1} of {self.path}, which has {len(self)}")
        return self._read(self.places[begin], self.places[end])

    def _read(self, first: int, last: int) -> bytes:
        try:
            return self._read_once(first, last)
        except OSError as error:
            if not is_transient(error):
                raise DataError(f"{self.path}: cannot be read ({error.strerror})") from error

        def read_again() -> bytes:
            # Other threads may be using the descriptor, so it keeps its number.
            fresh, _ = self._open()
            try:
                os.dup2(fresh, self.descriptor, inheritable=False)
            finally:
                os.close(fresh)
            return self._read_once(first, last)

        try:
            return retry(read_again, self.path)
        except OSError as error:
            raise DataError(f"{self.path}: cannot be read ({error.strerror})") from error

    def _read_once(self, first: int, last: int) -> bytes:
        data = os.pread(self.descriptor, last - first, first)
        while len(data) < last - first:  # one call reads 2 GB at most
            more = os.pread(self.descriptor, last - first - len(data), first + len(data))
            if not more:
                raise DataError(f"{self.path} is truncated within a sample; {_REPAIR}")
            data += more
        return data

    def _damaged(self, number: int) -> DataError:
        return DataError(f"{self.path}: sample {number} is damaged; {_REPAIR}")

    def close(self) -> None:
        """Close the file; a second call does nothing."""
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def verify_shard(
    folder: Path, shard: Shard, report: Callable[[int], None] = lambda count: None
) -> list[str]:
    """Return the problems of a shard and its index; ``report`` receives the size of each read."""
    wrong = []
    for name, size, checksum in (
        (shard.path, shard.bytes, shard.checksum),
        (shard.index, shard.index_bytes, shard.index_checksum),
    ):
        digest, path = xxhash.xxh3_128(), folder / name
        try:
            with open(path, "rb", buffering=0) as file:
                while file.tell() <= size and (chunk := file.read(_CHUNK)):
                    digest.update(chunk)
                    report(len(chunk))
                found = file.seek(0, os.SEEK_END)
        except OSError as error:
            wrong.append(f"{path}: cannot be read ({error.strerror})")
            continue
        if found != size:
            wrong.append(f"{path} has {found} bytes instead of {size}")
        elif digest.hexdigest() != checksum:
            wrong.append(f"{path} does not match its checksum")
    return wrong
