"""Durable file system operations, whose effects survive a power failure.

Checkpoints change the disk only through this module, with calls of ``os`` that tests replace.
"""

import errno
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import xxhash

from hpc_dl.core.files import replace_file, sync_folder
from hpc_dl.errors import CheckpointError

#: Bytes to hash and write at a time. It is large because a thread may wait for the GIL after each
#: chunk.
PIECE = 8 << 20

#: Advice for the user, by errno.
_REMEDIES = {
    errno.ENOSPC: "free some space, keep fewer checkpoints, or use another directory",
    errno.EDQUOT: "your quota is exceeded: remove some files, or use another directory",
    errno.EROFS: "use a writable directory",
    errno.EACCES: "use a directory that you may write to",
    errno.EPERM: "use a directory that you may write to",
    errno.EIO: "the disk or its server is failing: ask the administrators, and save elsewhere",
}
#: Errors for a directory that another process writes to, or in which NFS keeps an open file.
_IN_USE = {errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY}


class Written(NamedTuple):
    """The length of a file, and its xxh3-128 in hex."""

    bytes: int
    xxh3: str


def write_durably(path: Path, chunks: Iterable[bytes | memoryview]) -> Written:
    """Write a file atomically and durably, and return its length and hash.

    Args:
        path: The file to create or replace. It must have no other writer.
        chunks: Its content, as contiguous buffers of any size, which are not copied.

    Raises:
        CheckpointError: The file cannot be written. No partial file remains.
    """
    digest, total = xxhash.xxh3_128(), 0

    def pieces() -> Iterator[memoryview]:
        nonlocal total
        for chunk in chunks:
            view = memoryview(chunk).cast("B")
            total += len(view)
            for start in range(0, len(view), PIECE):
                piece = view[start : start + PIECE]
                digest.update(piece)
                yield piece

    try:
        replace_file(path, pieces())
    except OSError as error:
        raise disk_error("write", path, error) from error
    return Written(total, digest.hexdigest())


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
    left = sys.maxsize if span is None else len(span)
    buffer = memoryview(bytearray(min(PIECE, left)))
    try:
        with open(path, "rb", buffering=0) as file:
            if span is not None:
                file.seek(span.start)
            while count := file.readinto(buffer[:left]):
                left -= count
                yield buffer[:count]
    except OSError as error:
        raise disk_error("read", path, error) from error


def make_folder(path: Path) -> bool:
    """Create a directory and its parents; return False if it already exists.

    Raises:
        CheckpointError: It cannot be created, or is a file.
    """
    try:
        try:
            os.mkdir(path)
        except FileNotFoundError:
            make_folder(path.parent)
            os.mkdir(path)
        sync_folder(path.parent)
    except FileExistsError as error:
        if path.is_dir():
            return False
        raise disk_error("create the directory", path, error) from error
    except OSError as error:
        raise disk_error("create the directory", path, error) from error
    return True


def rename_folder(path: Path, target: Path) -> bool:
    """Rename a directory; return False if the target exists.

    Raises:
        CheckpointError: It cannot be renamed.
    """
    try:
        os.rename(path, target)
        sync_folder(target.parent)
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
            os.unlink(path)
            sync_folder(path.parent)
    except OSError as error:
        raise disk_error("remove", path, error) from error


def remove_folder(path: Path) -> bool:
    """Remove a directory recursively; return False if another process is still writing to it.

    Raises:
        CheckpointError: It cannot be removed.
    """
    try:
        return _remove_folder(path)
    except OSError as error:
        raise disk_error("remove", path, error) from error


def _remove_folder(path: Path) -> bool:
    try:
        with os.scandir(path) as found:
            entries = list(found)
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
    """Return an error that names the file, the cause, the free space and the next step."""
    message = f"cannot {doing} {path}: {error.strerror or error}"
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        message += _free_space(path.parent)
    return CheckpointError(f"{message}; {_REMEDIES.get(error.errno or 0, 'check the directory')}")


def _free_space(folder: Path) -> str:
    try:
        disk = os.statvfs(folder)
    except OSError:
        return ""
    free, whole = (blocks * disk.f_frsize / 1e9 for blocks in (disk.f_bavail, disk.f_blocks))
    return f" ({free:.1f} GB of the disk's {whole:.1f} GB are free)"
