"""Change files and folders so that the changes survive a power cut.

All changes that checkpoints make to a disk are made here, by calls of ``os`` that tests replace.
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

#: Bytes hashed and written at a time; not few, as a thread may wait for its turn after each piece.
PIECE = 8 << 20

#: What the user can do, by the number of the error.
_REMEDIES = {
    errno.ENOSPC: "free some room, keep fewer checkpoints, or name another folder",
    errno.EDQUOT: "your quota is used up: remove files of yours, or name another folder",
    errno.EROFS: "name a folder that can be written",
    errno.EACCES: "name a folder that you may write to",
    errno.EPERM: "name a folder that you may write to",
    errno.EIO: "the disk or its server fails: ask the administrators, and name another folder",
}
#: A folder that is still in use: another process writes into it, or holds a file of NFS open.
_IN_USE = {errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY}


class Written(NamedTuple):
    """The length of a file, and its xxh3-128 in hex."""

    bytes: int
    xxh3: str


def write_durably(path: Path, chunks: Iterable[bytes | memoryview]) -> Written:
    """Write a file by `replace_file`, and return its length and hash.

    Args:
        path: the file to create or replace. Nothing else may write it at the same time.
        chunks: its content, in contiguous pieces of any size; they are not copied.

    Raises:
        CheckpointError: it cannot be written; no part of it is left behind.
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
        CheckpointError: it cannot be read.
    """
    digest, total = xxhash.xxh3_128(), 0
    for piece in pieces_of(path, span):
        digest.update(piece)
        total += len(piece)
    return Written(total, digest.hexdigest())


def pieces_of(path: Path, span: range | None = None) -> Iterator[memoryview]:
    """Read a file, or the bytes in ``span``, piece by piece; each overwrites the previous one.

    Raises:
        CheckpointError: it cannot be read.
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
    """Create a folder, and those above it; return whether it is new.

    Raises:
        CheckpointError: it cannot be created, or is a file.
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
        raise disk_error("make the folder", path, error) from error
    except OSError as error:
        raise disk_error("make the folder", path, error) from error
    return True


def rename_folder(path: Path, target: Path) -> bool:
    """Rename a folder, unless the new name is taken; return whether it was free.

    Raises:
        CheckpointError: it cannot be renamed.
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
    """Set the time of a file's last change to now; raises ``OSError``."""
    os.utime(path)


def remove_file(path: Path) -> None:
    """Remove a file, if it exists.

    Raises:
        CheckpointError: it cannot be removed.
    """
    try:
        with suppress(FileNotFoundError):
            os.unlink(path)
            sync_folder(path.parent)
    except OSError as error:
        raise disk_error("remove", path, error) from error


def remove_folder(path: Path) -> bool:
    """Remove a folder and its content; return whether it is gone.

    It remains, as empty as possible, where another process still writes into it.

    Raises:
        CheckpointError: it cannot be removed.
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
    return CheckpointError(f"{message}; {_REMEDIES.get(error.errno or 0, 'look at the folder')}")


def _free_space(folder: Path) -> str:
    try:
        disk = os.statvfs(folder)
    except OSError:
        return ""
    free, whole = (blocks * disk.f_frsize / 1e9 for blocks in (disk.f_bavail, disk.f_blocks))
    return f" ({free:.1f} GB of the disk's {whole:.1f} GB are free)"
