"""List the files to be staged, and fingerprint them to detect changes."""

import gzip
import hashlib
import json
import os
import stat
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

#: Directories read concurrently. A network file system has high latency but serves many at once.
_THREADS = 16
_BLOCK = 4096
#: A relative path, and the real paths of the directories leading to it.
_Folder = tuple[str, tuple[str, ...]]


class File(NamedTuple):
    """A file, directory or link, with times in nanoseconds."""

    path: str
    size: int
    modified: int
    mode: int
    changed: int
    """The ctime, which unlike ``modified`` cannot be set back by `cp -p` or `touch`."""

    @classmethod
    def of(cls, path: str, state: os.stat_result) -> "File":
        """Create an entry from a ``stat`` result. For a directory, only the path is kept."""
        if stat.S_ISDIR(state.st_mode):
            return cls(path, 0, 0, stat.S_IFDIR, 0)
        return cls(path, state.st_size, state.st_mtime_ns, state.st_mode, state.st_ctime_ns)


class StagingListing(NamedTuple):
    """The data to stage, with paths relative to its parent directory."""

    folders: Sequence[str]
    files: Sequence[File]
    shards: int = 0
    """The number of trailing files that are shards of a packed dataset."""

    def encode(self) -> bytes:
        """Serialize the listing as compressed JSON."""
        return gzip.compress(json.dumps(self).encode(), 1, mtime=0)

    @classmethod
    def decode(cls, content: bytes) -> "StagingListing":
        """Deserialize the result of `encode`."""
        folders, files, shards = json.loads(gzip.decompress(content))
        return cls(folders, [File(*file) for file in files], shards)


def walk(
    top: Path, follow_links: bool, wanted: Callable[[str], bool] | None = None
) -> tuple[list[File], list[str]]:
    """Return all entries below a directory, sorted by path, and the paths that cannot be copied.

    The latter are sockets, devices, and followed links that dangle or form a loop.

    Args:
        top: The directory.
        follow_links: List the target of each link instead of the link.
        wanted: Returns whether to include a relative path and everything below it. By
            default, all are included.

    Raises:
        OSError: A directory cannot be read.
    """
    found: list[File] = []
    skipped: list[str] = []

    def read(folder: _Folder) -> list[_Folder]:
        below, above = [], folder[1]
        with os.scandir(top / folder[0]) as entries:
            for entry in entries:
                path = os.path.join(folder[0], entry.name)
                if wanted is not None and not wanted(path):
                    continue
                try:
                    state = entry.stat(follow_symlinks=follow_links)
                except OSError:
                    if os.path.lexists(entry) and not entry.is_symlink():
                        raise
                    skipped.append(path)
                    continue
                if stat.S_ISDIR(state.st_mode):
                    real = os.path.join(above[-1], entry.name)
                    real = os.path.realpath(real) if entry.is_symlink() else real
                    if any(Path(one).is_relative_to(real) for one in above):
                        skipped.append(path)
                        continue
                    below.append((path, (*above, real)))
                elif not (stat.S_ISREG(state.st_mode) or stat.S_ISLNK(state.st_mode)):
                    skipped.append(path)
                    continue
                found.append(File.of(path, state))
        return below

    level: list[_Folder] = [("", (os.path.realpath(top),))]
    with ThreadPoolExecutor(_THREADS) as pool:
        while level:
            level = [folder for below in pool.map(read, level) for folder in below]
    return sorted(found), sorted(skipped)


def list_data(source: Path) -> tuple[StagingListing, list[str]]:
    """Return the listing of a file or directory, and the skipped paths; raises ``OSError``."""
    state = source.stat()
    if stat.S_ISREG(state.st_mode):
        return StagingListing([], [File.of(source.name, state)]), []
    found, skipped = walk(source, follow_links=True)
    found = [file._replace(path=f"{source.name}/{file.path}") for file in found]
    folders = [source.name, *(file.path for file in found if stat.S_ISDIR(file.mode))]
    return StagingListing(folders, [file for file in found if stat.S_ISREG(file.mode)]), skipped


def fingerprint(top: Path, files: Iterable[object]) -> str:
    """Return a hash that changes when a file is modified, added or removed."""
    return hashlib.sha256(json.dumps([str(top), *files]).encode()).hexdigest()[:32]


def disk_bytes(files: Iterable[File]) -> int:
    """Return the disk usage of files, each rounded up to a full block."""
    return sum(-(-file.size // _BLOCK) * _BLOCK for file in files)


def describe(error: Exception) -> str:
    """Return the cause of an error in a few words."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return str(error) or type(error).__name__
