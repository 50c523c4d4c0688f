"""Replace a file in one step, so that no reader and no crash ever meets a part of it."""

import errno
import os
import secrets
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

#: What the name of a file ends with until it is complete.
PART = ".part"
#: Errors of file systems that cannot force a folder to the disk, as they do it by themselves.
_SYNC_NOT_NEEDED = {errno.EINVAL, errno.ENOTSUP}


def replace_file(
    path: Path,
    content: Iterable[bytes | memoryview],
    *,
    mode: int | None = None,
    durable: bool = True,
    several_writers: bool = False,
) -> None:
    """Write a file under a temporary name, then rename it to ``path``.

    Readers find the old file or the new one. After an error, or if the process is killed, the old
    one is still there.

    Args:
        path: the file to create or replace.
        content: its bytes, in contiguous pieces of any size; they are not copied.
        mode: permissions; None: those that the umask leaves.
        durable: force data and name to the disk, so that the file also survives a power cut.
        several_writers: processes may replace this file at the same time, so each uses a temporary
            name of its own. Otherwise the name is fixed, and a killed write leaves one file at
            most, which the next write overwrites.

    Raises:
        OSError: the file cannot be written.
    """
    unique, flags = "", os.O_TRUNC
    if several_writers:
        unique, flags = f".{secrets.token_hex(8)}", os.O_EXCL
    temporary = path.with_name(f"{path.name}{unique}{PART}")
    try:
        flags |= os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC
        descriptor = os.open(temporary, flags, 0o666 if mode is None else mode)
        try:
            if mode is not None:  # the umask may have removed some of it
                os.fchmod(descriptor, mode)
            for piece in content:
                rest = memoryview(piece).cast("B")
                while rest:
                    rest = rest[os.write(descriptor, rest) :]
            if durable:
                os.fsync(descriptor)
        finally:
            os.close(descriptor)
        os.rename(temporary, path)
    except BaseException:
        with suppress(OSError):
            os.unlink(temporary)
        raise
    if durable:
        sync_folder(path.parent)


def sync_folder(path: Path) -> None:
    """Force the names in a folder to the disk; raises ``OSError``."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _SYNC_NOT_NEEDED:
            raise
    finally:
        os.close(descriptor)
