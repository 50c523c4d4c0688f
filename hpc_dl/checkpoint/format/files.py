"""Durable file system operations, whose effects survive a power failure.

Checkpoints change the disk only through this module, with calls of ``os`` that tests replace.
Every operation outlives a brief fault, by the rule in `hpc_dl.core.retries`.
"""

import errno
import os
import stat
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from io import FileIO
from pathlib import Path
from typing import NamedTuple

import xxhash

from hpc_dl.core.files import LARGEST_MANIFEST, PART, read_bounded, replace_file, sync_folder
from hpc_dl.core.retries import retry
from hpc_dl.errors import CheckpointError

Chunks = Iterable[bytes | memoryview]

#: Bytes to hash and write at a time. It is large because a thread may wait for the GIL after each
#: chunk.
PIECE = 8 << 20
#: Shorter chunks are copied together and written at once, which saves system calls.
_SHORT_CHUNK = 1 << 16
_JOINED_BYTES = 1 << 20

#: Advice for the user, by errno.
_REMEDIES = {
    errno.ENOSPC: "free some space, keep fewer checkpoints, or use another directory",
    errno.EDQUOT: "your quota is exceeded: remove some files, or use another directory",
    errno.EROFS: "use a writable directory",
    errno.EACCES: "use a directory that you may write to",
    errno.EPERM: "use a directory that you may write to",
    errno.EIO: "the disk or its server is failing: ask the administrators, and save elsewhere",
    errno.ESTALE: "this node has lost the file system: try again, or exclude the node",
}
#: Errors for a directory that another process writes to, or in which NFS keeps an open file.
_IN_USE = {errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY}
#: Errors that say that there is no such file, as opposed to saying nothing about it.
_MISSING = (FileNotFoundError, NotADirectoryError, IsADirectoryError)


class StorageError(CheckpointError):
    """The file system has failed or refused an operation; the checkpoint may be intact."""


class Written(NamedTuple):
    """The length of a file, and its xxh3-128 in hex."""

    bytes: int
    xxh3: str


def on_disk[T](doing: str, path: Path, operation: Callable[[], T]) -> T:
    """Return the result of a file operation, which is repeated during a brief fault.

    Args:
        doing: The verb for the error message, such as "read".

    Raises:
        CheckpointError: It has failed for good.
    """
    try:
        return retry(operation, path)
    except OSError as error:
        raise disk_error(doing, path, error) from error


def exists(path: Path) -> bool:
    """Return whether a file or directory exists; raises `StorageError` if that is unknown."""

    def look() -> bool:  # Since Python 3.14, `Path.exists` answers False after any error.
        try:
            os.stat(path)
        except _MISSING:
            return False
        return True

    return on_disk("read", path, look)


def is_link(path: Path) -> bool:
    """Return whether a path is a symbolic link; raises `StorageError` if that is unknown."""

    def look() -> bool:
        try:
            return stat.S_ISLNK(os.lstat(path).st_mode)
        except _MISSING:
            return False

    return on_disk("read", path, look)


def read_file(path: Path) -> bytes:
    """Return the content of a small file.

    Raises:
        FileNotFoundError: There is none.
        CheckpointError: It cannot be read.
    """
    try:
        return retry(lambda: read_bounded(path, LARGEST_MANIFEST), path)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise disk_error("read", path, error) from error


def check_manifest_size(text: bytes) -> None:
    """Raise a `CheckpointError` if `read_file` would refuse a manifest."""
    if len(text) > LARGEST_MANIFEST:
        raise CheckpointError(
            f"its manifest has {len(text):,} bytes, and the limit is {LARGEST_MANIFEST:,}; store "
            "long lists as arrays, and combine small tensors into larger ones"
        )


def write_durably(path: Path, chunks: Chunks | Callable[[], Chunks]) -> Written:
    """Write a file atomically and durably, and return its length and hash.

    Args:
        path: The file to create or replace. It must have no other writer.
        chunks: Its content, as contiguous buffers of any size; only short ones are copied. To
            stream them, pass a function that returns an iterator: a bare iterator cannot be read
            again after a brief fault.

    Raises:
        CheckpointError: The file cannot be written. No partial file remains.
    """

    def write() -> Written:
        digest, total = xxhash.xxh3_128(), 0

        def pieces() -> Iterator[memoryview]:
            nonlocal total
            for view in _joined(chunks() if callable(chunks) else chunks):
                total += len(view)
                for start in range(0, len(view), PIECE):
                    piece = view[start : start + PIECE]
                    digest.update(piece)
                    yield piece

        replace_file(path, pieces())
        return Written(total, digest.hexdigest())

    try:
        return write() if isinstance(chunks, Iterator) else retry(write, path)
    except OSError as error:
        raise disk_error("write", path, error) from error


def _joined(chunks: Chunks) -> Iterator[memoryview]:
    """Yield the same bytes, with consecutive short chunks joined."""
    short = bytearray()
    for chunk in chunks:
        view = memoryview(chunk).cast("B")
        is_short = len(view) < _SHORT_CHUNK
        if is_short:
            short += view
        if not is_short or len(short) >= _JOINED_BYTES:
            yield memoryview(short)
            short = bytearray()
        if not is_short:
            yield view
    yield memoryview(short)


class OpenFile:
    """A file that does not change, which is opened on demand and again after an error.

    Its methods raise ``CheckpointError`` if it cannot be read.
    """

    def __init__(self, path: Path):
        self._path = path
        self._file: FileIO | None = None

    def size(self) -> int:
        """Return its length in bytes."""
        return self._use(lambda descriptor: os.fstat(descriptor).st_size)

    def read_at(self, target: memoryview, offset: int) -> int:
        """Fill ``target`` from an offset, and return the number of bytes; fewer at the end."""
        # For a small tensor, preparing to retry costs more than the read.
        if self._file is not None and len(target) < _SHORT_CHUNK:
            try:
                if os.preadv(self._file.fileno(), [target], offset) == len(target):
                    return len(target)
            except OSError:
                self.close()

        def read(descriptor: int) -> int:
            done = 0
            while done < len(target) and (
                n := os.preadv(descriptor, [target[done:]], offset + done)
            ):
                done += n
            return done

        return self._use(read)

    def close(self) -> None:
        """Close the file. A second call does nothing."""
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):  # Nothing was written, so nothing is lost.
                file.close()

    def _use(self, operation: Callable[[int], int]) -> int:
        def attempt() -> int:
            try:
                if self._file is None:
                    self._file = open(self._path, "rb", buffering=0)  # noqa: SIM115
                return operation(self._file.fileno())
            except OSError:
                self.close()
                raise

        return on_disk("read", self._path, attempt)


def digest_of(path: Path, span: range | None = None) -> Written:
    """Read a file, or the bytes in ``span``, and return the length and hash.

    Raises:
        CheckpointError: It cannot be read.
    """
    digest, total = xxhash.xxh3_128(), 0
    for piece in pieces_of(path, span):
        digest.update(piece)
        total += len(piece)
    return Written(total, digest.hexdigest())


def pieces_of(path: Path, span: range | None = None) -> Iterator[memoryview]:
    """Read a file, or the bytes in ``span``, piece by piece; each overwrites the previous one.

    Raises:
        CheckpointError: It cannot be read.
    """
    offset, end = (0, sys.maxsize) if span is None else (span.start, span.stop)
    buffer = memoryview(bytearray(min(PIECE, end - offset)))
    with closing(OpenFile(path)) as file:
        while count := file.read_at(buffer[: end - offset], offset):
            offset += count
            yield buffer[:count]


def make_folder(path: Path) -> bool:
    """Create a directory and its parents; return False if it already exists.

    Raises:
        CheckpointError: It cannot be created, or is a file.
    """
    may_be_ours = False

    def make() -> bool:
        nonlocal may_be_ours
        try:
            try:
                os.mkdir(path)
            except FileNotFoundError:
                make_folder(path.parent)
                os.mkdir(path)
        except FileExistsError:
            if not stat.S_ISDIR(os.stat(path).st_mode):
                raise
            return may_be_ours
        except OSError:
            may_be_ours = True  # The server may have created it, and only its reply was lost.
            raise
        return True

    is_new = on_disk("create the directory", path, make)
    if is_new:
        on_disk("create the directory", path, lambda: sync_folder(path.parent))
    return is_new


def rename_folder(path: Path, target: Path) -> bool:
    """Rename a directory or file; return False if it is missing, or the target directory exists.

    Raises:
        CheckpointError: It cannot be renamed.
    """
    try:
        retry(lambda: os.rename(path, target), path)
        retry(lambda: sync_folder(target.parent), target)
    except OSError as error:
        if error.errno in (*_IN_USE, errno.ENOENT):
            return False
        raise disk_error("rename", path, error) from error
    return True


def touch(path: Path) -> None:
    """Set a file's modification time to now. May raise ``OSError``."""
    os.utime(path)


def remove_file(path: Path) -> None:
    """Remove a file, if it exists.

    Raises:
        CheckpointError: It cannot be removed.
    """
    try:
        with suppress(FileNotFoundError):
            retry(lambda: os.unlink(path), path)
            retry(lambda: sync_folder(path.parent), path)
    except OSError as error:
        raise disk_error("remove", path, error) from error


def remove_folder(path: Path) -> bool:
    """Remove a directory recursively; return False if another process is still writing to it.

    Raises:
        CheckpointError: It cannot be removed.
    """
    return on_disk("remove", path, lambda: _remove_folder(path))


def _remove_folder(path: Path) -> bool:
    try:
        with os.scandir(path) as found:
            # Temporary files go last, because they mark the directory as unfinished.
            entries = sorted(found, key=lambda entry: entry.name.endswith(PART))
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                _remove_folder(Path(entry.path))
            else:
                with suppress(FileNotFoundError):
                    os.unlink(entry.path)
        os.rmdir(path)
    except FileNotFoundError:
        return True
    except OSError as error:
        if error.errno not in _IN_USE:
            raise
        return False
    return True


def disk_error(doing: str, path: Path, error: OSError) -> CheckpointError:
    """Return an error that names the file, the cause, the free space and the next step.

    It is a `StorageError` unless the file is missing.
    """
    message = f"cannot {doing} {path}: {error.strerror or error}"
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        message += _free_space(path.parent)
    kind = CheckpointError if isinstance(error, _MISSING) else StorageError
    remedy = _REMEDIES.get(error.errno or 0, "check the directory")
    if doing == "read" and isinstance(error, PermissionError):
        remedy = "ask its owner for read access, or use a directory of your own"
    return kind(f"{message}; {remedy}")


def _free_space(folder: Path) -> str:
    try:
        disk = os.statvfs(folder)
    except OSError:
        return ""
    free, whole = (blocks * disk.f_frsize / 1e9 for blocks in (disk.f_bavail, disk.f_blocks))
    return f" ({free:.1f} GB of the disk's {whole:.1f} GB are free)"
