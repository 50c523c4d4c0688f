"""Read whole files of a bounded size, and replace files atomically and durably."""

import errno
import os
import secrets
import stat
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

#: Suffix of a file that is still being written.
PART = ".part"
#: The errors of file systems without locks. Cray DVS returns the kernel's internal
#: ENOTSUPP, 524, which has no name in `errno`.
NO_LOCKS = frozenset({errno.ENOLCK, errno.ENOSYS, errno.ENOTSUP, 524})
#: Errors from file systems that neither support nor need ``fsync`` on a directory.
_SYNC_NOT_NEEDED = {errno.EINVAL, errno.ENOTSUP}
#: The size limit of a manifest, in bytes. Real ones take a few hundred bytes per rank or shard.
LARGEST_MANIFEST = 800_000_000
#: The disk begins to write a durable file whenever this many more bytes are in the page cache.
_WRITEBACK_BYTES = 8 << 20


def read_bounded(path: Path, limit: int) -> bytes:
    """Return the content of a file or a pipe.

    Raises:
        OSError: It cannot be read, or has more than ``limit`` bytes (``EFBIG``).
    """
    with path.open("rb") as file:
        status = os.fstat(file.fileno())
        if status.st_size <= limit:
            length = -1 if stat.S_ISREG(status.st_mode) else limit + 1
            content = file.read(length)
            if len(content) <= limit:
                return content
    raise OSError(errno.EFBIG, f"it is larger than {limit:,} bytes", str(path))


def replace_file(
    path: Path,
    content: Iterable[bytes | memoryview],
    *,
    mode: int | None = None,
    durable: bool = True,
    several_writers: bool = False,
) -> None:
    """Atomically replace ``path`` by writing a temporary file and renaming it.

    Readers see either the old or the new file. After an error or a crash, the old file is intact.

    Args:
        path: The file to create or replace.
        content: The bytes, as contiguous chunks of any size. They are not copied.
        mode: Permissions; by default those that the umask allows.
        durable: Sync the file and its directory, so that the file survives a power failure.
        several_writers: Use a unique temporary name, because several processes may write
            concurrently. Otherwise the name is fixed, so an interrupted write leaves at most one
            file, which the next write overwrites.

    Raises:
        OSError: The file cannot be written.
    """
    unique = ""
    flags = os.O_TRUNC
    if several_writers:
        unique = f".{secrets.token_hex(8)}"
        flags = os.O_EXCL
    temporary = path.with_name(f"{path.name}{unique}{PART}")
    try:
        flags |= os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC
        permissions = 0o666 if mode is None else mode
        try:
            descriptor = os.open(temporary, flags, permissions)
        except PermissionError:
            if several_writers:
                raise
            # An interrupted write of another user may have left a file with the fixed name.
            replace_file(path, content, mode=mode, durable=durable, several_writers=True)
            return
        try:
            if mode is not None:  # The umask may have cleared some bits.
                os.fchmod(descriptor, mode)
            begun = written = 0
            for piece in content:
                rest = memoryview(piece).cast("B")
                written += len(rest)
                while rest:
                    rest = rest[os.write(descriptor, rest) :]
                if durable and written - begun >= _WRITEBACK_BYTES:
                    _begin_writeback(descriptor, begun, written - begun)
                    begun = written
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


def _begin_writeback(descriptor: int, offset: int, length: int) -> None:
    """Let the disk work while the next bytes are copied, instead of only during ``fsync``.

    For this advice, Linux begins to write the dirty pages, and neither waits for nor drops them.
    """
    with suppress(AttributeError, OSError):  # It is only a hint, which not every system takes.
        os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_DONTNEED)


def sync_folder(path: Path) -> None:
    """Flush a directory's entries to disk with ``fsync``; may raise ``OSError``."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _SYNC_NOT_NEEDED:
            raise
    finally:
        os.close(descriptor)


def is_own_folder(path: Path) -> bool:
    """Return whether a path is a directory of this user, and not a link to one."""
    try:
        status = path.lstat()
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid()


def cache_folder(name: str, environ: Mapping[str, str] = os.environ) -> Path:
    """Return ``$XDG_CACHE_HOME/hpc_dl/NAME``, by default below ``~/.cache``.

    Raises:
        OSError: There is no home directory, and the temporary fallback is not private.
    """
    base = environ.get("XDG_CACHE_HOME")
    with suppress(RuntimeError):  # A container may run with a user ID that has no home.
        return Path(base or Path.home() / ".cache", "hpc_dl", name).absolute()
    # Cached files are installed and run, so other users must not be able to write here.
    folder = Path(tempfile.gettempdir(), f"hpc_dl-{os.getuid()}")
    make_private_folder(folder)
    return folder / name


def make_private_folder(path: Path) -> None:
    """Create or reuse a directory for this user alone, in a place such as /tmp.

    Any user can create a name there first, so an existing directory is checked.

    Raises:
        PermissionError: The path belongs to another user, or others could write to it.
        OSError: It cannot be created.
    """
    with suppress(FileExistsError):
        os.mkdir(path, 0o700)
    if not is_own_folder(path) or path.lstat().st_mode & 0o022:
        raise PermissionError(f"{path} is not a directory that only this user can write to")
    if path.lstat().st_mode & 0o077:
        path.chmod(0o700)


def anonymous_file(name: str) -> int:
    """Return the descriptor of a new file that has no path, in memory if possible."""
    # Pythons that were built against an old glibc, as many of conda's are, lack memfd_create.
    with suppress(AttributeError, OSError):
        return os.memfd_create(name)
    # tempfile's file objects are audited as writes to their directory, for which the code snapshot
    # of 0.2.0 drops all copies below it.
    descriptor, path = tempfile.mkstemp(prefix=name)
    os.remove(path)
    return descriptor
