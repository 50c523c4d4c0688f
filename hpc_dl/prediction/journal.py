"""The files to which a rank appends its outputs until a prediction is complete.

A Parquet file can be read only once it has been closed, so a kill would lose all of it. A journal
is a sequence of records instead, each a `_HEADER` and an Arrow IPC stream with some consecutive
batches. A record is synced before the next one is written, so only the last can be incomplete.
"""

import os
import struct
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa
import xxhash

from hpc_dl.checkpoint.format.files import OpenFile, on_disk
from hpc_dl.core.file_events import unwatched_files
from hpc_dl.core.files import sync_folder
from hpc_dl.errors import CheckpointError
from hpc_dl.prediction.outputs import Outputs, size_of
from hpc_dl.prediction.tables import schema_bytes, to_table

SUFFIX = ".journal"
#: A record is written after this many seconds, or bytes of outputs. It becomes one row group.
FLUSH_SECONDS = 30.0
RECORD_BYTES = 8 << 20
#: The Python objects around the outputs of a batch take about this many bytes.
_BATCH_OVERHEAD = 1 << 10
#: A file is continued in another at this size, which limits the time to convert it to Parquet.
FILE_BYTES = 1 << 30
#: The numbers of batches, rows and bytes of a record, and the xxh3-64 of these and of its stream.
_COUNTS = struct.Struct("<3Q")
_HEADER = struct.Struct("<4Q")


class Piece(NamedTuple):
    """A journal or a Parquet file, which holds consecutive batches."""

    first: int
    stop: int
    rows: int
    name: str
    schema: bytes


class _Record(NamedTuple):
    offset: int
    batches: int
    rows: int
    length: int
    checksum: int


def _checksum(batches: int, rows: int, stream: memoryview) -> int:
    digest = xxhash.xxh3_64(_COUNTS.pack(batches, rows, len(stream)))
    digest.update(stream)
    return digest.intdigest()


def _records(file: OpenFile, batches: int) -> Iterator[_Record]:
    """Yield the headers of the records that lie within the file and its first ``batches``."""
    size = file.size()
    offset = 0
    header = memoryview(bytearray(_HEADER.size))
    while file.read_at(header, offset) == _HEADER.size:
        record = _Record(offset + _HEADER.size, *_HEADER.unpack(header))
        offset = record.offset + record.length
        batches -= record.batches
        if not record.batches or batches < 0 or offset > size:
            return
        yield record


def _read(file: OpenFile, record: _Record) -> pa.Table | None:
    """Return the table of a record, or None if it is damaged."""
    stream = memoryview(bytearray(record.length))
    file.read_at(stream, record.offset)
    if _checksum(record.batches, record.rows, stream) != record.checksum:
        return None
    return pa.ipc.open_stream(stream).read_all()


def scan(path: Path, first: int, limit: int) -> Piece | None:
    """Return the complete batches of a journal before number ``limit``, or None if it has none."""
    with closing(OpenFile(path)) as file:
        records = list(_records(file, limit - first))
        while records:
            if (table := _read(file, records[-1])) is not None:
                stop = first + sum(x.batches for x in records)
                rows = sum(x.rows for x in records)
                return Piece(first, stop, rows, path.name, schema_bytes(table.schema))
            records.pop()
    return None


def read_tables(path: Path, piece: Piece) -> Iterator[pa.Table]:
    """Yield the tables of a journal.

    Raises:
        CheckpointError: It cannot be read, or has been damaged since it was written.
    """
    rows = 0
    with closing(OpenFile(path)) as file:
        for record in _records(file, piece.stop - piece.first):
            if (table := _read(file, record)) is None:
                break
            rows += len(table)
            yield table
    if rows != piece.rows:
        raise CheckpointError(
            f"{path} is damaged; remove it, and run the same command again to recompute its batches"
        )


class JournalWriter:
    """Appends this rank's batches to journals, on a background thread.

    Args:
        folder: The work directory.
        start: The number of this start, which no other writer in the directory has had.
    """

    def __init__(self, folder: Path, start: int):
        self._folder = folder
        self._start = start
        self._thread = ThreadPoolExecutor(1, "hpc-dl predict")
        self._pending: Future[None] | None = None
        self._buffer: list[Outputs] = []
        self._bytes = 0
        self._due = 0.0  # The first batch is written at once, to find a problem early.
        self._schema: pa.Schema | None = None
        self._offset = 0
        self.pieces: list[Piece] = []
        """The pieces that have been written and synced."""
        self.seconds = 0.0
        """The longest time that a record has taken."""

    def add(self, outputs: Outputs) -> None:
        """Accept a batch, and raise the error of an earlier write."""
        if self._buffer and outputs.number != self._buffer[-1].number + 1:
            self._submit()
        self._buffer.append(outputs)
        self._bytes += size_of(outputs) + _BATCH_OVERHEAD
        if self._bytes >= RECORD_BYTES or time.monotonic() >= self._due:
            self._submit()

    def check(self) -> None:
        """Raise the error of a write that has failed, without waiting."""
        if self._pending is not None and self._pending.done():
            self._pending.result()

    def flush(self) -> None:
        """Write all batches, and wait until they are on disk."""
        self._submit()
        if self._pending is not None:
            self._pending.result()

    def close(self) -> None:
        """End the thread, after its last write."""
        self._thread.shutdown()

    def _submit(self) -> None:
        if not self._buffer:
            return
        if self._pending is not None:
            self._pending.result()
        self._pending = self._thread.submit(self._write, self._buffer)
        self._buffer = []
        self._bytes = 0
        self._due = time.monotonic() + FLUSH_SECONDS

    @unwatched_files()
    def _write(self, batches: list[Outputs]) -> None:
        began = time.monotonic()
        table = to_table(batches, self._schema)
        self._schema = table.schema
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, table.schema) as writer:
            writer.write_table(table)
        stream = memoryview(sink.getvalue()).cast("B")
        counts = len(batches), len(table)
        header = _HEADER.pack(*counts, len(stream), _checksum(*counts, stream))
        first = batches[0].number
        if self.pieces and self.pieces[-1].stop == first and self._offset < FILE_BYTES:
            piece = self.pieces[-1]
        else:
            piece = Piece(first, first, 0, f"{first:012d}-{self._start}{SUFFIX}", b"")
            self._offset = 0
        path = self._folder / piece.name
        on_disk("write", path, partial(_write_at, path, self._offset, header, stream))
        grown = piece._replace(
            stop=first + len(batches),
            rows=piece.rows + len(table),
            schema=schema_bytes(table.schema),
        )
        if self._offset:
            self.pieces[-1] = grown
        else:
            self.pieces.append(grown)
        self._offset += len(header) + len(stream)
        self.seconds = max(self.seconds, time.monotonic() - began)


def _write_at(path: Path, offset: int, header: bytes, stream: memoryview) -> None:
    """Write a record durably. It can be repeated after an error, unlike an append."""
    with open(path, "r+b" if offset else "wb") as file:
        file.seek(offset)
        file.write(header)
        file.write(stream)
        file.flush()
        os.fsync(file.fileno())
    if not offset:
        sync_folder(path.parent)
