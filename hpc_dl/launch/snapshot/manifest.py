"""The description of a snapshot, and its differences from the project.

A snapshot holds a copy of this file, which must run on Python 3.6 without the package. It uses
``posix`` and ``FileIO``, which the reader never replaces, and so sees the project as it is.
"""

import errno
import os
import posix
import stat
import zlib
from io import FileIO

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Dict, Iterable, List, Optional, Set, Tuple

    Record = Tuple[str, str, str]

#: In a snapshot: the copies, their description, and the changes that the latest start has found.
FILES = "files"
MANIFEST = "manifest"
CHANGES = "changes"
#: In a snapshot: a marker for each file that the job writes, and the warnings of its starts.
CLAIMS = "claims"
NOTES = "notes"
#: In a snapshot: for each file that a command names, a tally of the Python processes that got it.
TALLIES = "tallies"


def read(path: str) -> "Optional[bytes]":
    """Return the contents of a file, or None if there is no such file."""
    try:
        with FileIO(path) as file:
            return file.readall()
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return None


def store(path: str, content: bytes) -> None:
    """Write a file atomically, since the ranks and the tasks of an array share a snapshot."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    temporary = f"{path}.{os.urandom(4).hex()}"
    with open(temporary, "wb") as file:
        file.write(content)
    os.replace(temporary, path)


def checksum(content: "Optional[bytes]") -> str:
    """Return the CRC-32 of a file's contents, or "" for a missing file."""
    return "" if content is None else str(zlib.crc32(content))


def stamp(path: str) -> str:
    """Return a file's size and modification time, a directory's inode, or "" if it is missing."""
    try:
        info = posix.stat(path)
    except OSError:
        return ""
    return str(info.st_ino) if stat.S_ISDIR(info.st_mode) else f"{info.st_size} {info.st_mtime_ns}"


def parents(paths: "Iterable[str]") -> "Set[str]":
    """Return all directories above some absolute paths."""
    found: Set[str] = set()
    for path in paths:
        while os.path.dirname(path) not in found:
            path = os.path.dirname(path)
            found.add(path)
    return found


def encode(records: "Iterable[Record]") -> bytes:
    """Serialize records, each of which has a kind, a path and a value."""
    return os.fsencode("\0".join([*(word for record in records for word in record), "end"]))


def decode(content: "Optional[bytes]") -> "Dict[str, Dict[str, str]]":
    """Return the values of serialized records, by kind and path."""
    *words, last = os.fsdecode(content or b"").split("\0")
    if last != "end" or len(words) % 3:
        raise OSError(errno.EINVAL, "its manifest is missing or damaged")
    kinds: Dict[str, Dict[str, str]] = {}
    for kind, path, value in zip(words[::3], words[1::3], words[2::3]):
        kinds.setdefault(kind, {})[path] = value
    return kinds


def name_paths(paths: "Iterable[str]") -> str:
    """Name the first few of some paths, relative to the working directory."""
    names = [os.path.relpath(path) for path in sorted(paths)]
    return ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")


def have_changed(paths: "List[str]") -> str:
    """Say that some files have changed, or return "" if there are none."""
    verb = "has" if len(paths) == 1 else "have"
    return f"{name_paths(paths)} {verb} changed since the submission" if paths else ""


def remedy(folder: str) -> str:
    """Return the advice for a run whose snapshot, in ``folder``, cannot be used."""
    import shlex

    run = shlex.quote(os.path.dirname(os.path.dirname(folder)))
    return f"run `hpc-dl resume {run} --code current` to use the files as they are now"


class Snapshot:
    """The snapshot in a directory. All paths are those in the project, with resolved parents."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        kinds = decode(read(os.path.join(folder, MANIFEST)))
        #: The copied files, with their `checksum`. Version 0.3.0 has put a stamp before it.
        self.files = {path: x.rpartition(" ")[2] for path, x in kinds.get("copy", {}).items()}
        #: The copied files that are symbolic links, with their targets.
        self.aliases = kinds.get("alias", {})
        #: The files that were not copied, with their `stamp`.
        self.watched = kinds.get("watch", {})
        #: For each directory, the suffixes of its code and configuration files.
        self.closed = {path: tuple(x.split()) for path, x in kinds.get("closed", {}).items()}
        #: The submitted git commit, followed by ``-dirty`` if files differed from it.
        self.commit = kinds.get("commit", {}).get("hash", "")
        self.branch = kinds.get("commit", {}).get("branch", "")
        self.directories = parents(self.files)

    def copy_of(self, path: str) -> str:
        """Return the place of a file's copy, whether or not it exists."""
        return os.path.join(self.folder, FILES) + path

    def marker_of(self, path: str) -> str:
        """Return the place of the marker by which the job claims a file."""
        # With this suffix, it is taken neither for source nor for a checkpoint.
        return f"{os.path.join(self.folder, CLAIMS)}{path}.txt"

    def is_own(self, path: str) -> bool:
        """Return whether the job has written a file, which then no longer belongs to the snapshot.

        A marker precedes a write that may fail. If it describes the state of the file before that
        write, it counts only once the state has changed.
        """
        marker = read(self.marker_of(path))
        if not marker:
            return marker is not None
        return os.fsdecode(marker) != f"{stamp(path)} {checksum(read(path))}"

    def has_changed(self, path: str) -> bool:
        """Return whether somebody else has edited or removed a copied file."""
        # Sizes and times would miss an edit within one second on Lustre, and NFS caches them.
        return checksum(read(path)) != self.files[path] and not self.is_own(path)

    def is_new(self, path: str) -> bool:
        """Return whether a path would be code or configuration that the submission lacked."""
        folder = os.path.dirname(path)
        is_source = folder in self.directories and path.endswith(self.closed.get(folder, ()))
        return is_source and not any(path in x for x in (self.files, self.aliases, self.watched))

    def find_changes(self) -> "List[str]":
        """Return the code and configuration files that others have edited, removed or added."""
        changed = [path for path in self.files if self.has_changed(path)]
        for folder in filter(os.path.isdir, self.directories.intersection(self.closed)):
            new = filter(self.is_new, (os.path.join(folder, x) for x in os.listdir(folder)))
            changed += [path for path in new if os.path.isfile(path) and not self.is_own(path)]
        return changed

    def recorded_changes(self) -> "Dict[str, str]":
        """Return the changed files that the latest start has found, with their stamps."""
        return decode(read(os.path.join(self.folder, CHANGES))).get("change", {})

    def notices(self, changed: "List[str]") -> "List[str]":
        """Describe the result of `find_changes`, and the changes of files that were not copied."""
        lines = []
        if changed:
            lines.append(
                f"{have_changed(changed)}; running the submitted code, but native code and other "
                "programs see the current files"
            )
        removed = [folder for folder in parents(changed) if not stamp(folder)]
        if removed:
            lines.append(
                "the job can read the submitted files of removed directories, but no other path "
                f"through them works until you create them again: {name_paths(removed)}"
            )
        seen = [x for x, then in self.watched.items() if stamp(x) != then and not self.is_own(x)]
        if seen:
            lines.append(f"{have_changed(seen)}, and the job sees the change")
        return lines

    def notes(self) -> "List[str]":
        """Return the warnings of all starts so far."""
        return os.fsdecode(read(os.path.join(self.folder, NOTES)) or b"").splitlines()

    def warn(self, text: str) -> None:
        """Show a warning in the job's log and in ``hpc-dl status``."""
        line = os.fsencode(text.replace("\n", " ") + "\n")
        try:
            os.write(2, b"hpc-dl: " + line)
            with FileIO(os.path.join(self.folder, NOTES), "a") as file:
                file.write(line)
        except OSError:  # A warning must not end the job.
            return
