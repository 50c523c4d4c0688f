"""The mirror of a project in which a job runs its code snapshot.

A snapshot holds plain copies of files. For each start of a job, they are laid out in a temporary
directory, by their absolute paths, with a symbolic link in place of every other entry of their
directories. Whatever the job creates there is moved to the project, and replaced by such a link.

A snapshot holds a copy of this file, which must run on Python 3.6 without the package. It imports
no module that a script might shadow.
"""

import errno
import os
import stat
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Dict, Iterable, List, Set, Tuple, TypeVar

    T = TypeVar("T")

#: The directory of the mirrors in a project, and of a mirror's own files in the mirror.
HOME = ".hpc-dl"
#: In a snapshot: the copies, their description, and the paths that the job has written since.
FILES, MANIFEST, WRITTEN = "files", "manifest", "written"
#: In a snapshot: the warnings of its jobs, one per line.
NOTES = "notes"
#: Beside a snapshot: the edits of files that the job has overwritten.
REPLACED = "replaced"
#: Among a mirror's own files: names its snapshot, from when it is complete until it is emptied.
SOURCE = "source"
#: Among a mirror's own files: the wrappers of the programs that do not follow links.
PROGRAMS = "bin"
#: These entries of a mirror have nothing to do with those of the project.
PRIVATE = (HOME, "__pycache__")
#: Begins the target of our links, which tells them from those that the job creates.
_MARK = "/."
#: The errors that may pass and the seconds to wait for that, as in `hpc_dl.core.retries`.
TRANSIENT = (
    errno.EIO,
    errno.ESTALE,
    errno.ESHUTDOWN,
    errno.ENOTCONN,
    errno.ETIMEDOUT,
    errno.ECOMM,
    errno.EREMOTEIO,
    errno.EDQUOT,
    errno.ENOSPC,
)
RETRY_SECONDS = 120


def retry(operation: "Callable[[], T]") -> "T":
    """Return the result of file operations, which are repeated during a brief fault."""
    waited, pause = 0.0, 0.25
    while True:
        try:
            return operation()
        except OSError as error:
            if error.errno not in TRANSIENT or waited >= RETRY_SECONDS:
                raise
        time.sleep(pause)
        waited, pause = waited + pause, min(2 * pause, 10.0)


def read(path: str) -> bytes:
    """Return the content of a file."""
    with open(path, "rb") as file:
        return file.read()


def say(text: str) -> None:
    """Write a line to the job's log."""
    try:
        os.write(2, os.fsencode(f"hpc-dl: {text}\n"))
    except OSError:
        return


def stamp(path: str) -> str:
    """Return the size and modification time of a file, or "" if it is missing."""
    try:
        info = os.stat(path)
    except OSError:
        return ""
    return f"{info.st_size} {info.st_mtime_ns}"


def checksum(path: str) -> str:
    """Return the CRC-32 of a file, or "" if it is missing."""
    import zlib

    try:
        return str(zlib.crc32(read(path)))
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return ""


def is_below(path: str, folder: str) -> bool:
    """Return whether a normalized path is a directory or lies in it."""
    return (path + os.sep).startswith(folder.rstrip(os.sep) + os.sep)


def enumerate_paths(paths: "Iterable[str]") -> str:
    """Name the first few of some paths, relative to the working directory."""
    names = [os.path.relpath(path) for path in sorted(paths)]
    return ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")


def encode(records: "Iterable[Tuple[str, str, str]]") -> bytes:
    """Return a manifest, whose records are a kind, a path and a value; see `Snapshot`."""
    words = [word for record in records for word in record]
    return os.fsencode("\0".join([*words, "end"]))


class Snapshot:
    """The description of a snapshot. All paths are those in the project, with resolved directories.

    Args:
        folder: The snapshot's directory.
        manifest: A mirror's copy of the manifest, which omits what the job had written before.
    """

    def __init__(self, folder: str, manifest: str = "") -> None:
        self.folder = folder
        *words, last = os.fsdecode(read(manifest or os.path.join(folder, MANIFEST))).split("\0")
        if last != "end" or len(words) % 3:
            raise OSError(errno.EINVAL, "its manifest is damaged")
        self.records = [(words[n], words[n + 1], words[n + 2]) for n in range(0, len(words), 3)]
        if not manifest:
            written = self.written()
            self.records = [x for x in self.records if x[1] not in written]
            self.records += [("own", path, "") for path in sorted(written)]
        #: The copied files, with their `stamp` and `checksum`.
        self.files = self._of_kind("copy")
        #: The symbolic links to copied files and to their directories, with the targets.
        self.aliases = self._of_kind("alias")
        #: Files that were not copied, with their `stamp`.
        self.watched = self._of_kind("watch")
        #: For each directory, the suffixes of the files that the job does not see if they are new.
        self.closed = self._of_kind("closed")
        self.own = self._of_kind("own")
        #: The directories that were searched for code.
        self.roots = self._of_kind("root")
        #: The working directory, and whether the job leaves it for its mirror.
        ((self.cwd, enters),) = self._of_kind("cwd").items()
        self.enters = bool(enters)
        #: The directories of a mirror.
        self.directories: Set[str] = set()
        for path in (*self.files, *self.aliases, os.path.join(self.cwd, HOME)):
            while os.path.dirname(path) not in self.directories:
                path = os.path.dirname(path)
                self.directories.add(path)

    def _of_kind(self, kind: str) -> "Dict[str, str]":
        return {path: value for found, path, value in self.records if found == kind}

    def written(self) -> "Set[str]":
        """Return the source and configuration files that the job has written or removed."""
        try:
            return set(os.fsdecode(read(os.path.join(self.folder, WRITTEN))).split("\0")) - {""}
        except FileNotFoundError:
            return set()

    def append(self, name: str, text: str) -> None:
        """Append to a file of the snapshot. A failure is logged, and does not end the job."""
        try:
            with open(os.path.join(self.folder, name), "ab") as file:
                file.write(os.fsencode(text))
        except OSError as error:
            say(f"cannot write {os.path.join(self.folder, name)}: {error.strerror}")

    def warn(self, text: str) -> None:
        """Show a warning in the job's log and in ``hpc-dl status``."""
        say(text)
        self.append(NOTES, text.replace("\n", " ") + "\n")

    def copy_of(self, path: str) -> str:
        """Return the place of a file's copy."""
        return os.path.join(self.folder, FILES) + path

    def text_of(self, alias: str) -> str:
        """Return the text that one of the user's links gets in a mirror."""
        return os.path.relpath(self.aliases[alias], os.path.dirname(alias))

    def is_copied(self, path: str) -> bool:
        """Return whether a mirror begins with its own version of a file or link."""
        return path in self.files or path in self.aliases

    def in_project(self, path: str) -> bool:
        """Return whether a path lies in a directory that was searched for code."""
        return any(is_below(path, root) for root in self.roots)

    def has_changed(self, path: str) -> bool:
        """Return whether a copied file has been edited or removed in the project."""
        then, _, content = self.files[path].rpartition(" ")
        return stamp(path) != then and checksum(path) != content

    def is_hidden(self, path: str) -> bool:
        """Return whether a path is that of source or configuration which was added later."""
        suffixes = tuple(self.closed.get(os.path.dirname(path), "").split())
        known = (self.files, self.aliases, self.watched, self.own)
        return path.endswith(suffixes) and not any(path in paths for paths in known)

    def describe_changes(self) -> str:
        """Name the files of which the job sees an earlier state, or return "" if there are none."""
        changed = [path for path in self.files if self.has_changed(path)]
        for folder in self.directories.intersection(self.closed):
            paths = (os.path.join(folder, name) for name in list_names(folder))
            changed += [x for x in paths if self.is_hidden(x) and not os.path.isdir(x)]
        return have_changed(changed)

    def describe_visible_changes(self) -> str:
        """Name the changed files that were not copied, or return "" if there are none."""
        changed = [path for path, then in self.watched.items() if stamp(path) != then]
        return f"{have_changed(changed)}, and the job sees the change" if changed else ""


def have_changed(paths: "List[str]") -> str:
    """Say that some files have changed, or return "" if there are none."""
    verb = "has" if len(paths) == 1 else "have"
    return f"{enumerate_paths(paths)} {verb} changed since the submission" if paths else ""


def list_names(folder: str, limit: int = -1) -> "List[str]":
    """List at most ``limit`` entries of a directory, and none if it is missing or private."""
    names: List[str] = []
    try:
        with os.scandir(folder) as entries:
            for entry in entries:
                if len(names) == limit:
                    break
                names.append(entry.name)
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        pass
    return [name for name in names if name not in PRIVATE]


def _mode(path: str) -> int:
    try:
        return os.lstat(path).st_mode
    except (FileNotFoundError, NotADirectoryError):
        return 0


def link_target(place: str) -> str:
    """Return the path to which one of our links leads, or "" for anything else."""
    try:
        text = os.readlink(place)
    except OSError:
        return ""
    return text[len(_MARK) :] if text.startswith(_MARK + os.sep) else ""


def is_directory(path: str) -> bool:
    """Return whether a path is a directory, and not a link to one."""
    return stat.S_ISDIR(_mode(path))


class Mirror:
    """The entries of a mirror, by their paths in the project. Many processes may act at once.

    Args:
        top: The mirror's directory, with all links resolved.
    """

    def __init__(self, top: str) -> None:
        self.top = top
        folder = os.fsdecode(read(os.path.join(top, HOME, SOURCE)))
        self.snapshot = Snapshot(folder, os.path.join(top, HOME, MANIFEST))

    def holds(self, folder: str) -> bool:
        """Return whether a directory is mirrored, rather than reached through a link."""
        place = os.path.normpath(self.top + folder)
        return folder in self.snapshot.directories and os.path.realpath(place) == place

    def target(self, path: str) -> str:
        """Return the path to which an entry is linked, or "" if it is none of our links."""
        return link_target(self.top + path)

    def link(self, path: str) -> None:
        """Link an entry to the project, unless it exists."""
        try:
            os.symlink(_MARK + path, self.top + path)
        except FileExistsError:
            return

    def relink(self, path: str, target: str = "") -> None:
        """Replace a file or link atomically by a link to its own or another path in the project."""
        temporary = os.path.join(self.top, HOME, os.urandom(8).hex())
        os.symlink(_MARK + (target or path), temporary)
        os.replace(temporary, self.top + path)

    def is_written(self, path: str) -> bool:
        """Return whether the mirror's copy of a file or link is no longer as it was laid out."""
        place = self.top + path
        if path in self.snapshot.aliases:
            if not stat.S_ISLNK(_mode(place)) or os.readlink(place) != self.snapshot.text_of(path):
                return True
        else:
            then, _, content = self.snapshot.files[path].rpartition(" ")
            if stamp(place) == then:
                return False
            if checksum(place) != content:
                return True
        # The job may have removed it, and then created it again as it was.
        return not os.path.lexists(path) and path in self.snapshot.written()

    def claim(self, path: str) -> None:
        """Record that the job writes a path, so that later starts see the project's version."""
        snapshot = self.snapshot
        is_tracked = (
            snapshot.is_copied(path) or path in snapshot.watched or snapshot.is_hidden(path)
        )
        if is_tracked and path not in snapshot.own:
            snapshot.own[path] = ""
            snapshot.append(WRITTEN, path + "\0")

    def keep_edit(self, path: str) -> None:
        """Save the version of a file that the job has never seen, and is about to replace."""
        snapshot = self.snapshot
        is_unseen = (
            snapshot.has_changed(path) if path in snapshot.files else snapshot.is_hidden(path)
        )
        if is_unseen and os.path.isfile(path) and path not in snapshot.written():
            # It must outlive the snapshot, which `resume --code current` replaces.
            kept = os.path.join(os.path.dirname(snapshot.folder), REPLACED)
            backup = f"{kept}{path}.{checksum(path)}"
            if os.path.exists(backup):  # Another rank has saved it.
                return
            os.makedirs(os.path.dirname(backup), exist_ok=True)
            temporary = _beside(backup)
            with open(temporary, "wb") as file:
                file.write(read(path))
            os.replace(temporary, backup)
            snapshot.warn(
                f"the job changes {path}, which was edited after the submission; the edited "
                f"version is kept as {backup}"
            )

    def release(self, path: str) -> None:
        """Replace the copies at or below a path by links, because the job is changing them."""
        snapshot = self.snapshot
        if path in snapshot.directories:
            files = [file for file in (*snapshot.files, *snapshot.aliases) if is_below(file, path)]
        else:
            files = [path]
        for file in files:
            if self.target(file) or not self.holds(os.path.dirname(file)):
                self.claim(file)
                continue
            self.keep_edit(file)
            self.claim(file)
            mode = _mode(self.top + file)
            is_link = file in snapshot.aliases and stat.S_ISLNK(mode)
            if is_link or (file in snapshot.files and stat.S_ISREG(mode)):
                if os.path.lexists(file) and not self.is_written(file):
                    self.relink(file)
                else:
                    self.deliver(file, replaces=True, copies=True)

    def follow(self, path: str) -> None:
        """If a program has renamed or copied one of our links to a path, do so in the project."""
        target = self.target(path)
        if target in ("", path):
            return
        if os.path.lexists(target):
            self.keep_edit(path)
            self.claim(path)
            if self.target(target) == target:
                os.symlink(target, self._destination(path, False))
                self.snapshot.warn(f"{path} is a link to {target}; to copy its content, use cp -L")
            else:
                self.claim(target)
                move(target, path)
        self.relink(path)

    def deliver(self, path: str, replaces: bool = False, copies: bool = False) -> None:
        """Move an entry that the job has created to the project, and leave a link.

        Args:
            path: The entry. A directory is merged with one of the same name.
            replaces: Whether the job knew the file in the project, and so meant to replace it.
                Otherwise, the two have been created independently, and both are kept.
            copies: Whether to copy it if it must go to another file system. That is safe only if
                no process writes to it.

        Raises:
            OSError: It cannot be moved now.
        """
        place = self.top + path
        mode = _mode(place)
        if not mode or self.target(path):
            return
        os.makedirs(os.path.dirname(path), exist_ok=True)
        is_near = os.stat(os.path.dirname(path)).st_dev == os.stat(self.top).st_dev
        if not (is_near or copies or (stat.S_ISDIR(mode) and not os.listdir(place))):
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV), path)
        if stat.S_ISDIR(mode):
            self._deliver_directory(path, replaces)
            return
        self.keep_edit(path)
        self.claim(path)
        identity, temporary = os.lstat(place), _beside(path)
        if not (os.path.lexists(path) and os.path.samestat(identity, os.lstat(path))):
            if stat.S_ISLNK(mode):
                text = os.readlink(place)
                os.symlink(text[len(self.top) :] if is_below(text, self.top) else text, temporary)
            else:
                _duplicate(place, temporary)
            if link_target(temporary):  # Another process has just delivered it.
                os.remove(temporary)
                return
            os.replace(temporary, self._destination(path, replaces, temporary))
        if not _mode(place) or os.path.samestat(identity, os.lstat(place)):
            self.relink(path)

    def _destination(self, path: str, replaces: bool, entry: str = "") -> str:
        if not os.path.lexists(path) or (replaces and not is_directory(path)):
            return path
        other = _beside(path)
        if entry and os.path.isfile(path) and os.lstat(entry).st_mtime >= os.stat(path).st_mtime:
            _duplicate(path, other)  # The last writer gets the name, as it would in the project.
            self.snapshot.warn(f"the job has replaced {path}; the earlier version is {other}")
            return path
        self.snapshot.warn(f"{path} was also created outside this job, whose version is {other}")
        return other

    def _deliver_directory(self, path: str, replaces: bool) -> None:
        place = self.top + path
        if not os.path.isdir(path):
            destination = self._destination(path, False)
            if destination != path:
                move(place, destination)
            elif path not in self.snapshot.directories:  # Its links must not reach the project.
                _attempt(os.rename, place + os.sep, path)
        for _ in range(100):  # Another process may create it again before the link exists.
            aside = ""
            if is_directory(place):
                os.makedirs(path, exist_ok=True)
                # With its slash, this rename fails if another process has made the link.
                if not _attempt(os.rmdir, place):
                    aside = _beside(place)
                    aside = aside if _attempt(os.rename, place + os.sep, aside) else ""
            self.link(path)
            if aside:
                self._merge(aside, path, replaces)
            if not is_directory(place):
                return
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY), place)

    def _merge(self, source: str, folder: str, replaces: bool) -> None:
        """Move the content of a directory into one of the project."""
        os.makedirs(folder, exist_ok=True)
        for name in os.listdir(source):
            entry, path = os.path.join(source, name), os.path.join(folder, name)
            if link_target(entry):
                os.remove(entry)
            elif is_directory(entry) and (os.path.isdir(path) or path in self.snapshot.directories):
                self._merge(entry, path, replaces)
            else:
                is_folder = is_directory(entry)
                may_replace = (replaces or "__pycache__" in path) and not is_folder
                move(entry, self._destination(path, may_replace, "" if is_folder else entry))
        os.rmdir(source)


def _beside(path: str) -> str:
    return f"{path}{HOME}-{os.urandom(4).hex()}"


def _attempt(operation: "Callable[..., object]", *paths: str) -> bool:
    try:
        operation(*paths)
    except OSError:
        return False
    return True


def move(source: str, destination: str) -> None:
    """Rename an entry, or copy and remove it if it must go to another file system."""
    try:
        os.rename(source, destination)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        import shutil

        shutil.move(source, destination)


def _duplicate(source: str, destination: str) -> None:
    """Give a file a second name if possible, so that no process misses it while it is moved."""
    if not _attempt(os.link, source, destination):
        move(source, destination)
